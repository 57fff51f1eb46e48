//! The container network of one node: a bridge, a veth pair for each instance, and the firewall rules. Egress
//! uses NAT; ingress goes through the node's proxy, except for `public_udp`.
//!
//! Start reading at [`Network`], which tracks attachments and orders the steps. The submodules:
//!
//! ```text
//!  host        one node's bridge and tables       container    the container's end, in its namespace
//!  addressing  subnets and addresses              direct       paths that bypass the proxy
//!  firewall    the node's own rules               coexistence  other firewalls and VPNs
//!  sys         netlink: links, routes, nftables   floating     addresses that move between nodes
//!  records     state kept on kill -9              simulation   several machines on one host
//! ```
//!
//! All state belongs to the network namespace in which [`Network::open`] was called. Work runs on short-lived
//! OS threads: netlink responds synchronously, but takes the kernel's networking lock, which a removal
//! elsewhere may hold for a while.

mod addressing;
mod coexistence;
mod container;
mod direct;
mod firewall;
pub mod floating;
mod host;
pub mod private;
mod records;
mod shared;
mod simulation;
mod sys;
mod uninstall;

use addressing::{cluster, layout, reservations, subnet};
pub use container::incoming;
pub(crate) use container::{docker_resolver, loopback};
use container::{inside, ipv6, on_link};
use firewall::{egress, forwarding, isolation, own_proxy, public_udp, remote, rules, source_filter, watch};
use simulation::slow;
pub use simulation::wires;
use sys::{conntrack, links, netlink, nft, routes, rule};

#[cfg(test)]
mod tests;

use nodectl_base::errors::chain;
use nodectl_model::routes::direct::Paths;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

pub use cluster::SubnetConflict;
pub use coexistence::foreign::Warning;
pub use coexistence::inbound::{IpVersion, Origin, closed_port_advice};
pub use coexistence::inspect::{HostProblems, inspect_host};
pub use direct::{Namespaces, probe_direct_path};
pub use egress::EgressLimits;
use host::Host;
pub use inside::Namespace;
use records::{Records, is_key};
pub use rules::{METADATA, is_container_bridge};
pub use source_filter::SourceFilter;
pub use uninstall::remove_host_network;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("network tag {tag:?} must be one to six lower-case letters or digits")]
    BadTag { tag: String },
    #[error("network key {key:?} must be letters, digits, '.', '-' or '_'")]
    BadKey { key: String },
    #[error("the network of {key} is being attached or detached already")]
    Busy { key: String },
    #[error("process {pid} is in the host's own network namespace; it needs no attachment")]
    HostNamespace { pid: i32 },
    #[error("could not open the network namespace of process {pid}; is it still running?")]
    Namespace { pid: i32, source: io::Error },
    #[error(
        "no free private subnet: all of 10.209.0.0/16, 172.29.0.0/16 and 192.168.208.0/20 are in use; name another with --container-subnet"
    )]
    NoFreeSubnet,
    #[error("cannot use the container subnet {subnet:?}: {problem}")]
    BadSubnet { subnet: String, problem: String },
    #[error("all addresses of {subnet} are taken")]
    NoFreeAddress { subnet: String },
    #[error("could not {what}{}", hint(.source))]
    Kernel { what: String, source: io::Error },
    #[error("could not keep the network record {}", .path.display())]
    Record { path: PathBuf, source: io::Error },
}

fn hint(source: &io::Error) -> &'static str {
    match source.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => " (container networks need root)",
        Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT | libc::EPROTONOSUPPORT | libc::ENOENT) => {
            " (does the kernel have its modules for bridge, veth and nf_tables, with CONFIG_NF_TABLES_BRIDGE?)"
        }
        _ => "",
    }
}

/// Wraps a kernel error with the operation that failed.
fn kernel(what: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    let what = what.into();
    move |source| Error::Kernel { what, source }
}

/// The MTU that a new container gets; `None` if the host has no uplink.
pub fn container_mtu() -> io::Result<Option<u32>> {
    links::container_mtu(&mut netlink::Socket::route()?)
}

/// The transport protocol of a gateway port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Proto {
    Tcp,
    Udp,
}

impl Proto {
    /// The protocol's number in an IP header.
    fn number(self) -> u8 {
        match self {
            Proto::Tcp => 6,
            Proto::Udp => 17,
        }
    }
}

#[derive(Debug, Clone)]
pub struct Config {
    /// One to six lower-case letters or digits, unique per data directory on a host. The bridge is named
    /// `ndctl-TAG` and the tables `nodectl-TAG`.
    pub tag: String,
    /// On tmpfs. Attachments are recorded here.
    pub run_dir: PathBuf,
    /// On disk. The chosen subnet is remembered here.
    pub state_dir: PathBuf,
    pub addressing: Addressing,
    /// Gateway ports that containers may reach: DNS and the proxy.
    pub allowed_gateway_ports: Vec<(Proto, u16)>,
    /// The other nodes' client-facing ports, the only ones there that containers may reach.
    pub people_ports: Vec<u16>,
    /// Gateway ports to which container traffic is redirected; `None` disables the redirects for DNS and app
    /// addresses.
    pub inside: Option<Inside>,
}

/// The choice of the containers' subnet. An existing bridge keeps the one that it has.
#[derive(Debug, Clone, Default)]
pub struct Addressing {
    /// In CIDR notation; `None`: a private network that the host has no route to.
    pub subnet: Option<String>,
    /// Addresses that an automatic choice must not cover, although only a default route leads there.
    pub avoid: Vec<IpAddr>,
}

/// Checks that this host could give its containers the subnet.
pub fn check_subnet(text: &str) -> Result<(), Error> {
    let in_use = netlink::Socket::route().and_then(|mut socket| links::networks_in_use(&mut socket));
    let in_use: Vec<_> = in_use
        .map_err(kernel("list the host's addresses and routes"))?
        .into_iter()
        .map(|used| used.0)
        .collect();
    subnet::configured(text, &in_use).map(drop)
}

/// Gateway ports that containers reach only through a redirect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inside {
    /// For connections to apps' addresses.
    pub tcp: u16,
    /// The UDP and TCP targets for DNS queries to port 53; `None` if there is no resolver.
    pub names: Option<(u16, u16)>,
}

/// The addresses assigned to one container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attachment {
    pub address: IpAddr,
    pub prefix_len: u8,
    pub gateway: IpAddr,
}

/// A node's container network. Dropping it leaves everything in place, because containers outlive the node
/// process; [`Network::close`] removes it.
///
/// # Cancel safety
/// Every method runs to completion even if its future is dropped. The result is then lost, and the next call
/// for the same key sees its effects (or [`Error::Busy`] while it still runs).
#[derive(Debug)]
pub struct Network {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    host: Host,
    records: Records,
    state: Mutex<State>,
    /// Held while the kernel's table is synced with `state`, so that a replacement built from a stale
    /// snapshot does not undo an addition.
    firewall: Mutex<Firewall>,
    /// The problems that [`Network::keep`] found last.
    problems: Mutex<Vec<String>>,
    /// `None` after [`Network::close`]. Never locked while `firewall` is held.
    bypass: Mutex<Option<Bypass>>,
}

/// The kernel's state for traffic that does not pass the proxy.
#[derive(Debug, Default)]
struct Bypass {
    direct: direct::Direct,
    ipv6: ipv6::Ipv6,
    on_link: on_link::OnLink,
    public_udp: public_udp::PublicUdp,
}

/// Whether the node's firewall rules should be maintained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Firewall {
    Standing,
    /// Removed by [`Network::close`]; the rules must not be restored.
    TakenAway,
}

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<String, Entry>,
    next_slot: u32,
    reservations: reservations::Reservations,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    slot: u32,
    phase: Phase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// An attach or detach is in progress; the slot is reserved.
    Busy,
    Attached,
    /// Cleanup failed; the next detach or sweep retries.
    Failed,
}

impl Network {
    /// Creates the node's network or reopens an existing one. Reopening drops no packets: links are left
    /// untouched and the tables are rewritten in one transaction.
    ///
    /// # Errors
    /// A kernel operation fails, or no subnet is free. No partial state is left.
    pub async fn open(config: Config) -> Result<Network, Error> {
        Self::open_with(config, SourceFilter::On).await
    }

    /// As [`Network::open`], with a choice of the source filter.
    pub async fn open_with(config: Config, filter: SourceFilter) -> Result<Network, Error> {
        let shared = blocking(move || Shared::open(&config, filter)).await?;
        Ok(Network { shared: Arc::new(shared) })
    }

    /// Gives the network namespace of process `pid` an `eth0` with the next free address. An already attached
    /// key is detached first, because its old namespace may be a different one.
    ///
    /// # Errors
    /// After an error, nothing of this attachment is left.
    pub async fn attach(&self, key: &str, pid: i32) -> Result<Attachment, Error> {
        let key = key.to_owned();
        self.with(move |shared| shared.attach(&key, pid)).await
    }

    /// Like [`Network::attach`], but takes a namespace descriptor, which stays valid even if the namespace's
    /// process exits. An `owner` gets the address that it had before, unless that is in use.
    ///
    /// # Errors
    /// After an error, nothing of this attachment is left.
    pub async fn attach_namespace(
        &self,
        key: &str,
        namespace: OwnedFd,
        owner: Option<String>,
    ) -> Result<Attachment, Error> {
        let key = key.to_owned();
        self.with(move |shared| {
            shared.attach_namespace(&key, Namespace::of_descriptor(namespace), owner.as_deref())
        })
        .await
    }

    /// Removes the attachment. Succeeds if there is none, or if the veth vanished with its namespace.
    pub async fn detach(&self, key: &str) -> Result<(), Error> {
        let key = key.to_owned();
        self.with(move |shared| shared.detach(&key)).await
    }

    /// Detaches everything except `keep`, including this node's unrecorded veths, and restores tables and
    /// inserted rules that other programs removed.
    pub async fn sweep(&self, keep: &BTreeSet<String>) -> Result<(), Error> {
        let keep = keep.clone();
        self.with(move |shared| shared.sweep(&keep)).await
    }

    /// Reports host problems that will block container traffic, with suggested fixes. They are only warnings,
    /// since a node without egress can still serve. Worth calling after `open`.
    pub async fn diagnose(&self) -> Result<Vec<Warning>, Error> {
        self.with(move |shared| shared.pass_firewalld(shared.host.diagnose()?)).await
    }

    /// While polled, restores rules and forwarding that other programs remove: Docker may start later, or a
    /// firewall or the sysctl files may be reloaded.
    /// Each unfixable problem not in `reported` is reported once through `report`.
    ///
    /// # Errors
    /// The kernel's firewall change notifications are unavailable.
    pub async fn keep(
        &self,
        mut reported: BTreeSet<String>,
        mut report: impl FnMut(String),
    ) -> Result<(), Error> {
        const LISTEN: &str = "listen for changes of the host's firewall";

        let sockets = self.with(|_| watch::listen().map_err(kernel(LISTEN))).await?;
        let changes = watch::Changes::new(sockets).map_err(kernel(LISTEN))?;
        loop {
            let found = match self.with(Shared::repair).await {
                Ok(warnings) => warnings.into_iter().map(|warning| warning.message).collect::<Vec<_>>(),
                Err(error) => vec![chain(&error)],
            };

            self.shared.problems().clone_from(&found);

            // Forget resolved problems so that they are reported again if they recur.
            reported.retain(|message| found.contains(message));
            for message in found {
                if reported.insert(message.clone()) {
                    report(message);
                }
            }
            changes.next().await.map_err(kernel(LISTEN))?;
        }
    }

    /// The problems that [`Network::keep`] currently cannot fix.
    pub fn problems(&self) -> Vec<String> {
        self.shared.problems().clone()
    }

    /// Adds the table that keeps containers isolated after a flush. It lasts while this value or any
    /// [`Network::isolation_socket`] does.
    ///
    /// # Errors
    /// The kernel is too old, or the previous node process's socket is held but cannot be taken over.
    pub async fn protect_from_flush(&self) -> Result<(), Error> {
        self.with(|shared| shared.host.protect_from_flush(&shared.records)).await
    }

    /// The socket for a shim to hold; `None` without [`Network::protect_from_flush`].
    pub fn isolation_socket(&self) -> Option<OwnedFd> {
        self.shared.host.isolation_socket()
    }

    /// The addresses at which other machines may reach this host.
    pub async fn host_addresses(&self) -> Result<BTreeSet<Ipv4Addr>, Error> {
        let list = || links::host_addresses(&mut netlink::Socket::route()?);
        blocking(move || list().map_err(kernel("list the host's addresses"))).await
    }

    /// As [`Network::host_addresses`].
    pub async fn host_ipv6_addresses(&self) -> Result<BTreeSet<Ipv6Addr>, Error> {
        let list = || links::host_ipv6_addresses(&mut netlink::Socket::route()?);
        blocking(move || list().map_err(kernel("list the host's IPv6 addresses"))).await
    }

    /// Sets this node's public TCP listeners, which containers may reach. 0.0.0.0 stands for every address.
    pub async fn set_listeners(&self, listeners: BTreeSet<SocketAddrV4>) -> Result<(), Error> {
        self.with(move |shared| shared.write_set(|host| host.set_listeners(listeners))).await
    }

    /// Sets the other nodes' public TCP listeners, which containers may reach.
    pub async fn set_member_listeners(&self, listeners: BTreeSet<SocketAddrV4>) -> Result<(), Error> {
        self.with(move |shared| shared.write_set(|host| host.set_member_listeners(listeners))).await
    }

    /// Has these listeners take the containers' connections to the same ports of the other nodes.
    pub async fn set_own_proxy(&self, listeners: BTreeSet<SocketAddrV4>) -> Result<(), Error> {
        self.with(move |shared| {
            let firewall = shared.firewall();
            if !shared.host.set_own_proxy(&listeners) || *firewall == Firewall::TakenAway {
                return Ok(());
            }
            shared.host.put_tables(shared.slots())
        })
        .await
    }

    /// Sets the ports to which container traffic is redirected.
    ///
    /// # Errors
    /// The kernel rejects the rules; the previous rules stay.
    pub async fn set_inside(&self, inside: Option<Inside>) -> Result<(), Error> {
        self.with(move |shared| shared.set_inside(inside)).await
    }

    /// Sets the app addresses and ports that are served; connections to others are rejected. Until the first
    /// call, the set of the previous node process applies.
    ///
    /// # Errors
    /// The kernel rejects the update; the previous set stays.
    pub async fn set_served(&self, served: BTreeSet<SocketAddrV4>) -> Result<(), Error> {
        self.with(move |shared| shared.write_set(|host| host.set_served(served))).await
    }

    /// Sets the other nodes' addresses, at which containers may reach only the client-facing ports. Until the
    /// first call, the set of the previous node process applies.
    ///
    /// # Errors
    /// The kernel rejects the update; the previous set stays.
    pub async fn set_members(&self, members: BTreeSet<Ipv4Addr>) -> Result<(), Error> {
        self.with(move |shared| shared.write_set(|host| host.set_members(members))).await
    }

    /// Replaces the egress limits of all containers, also for their open connections. Until the first
    /// call, the limits of the previous node process apply.
    ///
    /// # Errors
    /// The kernel refuses the update; the previous limits stay.
    pub async fn set_egress(&self, limits: EgressLimits) -> Result<(), Error> {
        self.with(move |shared| {
            shared.write_set(|host| host.set_egress(limits.clone()))?;
            let firewall = shared.firewall();
            if *firewall == Firewall::TakenAway { Ok(()) } else { shared.records.put_egress(&limits) }
        })
        .await
    }

    /// Replaces the paths that bypass the proxy, and resets the connections that they no longer allow. Until the first
    /// call, the connections of the previous node process stay open. Remove a container here before detaching it.
    ///
    /// # Errors
    /// The kernel refuses a part. The affected containers use the proxy until a call succeeds.
    pub async fn set_paths(&self, paths: Arc<Paths>, namespaces: Namespaces) -> Result<(), Error> {
        self.with(move |shared| shared.set_paths(&paths, &namespaces)).await
    }

    /// The limits that were set last, also by a previous node process.
    pub fn saved_egress(&self) -> EgressLimits {
        self.shared.records.egress()
    }

    /// `None` unless the key is fully attached.
    pub fn attachment(&self, key: &str) -> Option<Attachment> {
        let entry = *self.shared.state().entries.get(key)?;
        (entry.phase == Phase::Attached).then(|| self.shared.host.attachment(entry.slot))
    }

    /// All keys that are attached.
    pub fn keys(&self) -> BTreeSet<String> {
        self.shared.state().entries.keys().filter(|key| is_key(key)).cloned().collect()
    }

    pub fn gateway(&self) -> IpAddr {
        self.shared.host.subnet.gateway().into()
    }

    pub fn subnet(&self) -> (IpAddr, u8) {
        (self.shared.host.subnet.base().into(), self.shared.host.subnet.prefix_len())
    }

    /// Removes the bridge, veths, tables, records and the rules inserted into other programs' chains.
    pub async fn close(&self) -> Result<(), Error> {
        self.with(move |shared| shared.close()).await
    }

    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let shared = Arc::clone(&self.shared);
        blocking(move || work(&shared)).await
    }
}

/// Runs `work` on a thread of its own. Not tokio's blocking pool: its threads are shared, and
/// `work` reads /proc/thread-self and starts programs, which must see the caller's namespace.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("network".into())
        .spawn(move || sender.send(work()).ok())
        .map_err(kernel("start a thread for the network"))?;
    let lost = |_| io::Error::other("the thread that worked on it panicked");
    receiver.await.map_err(lost).map_err(kernel("work on the network"))?
}
