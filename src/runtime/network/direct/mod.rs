//! The direct path between the containers of one node. `model::routes::direct` decides, and [`Direct::apply`] orders
//! the kernel's changes.
//!
//! ```text
//!  caller: DNAT to the callee's address ═ veth ─ switch: is this pair allowed? ─ veth ═ callee
//!                                                   └─ all other packets: the bridge, and the proxy
//! ```

mod caller;
mod destinations;
mod switch;

use super::conntrack::{self, LISTENING, Tuple};
use super::host::Host;
use super::inside::Namespace;
use super::layout::Layout;
use super::links;
use super::netlink::Socket;
use super::subnet::Subnet;
use caller::Caller;
use nodectl_model::routes::direct::Paths;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::sync::Arc;
use switch::{Forwarding, Switch};

/// The network namespaces of containers, by address.
pub type Namespaces = BTreeMap<Ipv4Addr, Arc<Namespace>>;

#[derive(Debug, Default)]
pub struct Direct {
    /// `None` until the kernel has been probed.
    is_supported: Option<bool>,
    switch: Option<Switch>,
    /// The callees of each caller, if the switch is known to have exactly these.
    forwarded: Option<BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>>,
    callers: BTreeMap<Ipv4Addr, Caller>,
}

impl Direct {
    /// A path opens on the host before it is used, and closes there after its resets have passed. The failure of one
    /// container delays no revocation.
    pub fn apply(&mut self, host: &Host, paths: &Paths, namespaces: &Namespaces) -> io::Result<()> {
        if !self.check_support()? {
            return Ok(());
        }

        let mut failure = None;
        self.callers.retain(|address, _| paths.callers.contains_key(address));
        for (address, steering) in &paths.callers {
            let Some(namespace) = namespaces.get(address).filter(|_| !self.callers.contains_key(address))
            else {
                continue;
            };
            // The previous node process may have left connections that are no longer allowed.
            let opened = Caller::open(*address, host.layout(), Arc::clone(namespace));
            match opened.and_then(|mut caller| caller.sweep(steering).map(|()| caller)) {
                Ok(caller) => _ = self.callers.insert(*address, caller),
                Err(error) => failure = Some(error),
            }
        }

        self.write(host, paths).inspect_err(|_| self.callers.clear())?.or(failure).map_or(Ok(()), Err)
    }

    /// Whether the kernel is known to lack the direct path.
    pub fn is_unavailable(&self) -> bool {
        self.is_supported == Some(false)
    }

    /// Restores the host's table after a flush. If that fails, new connections use the proxy.
    pub fn repair(&mut self) -> io::Result<()> {
        self.switch.as_mut().map_or(Ok(()), Switch::repair).inspect_err(|_| {
            self.callers.clear();
            self.forwarded = None;
        })
    }

    /// Fails if the host's table does. Otherwise returns the failure of a container, if there was one.
    fn write(&mut self, host: &Host, paths: &Paths) -> io::Result<Option<io::Error>> {
        let switch = match &mut self.switch {
            Some(switch) => switch,
            none => none.insert(Switch::open(&host.table)?),
        };

        // Most steps of a rollout change only the steering, and the host's table has an entry for each pair.
        let callees: BTreeMap<_, _> =
            paths.callers.iter().map(|(caller, steering)| (*caller, steering.callees.clone())).collect();
        let mut wanted = None;
        if self.forwarded.as_ref() != Some(&callees) {
            self.forwarded = None;
            switch.add(wanted.insert(forwarding(host, paths)?))?;
        }

        let mut failure = None;
        for (address, steering) in &paths.callers {
            let Some(caller) = self.callers.get_mut(address) else { continue };
            caller.layout = host.layout();
            let is_called = || paths.callers.values().any(|other| other.callees.contains(address));
            if let Err(error) = caller.steer(steering, is_called) {
                self.callers.remove(address);
                failure = Some(error);
            }
        }

        if let Some(wanted) = wanted {
            switch.set(&wanted)?;
            self.forwarded = Some(callees);
        }
        Ok(failure)
    }

    /// A shortage is an error and not an answer, because the previous node process may have left open paths.
    fn check_support(&mut self) -> io::Result<bool> {
        if self.is_supported.is_none() {
            self.is_supported = Some(match probe_direct_path() {
                Ok(()) => true,
                Err(error) if is_shortage(&error) => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "this kernel has no direct path between containers; using the proxy");
                    false
                }
            });
        }
        Ok(self.is_supported == Some(true))
    }
}

/// Tries every kernel feature of the direct path in a temporary network namespace. Blocks.
///
/// # Errors
/// A feature is missing, usually `CONFIG_NFT_FWD_NETDEV` or `CONFIG_INET_DIAG_DESTROY`.
pub fn probe_direct_path() -> io::Result<()> {
    let attempt = std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
        let mut switch = Switch::open("probe")?;
        switch.set(&Forwarding { links: [(1, "lo".to_owned())].into(), ..Forwarding::default() })?;

        let any = Ipv4Addr::UNSPECIFIED;
        let namespace = Namespace::of_descriptor(File::open("/proc/thread-self/ns/net")?.into());
        Caller::open(any, Layout::new(Subnet::containing(any, 24)), Arc::new(namespace))?.create_tables()?;
        conntrack::list(&mut Socket::netfilter()?)?;

        let tuple = Tuple { source: SocketAddrV4::new(any, 1024), destination: SocketAddrV4::new(any, 0) };
        let listener = TcpListener::bind(tuple.source)?;
        conntrack::abort(&mut Socket::diagnostics()?, tuple, &LISTENING)?;
        listener.take_error()?.map(drop).ok_or_else(|| io::Error::other("sockets cannot be aborted"))
    });
    attempt.join().unwrap_or_else(|_| Err(io::Error::other("the probe panicked")))
}

fn is_shortage(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::ENOMEM | libc::ENOBUFS | libc::ENOSPC | libc::EMFILE | libc::ENFILE | libc::EAGAIN)
    )
}

/// Leaves out containers whose veth is gone.
fn forwarding(host: &Host, paths: &Paths) -> io::Result<Forwarding> {
    let mut veths = BTreeMap::new();
    for link in links::list(&mut Socket::route()?)? {
        veths.extend(host.address_behind(&link.name).map(|address| (address, link)));
    }

    let mut calls = Vec::new();
    let mut used_links = BTreeMap::new();
    for (caller, steering) in &paths.callers {
        let Some(from) = veths.get(caller) else { continue };
        for callee in &steering.callees {
            let Some(to) = veths.get(callee) else { continue };
            calls.push(((*caller, from.index), (*callee, to.index)));
            for link in [from, to] {
                used_links.entry(link.index).or_insert_with(|| link.name.clone());
            }
        }
    }
    // The calls are sorted, so this takes linear time.
    Ok(Forwarding { links: used_links, calls: calls.into_iter().collect() })
}
