//! The host's side of a network: one node's bridge, tables and inserted rules, and one
//! container's veth. Each function does one step; `mod.rs` tracks attachments and orders the steps.

mod subnets;

use super::egress::{self, EgressLimits};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::fcntl::{Flock, FlockArg};

use super::coexistence::foreign::{self, Warning};
use super::coexistence::{firewalld, saved, vpn};
use super::forwarding;
use super::inside::{self, Namespace, Plan, write_setting};
use super::isolation::Isolation;
use super::layout::Layout;
use super::links;
use super::netlink::Socket;
use super::nft::{self, Chain, Family, Table};
use super::records::Records;
use super::rules::{self, Facts, MEMBER_LISTENERS, MEMBERS, SERVED};
use super::source_filter::{SourceFilter, is_unsupported};
use super::subnet::{Subnet, mac_of};
use super::{Attachment, Config, Error, Inside, Proto, kernel};

const WRITE_ISOLATION: &str = "write the nftables isolation table";

#[derive(Debug)]
pub struct Host {
    /// The local subnet, which has the gateway.
    pub subnet: Subnet,
    layout: Mutex<Layout>,
    tag: String,
    pub bridge: String,
    bridge_index: u32,
    pub table: String,
    veth_prefix: String,
    source_filter: SourceFilter,
    allowed_gateway_ports: Vec<(Proto, u16)>,
    client_ports: BTreeSet<u16>,
    inside: Mutex<Redirects>,
    /// Present if this node enabled forwarding.
    forwarding_guard: Mutex<Option<Table>>,
    /// The same for IPv6.
    ipv6_guard: Mutex<Option<Table>>,
    /// Present once [`Host::protect_from_flush`] has succeeded.
    isolation: Mutex<Option<Isolation>>,
    /// The other container bridges, as of the last table write.
    known_bridges: Mutex<Option<BTreeSet<String>>>,
}

/// The redirects to the proxy, with their addresses and ports.
#[derive(Debug, Default)]
struct Redirects {
    to: Option<Inside>,
    /// See [`Host::relay_local_addresses`].
    relays_local: bool,
    own_proxy: BTreeSet<SocketAddrV4>,
    /// `None` until known; the kernel's current set is kept.
    served: Option<BTreeSet<SocketAddrV4>>,
    /// `None` as for `served`.
    members: Option<BTreeSet<Ipv4Addr>>,
    /// `None` as for `served`.
    member_listeners: Option<BTreeSet<SocketAddrV4>>,
    /// `None` as for `served`.
    listeners: Option<BTreeSet<SocketAddrV4>>,
    /// `None` as for `served`.
    egress: Option<EgressLimits>,
    /// `None` as for `served`.
    remote_subnets: Option<BTreeSet<Subnet>>,
    /// `None` as for `served`.
    ipv6_members: Option<BTreeSet<Ipv6Addr>>,
}

/// The desired tables.
struct Wanted {
    tables: Vec<Table>,
    other_bridges: BTreeSet<String>,
}

impl Host {
    /// Opens or creates the bridge and its tables. Allows traffic from the `recorded` slots and from slots
    /// that already have a veth.
    pub fn open(
        config: &Config,
        records: &Records,
        recorded: BTreeSet<u32>,
        filter: SourceFilter,
    ) -> Result<Host, Error> {
        // Two nodes that start at once must not choose the same subnet.
        let _lock = lock_namespace()?;
        let bridge = bridge_name(&config.tag);
        let mut socket = route()?;
        let existed = find(&mut socket, &bridge)?.is_some();

        let opened = Host::make(config, records, &mut socket, &bridge, filter).and_then(|host| {
            let mut slots = recorded;
            slots.extend(host.connected_slots()?);
            host.put_tables(slots.into_iter().collect())?;
            host.copy_sets_to_ipv6().map_err(kernel(format!("write the nftables tables {}", host.table)))?;
            host.repair_surroundings();
            links::set_up(&mut socket, host.bridge_index).map_err(kernel(format!("bring {bridge} up")))?;
            host.add_routes()?;
            Ok(host)
        });
        if opened.is_err() && !existed {
            // Best-effort cleanup; the original error is the one reported.
            _ = remove(&bridge, &table_name(&config.tag));
            _ = forwarding::restore(records, &[]);
        }

        opened
    }

    fn make(
        config: &Config,
        records: &Records,
        socket: &mut Socket,
        bridge: &str,
        source_filter: SourceFilter,
    ) -> Result<Host, Error> {
        let layout = subnets::find_layout(socket, bridge, records, &config.addressing)?;
        let subnet = layout.local;
        let gateway = subnet.gateway();
        let failed = |operation: &str| kernel(format!("{operation} the bridge {bridge}"));
        if find(socket, bridge)?.is_none() {
            links::create_bridge(socket, bridge, mac_of(gateway)).map_err(failed("create"))?;
            write_setting(&format!("ipv6/conf/{bridge}/disable_ipv6"), "1").map_err(failed("configure"))?;
        }

        let index = find(socket, bridge)?.ok_or_else(|| failed("find")(io::ErrorKind::NotFound.into()))?;
        links::add_address(socket, index, gateway, subnet.prefix_len())
            .map_err(failed("give an address to"))?;
        records.put_subnet(subnet)?;
        let relays_local = forwarding::is_on(&arp_setting(bridge)).map_err(failed("read the settings of"))?;

        Ok(Host {
            forwarding_guard: Mutex::new(forwarding::enable(records)?),
            ipv6_guard: Mutex::new(forwarding::ipv6_table(records)),
            isolation: Mutex::default(),
            subnet,
            layout: Mutex::new(layout),
            tag: config.tag.clone(),
            bridge: bridge.to_owned(),
            bridge_index: index,
            table: table_name(&config.tag),
            veth_prefix: veth_prefix(&config.tag),
            source_filter,
            allowed_gateway_ports: config.allowed_gateway_ports.clone(),
            client_ports: config.people_ports.iter().copied().collect(),
            inside: Mutex::new(Redirects { to: config.inside, relays_local, ..Redirects::default() }),
            known_bridges: Mutex::default(),
        })
    }

    /// An earlier version has filled only the IPv4 sets, and its limits must hold until this process knows them.
    fn copy_sets_to_ipv6(&self) -> io::Result<()> {
        let mut socket = Socket::netfilter()?;
        let limited = nft::addresses_in(&mut socket, Family::Inet, &self.table, egress::LIMITED)?;
        let members =
            nft::addresses_in(&mut socket, Family::Inet, &self.table, MEMBERS)?.into_iter().collect();
        let sets = [egress::ipv6_set(Some(limited)), super::ipv6::nat64_member_set(Some(&members))];
        nft::refill_sets(&mut socket, Family::Inet, &self.table, &sets)
    }

    pub fn attachment(&self, slot: u32) -> Attachment {
        Attachment {
            address: self.layout().address(slot).into(),
            prefix_len: self.layout().subnet_of(slot).prefix_len(),
            gateway: self.subnet.gateway().into(),
        }
    }

    /// Rewrites both tables, allowing traffic from `slots`.
    pub fn put_tables(&self, slots: Vec<u32>) -> Result<(), Error> {
        self.put(self.tables(slots)?)
    }

    /// Rewrites both tables if rules are missing or the set of other container bridges has changed. Returns
    /// whether it did.
    pub fn repair_tables(&self, slots: Vec<u32>) -> Result<bool, Error> {
        let wanted = self.tables(slots)?;
        let failed = || kernel(format!("look at the nftables tables {}", self.table));

        let mut socket = netfilter()?;
        let is_known = self.known_bridges().as_ref() == Some(&wanted.other_bridges);
        let mut is_whole = is_known;
        for table in &wanted.tables {
            is_whole &= nft::is_whole(&mut socket, table).map_err(failed())?;
        }
        if !is_whole {
            self.put(wanted)?;
        }

        Ok(!is_whole)
    }

    fn put(&self, wanted: Wanted) -> Result<(), Error> {
        nft::put(&mut netfilter()?, &wanted.tables)
            .map_err(kernel(format!("write the nftables tables {}", self.table)))?;
        *self.known_bridges() = Some(wanted.other_bridges);
        Ok(())
    }

    fn inside(&self) -> MutexGuard<'_, Redirects> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the redirect ports. Returns true if they changed; the tables must then be rewritten.
    pub fn set_inside(&self, to: Option<Inside>) -> bool {
        let mut inside = self.inside();
        std::mem::replace(&mut inside.to, to) != to
    }

    /// As [`Host::set_inside`], for the listeners of `own_proxy`.
    pub fn set_own_proxy(&self, listeners: &BTreeSet<SocketAddrV4>) -> bool {
        std::mem::replace(&mut self.inside().own_proxy, listeners.clone()) != *listeners
    }

    /// Sends connections between this node's containers to the proxy, for a kernel without the direct path. The bridge
    /// answers ARP in their place. Returns true if that is new; the tables must then be rewritten.
    pub fn relay_local_addresses(&self) -> Result<bool, Error> {
        if self.inside().relays_local {
            return Ok(false);
        }
        write_setting(&format!("ipv4/neigh/{}/proxy_delay", self.bridge), "0")
            .and_then(|()| write_setting(&arp_setting(&self.bridge), "1"))
            .map_err(kernel(format!("turn proxy ARP on for {}", self.bridge)))?;
        self.inside().relays_local = true;
        Ok(true)
    }

    /// Writes the set of served app addresses and ports.
    pub fn set_served(&self, served: BTreeSet<SocketAddrV4>) -> Result<(), Error> {
        let keys = rules::served_keys(&served);
        self.inside().served = Some(served);
        nft::set_elements(&mut netfilter()?, Family::Inet, &self.table, SERVED, &keys)
            .map_err(kernel("update the firewall's list of internal services"))
    }

    /// Writes the set of the other nodes' addresses.
    pub fn set_members(&self, members: BTreeSet<Ipv4Addr>) -> Result<(), Error> {
        let sets = rules::member_sets(Some(&members));
        self.inside().members = Some(members);
        nft::refill_sets(&mut netfilter()?, Family::Inet, &self.table, &sets)
            .map_err(kernel("write the other nodes' addresses"))
    }

    pub fn set_member_listeners(&self, listeners: BTreeSet<SocketAddrV4>) -> Result<(), Error> {
        let keys = rules::served_keys(&listeners);
        self.inside().member_listeners = Some(listeners);
        nft::set_elements(&mut netfilter()?, Family::Inet, &self.table, MEMBER_LISTENERS, &keys)
            .map_err(kernel("write the other nodes' public ports"))
    }

    pub fn set_listeners(&self, listeners: BTreeSet<SocketAddrV4>) -> Result<(), Error> {
        let sets = rules::listener_sets(Some(&listeners));
        self.inside().listeners = Some(listeners);
        nft::refill_sets(&mut netfilter()?, Family::Inet, &self.table, &sets)
            .map_err(kernel("write this node's public ports"))
    }

    pub fn has_ipv6_members(&self, members: &BTreeSet<Ipv6Addr>) -> bool {
        self.inside().ipv6_members.as_ref() == Some(members)
    }

    pub fn set_ipv6_members(&self, members: &BTreeSet<Ipv6Addr>) -> Result<(), Error> {
        self.inside().ipv6_members = Some(members.clone());
        nft::refill_sets(
            &mut netfilter()?,
            Family::Inet,
            &self.table,
            &[super::ipv6::member_set(Some(members))],
        )
        .map_err(kernel("write the other nodes' IPv6 addresses"))
    }

    pub fn forward_ipv6(&self, records: &Records) -> Result<(), Error> {
        let enabled = forwarding::enable_ipv6(records).map_err(kernel("switch IPv6 forwarding on"))?;
        let Some(table) = enabled else { return Ok(()) };
        *lock(&self.ipv6_guard) = Some(table);
        self.update_isolation()
    }

    pub fn set_egress(&self, limits: EgressLimits) -> Result<(), Error> {
        let sets = egress::sets(Some(&limits));
        self.inside().egress = Some(limits);
        nft::refill_sets(&mut netfilter()?, Family::Inet, &self.table, &sets)
            .map_err(kernel("update the firewall's egress limits"))
    }

    fn known_bridges(&self) -> MutexGuard<'_, Option<BTreeSet<String>>> {
        self.known_bridges.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tables(&self, slots: Vec<u32>) -> Result<Wanted, Error> {
        let other_bridges = self.other_bridges()?;
        let mut tables = rules::tables(&self.facts(&self.inside(), other_bridges.clone(), slots));
        tables.retain(|table| {
            self.source_filter == SourceFilter::On || !matches!(table.family, Family::Bridge)
        });
        tables.extend(lock(&self.forwarding_guard).clone());
        tables.extend(lock(&self.ipv6_guard).clone());
        Ok(Wanted { tables, other_bridges })
    }

    fn facts<'a>(
        &'a self,
        inside: &'a Redirects,
        other_bridges: BTreeSet<String>,
        slots: Vec<u32>,
    ) -> Facts<'a> {
        Facts {
            table: &self.table,
            bridge: &self.bridge,
            veth_prefix: &self.veth_prefix,
            layout: self.layout(),
            remote_subnets: inside.remote_subnets.as_ref(),
            allowed_gateway_ports: &self.allowed_gateway_ports,
            inside: inside.to,
            relays_local: inside.relays_local,
            own_proxy: &inside.own_proxy,
            served: inside.served.as_ref(),
            members: inside.members.as_ref(),
            member_listeners: inside.member_listeners.as_ref(),
            listeners: inside.listeners.as_ref(),
            ipv6_members: inside.ipv6_members.as_ref(),
            egress: inside.egress.as_ref(),
            client_ports: &self.client_ports,
            other_bridges,
            slots,
        }
    }

    /// Creates the table that a flush cannot remove, or takes it over from the previous node process.
    pub fn protect_from_flush(&self, records: &Records) -> Result<(), Error> {
        let mut isolation = Isolation::open(records).map_err(kernel("open a netfilter socket"))?;
        isolation.write(self.isolation_table()).map_err(kernel(WRITE_ISOLATION))?;
        *lock(&self.isolation) = Some(isolation);
        Ok(())
    }

    /// Brings that table in line with the main tables.
    pub fn update_isolation(&self) -> Result<(), Error> {
        let mut isolation = lock(&self.isolation);
        let Some(isolation) = isolation.as_mut() else { return Ok(()) };
        isolation.write(self.isolation_table()).map_err(kernel(WRITE_ISOLATION))
    }

    pub fn isolation_socket(&self) -> Option<OwnedFd> {
        lock(&self.isolation).as_ref()?.share().ok()
    }

    fn isolation_table(&self) -> Table {
        let other_bridges = self.known_bridges().clone().unwrap_or_default();
        let forwarding = lock(&self.forwarding_guard).clone();
        let mut table = rules::isolation_table(
            &self.facts(&self.inside(), other_bridges, Vec::new()),
            forwarding.as_ref(),
        );
        if let Some(Table { sets, chains, .. }) = lock(&self.ipv6_guard).clone() {
            table.sets.extend(sets);
            table
                .chains
                .extend(chains.into_iter().map(|chain| Chain { name: "between_ipv6_links", ..chain }));
        }
        table
    }

    /// Turns forwarding on again if another program turned it off.
    pub fn repair_forwarding(&self, records: &Records) -> Result<(), Error> {
        if let Some(table) = forwarding::repair(records, &self.bridge)? {
            *lock(&self.forwarding_guard) = Some(table);
        }
        Ok(())
    }

    fn other_bridges(&self) -> Result<BTreeSet<String>, Error> {
        let all = links::list(&mut route()?).map_err(kernel("list the network links"))?;
        let names = all.into_iter().map(|link| link.name);
        Ok(names.filter(|name| *name != self.bridge && rules::is_container_bridge(name)).collect())
    }

    /// Inserts accept rules into other firewalls that would drop allowed traffic. [`Host::diagnose`] reports
    /// failures.
    pub fn repair_surroundings(&self) {
        _ = foreign::insert_accepts(&self.bridge, &self.table);
    }

    /// Routes the containers' subnets past a VPN. [`Host::diagnose`] reports one that stays cut off.
    fn repair_routing(&self) {
        if let Err(error) = vpn::repair(&self.bridge) {
            tracing::debug!(%error, "could not add a routing rule for the containers");
        }
    }

    pub fn diagnose(&self) -> Result<Vec<Warning>, Error> {
        let mut found =
            foreign::diagnose(&self.bridge, &self.table).map_err(kernel("look at the host's firewall"))?;
        found.extend(forwarding::inspect(&self.bridge).map_err(kernel("look at the host's IP forwarding"))?);
        found.extend(saved::inspect());
        self.repair_routing();
        found.extend(vpn::inspect(&self.bridge).map_err(kernel("look at the host's routing rules"))?);
        Ok(found)
    }

    /// Allows traffic from the container in `slot`, from its own address only.
    pub fn admit(&self, slot: u32) -> Result<(), Error> {
        if self.source_filter == SourceFilter::Off {
            return Ok(());
        }

        let elements = rules::owner_of_port(&self.veth_prefix, &self.layout(), slot);
        nft::add_elements(&mut netfilter()?, Family::Bridge, &self.table, &elements)
            .map_err(kernel(format!("admit {}{slot} to the network", self.veth_prefix)))
    }

    pub fn dismiss(&self, slot: u32) -> Result<(), Error> {
        if self.source_filter == SourceFilter::Off {
            return Ok(());
        }

        let elements = rules::owner_of_port(&self.veth_prefix, &self.layout(), slot);
        nft::delete_elements(&mut netfilter()?, Family::Bridge, &self.table, &elements)
            .map_err(kernel(format!("dismiss {}{slot} from the network", self.veth_prefix)))
    }

    /// Creates the veth of `slot` and configures both ends.
    pub fn connect(&self, slot: u32, namespace: &Namespace) -> Result<(), Error> {
        let plan = Plan {
            veth: format!("{}{slot}", self.veth_prefix),
            bridge: self.bridge_index,
            bridge_name: self.bridge.clone(),
            address: self.layout().address(slot),
            prefix_len: self.layout().subnet_of(slot).prefix_len(),
            local: self.subnet,
        };
        inside::connect(&mut route()?, namespace, &plan)
            .map_err(kernel(format!("connect {} to the bridge {}", plan.veth, self.bridge)))
    }

    pub fn disconnect(&self, slot: u32) -> Result<(), Error> {
        let veth = format!("{}{slot}", self.veth_prefix);
        let mut socket = route()?;
        links::delete(&mut socket, &veth).map_err(kernel(format!("delete the link {veth}")))?;
        links::unpin_neighbour(&mut socket, self.bridge_index, self.layout().address(slot))
            .map_err(kernel(format!("forget the neighbour behind {veth}")))
    }

    /// The address of the container behind a link; `None` unless the link is a veth of this node.
    pub fn address_behind(&self, link: &str) -> Option<Ipv4Addr> {
        Some(self.layout().address(link.strip_prefix(&self.veth_prefix)?.parse().ok()?))
    }

    /// The slots that have a veth, recorded or not.
    pub fn connected_slots(&self) -> Result<Vec<u32>, Error> {
        let all = links::list(&mut route()?).map_err(kernel("list the network links"))?;
        let slot_of = |name: &str| name.strip_prefix(&self.veth_prefix)?.parse().ok();
        Ok(all.iter().filter_map(|link| slot_of(&link.name)).collect())
    }

    pub fn close(&self, records: &Records) -> Result<(), Error> {
        let isolation = lock(&self.isolation).take();
        isolation.map_or(Ok(()), Isolation::remove).map_err(kernel("delete the nftables isolation table"))?;
        remove_all(&self.tag, records)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub fn check_tag(tag: &str) -> Result<(), Error> {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_valid = (1..=6).contains(&tag.len()) && tag.bytes().all(is_plain);
    if is_valid { Ok(()) } else { Err(Error::BadTag { tag: tag.to_owned() }) }
}

/// Removes everything that the network with this tag added to the host.
pub fn remove_all(tag: &str, records: &Records) -> Result<(), Error> {
    firewalld::dismiss(&bridge_name(tag));

    let _lock = lock_namespace()?;
    let (bridge, table, veth_prefix) = (bridge_name(tag), table_name(tag), veth_prefix(tag));
    let list = || links::list(&mut route()?).map_err(kernel("list the network links"));

    foreign::remove_accepts(&table)
        .map_err(kernel(format!("take the rules for {bridge} out of the host's iptables")))?;
    for link in list()?.iter().filter(|link| link.name.starts_with(&veth_prefix)) {
        links::delete(&mut route()?, &link.name).map_err(kernel(format!("delete the link {}", link.name)))?;
    }
    vpn::remove_rules(&bridge).map_err(kernel(format!("delete the routing rules for {bridge}")))?;
    remove(&bridge, &table)?;
    nft::delete(&mut netfilter()?, Family::Ipv4, &super::public_udp::table_name(&table))
        .map_err(kernel("close the public UDP ports"))?;

    forwarding::restore(records, &list()?)
}

pub fn bridge_name(tag: &str) -> String {
    format!("ndctl-{tag}")
}

pub fn table_name(tag: &str) -> String {
    format!("nodectl-{tag}")
}

/// Proxy ARP between the isolated ports of one link (RFC 3069).
fn arp_setting(bridge: &str) -> String {
    format!("ipv4/conf/{bridge}/proxy_arp_pvlan")
}

fn veth_prefix(tag: &str) -> String {
    format!("nv{tag}-")
}

fn remove(bridge: &str, table: &str) -> Result<(), Error> {
    links::delete(&mut route()?, bridge).map_err(kernel(format!("delete the bridge {bridge}")))?;
    for family in [Family::Netdev, Family::Bridge, Family::Inet] {
        match nft::delete(&mut netfilter()?, family, table) {
            Err(error) if family != Family::Inet && is_unsupported(&error) => {}
            result => result.map_err(kernel(format!("delete the nftables table {table}")))?,
        }
    }
    let clients = rules::clients_table_name(table);
    nft::delete(&mut netfilter()?, Family::Inet, &clients)
        .map_err(kernel(format!("delete the nftables table {clients}")))
}

/// Locks the network namespace's own file, so the lock has exactly that scope. It is released with the
/// returned file or its process, and leaves nothing on disk.
pub fn lock_namespace() -> Result<Flock<File>, Error> {
    /// All nodes of `nodectl dev --nodes` may be ahead in the queue, and each takes seconds on a slow machine.
    const WAIT_MAX: Duration = Duration::from_secs(60);

    let failed = || kernel("wait for another node of this host to open its network");
    let deadline = Instant::now() + WAIT_MAX;
    let mut file = File::open("/proc/thread-self/ns/net").map_err(failed())?;
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((_, error)) if error != nix::Error::EWOULDBLOCK || Instant::now() > deadline => {
                return Err(failed()(error.into()));
            }
            Err((unlocked, _)) => file = unlocked,
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn find(socket: &mut Socket, name: &str) -> Result<Option<u32>, Error> {
    links::index_of(socket, name).map_err(kernel(format!("look for the link {name}")))
}

pub fn route() -> Result<Socket, Error> {
    Socket::route().map_err(kernel("open a netlink socket"))
}

pub fn netfilter() -> Result<Socket, Error> {
    Socket::netfilter().map_err(kernel("open a netfilter socket"))
}
