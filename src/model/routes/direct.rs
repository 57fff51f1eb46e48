//! Decides which traffic of a node's containers bypasses the proxy. Pure; `runtime::network` writes the result to
//! the kernel. Start at [`plan`].
//!
//! A destination is steered only if the proxy would have no choice to make: it leads to exactly one instance, and that
//! instance runs on this node.

mod restarts;
#[cfg(test)]
mod tests;

use super::instances::{self, SERVICE_SLOT};
use super::internal::Internal;
use super::policy::{Caller, CallerPolicy};
use super::project::SERVICE_INDEX;
use super::{BackendLocation, RoutingTable, Service};
use crate::ids::{AppKey, InstanceId, ProcessKey, ProcessName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};

/// Enough for 200 containers that may all call each other, which the kernel loads in half a second.
const CALLS_MAX: usize = 40_000;
/// Beyond this, only apps with a TCP service or a project get new paths. Other apps are mostly called over HTTP.
const INSTANCE_CALLS_MAX: usize = 4_000;

/// An app's rules for traffic that bypasses the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DirectRules {
    /// Processes that sleep or scale by their connections, which only the proxy counts.
    pub proxied: BTreeSet<ProcessName>,
    /// From a public UDP port to a process and its port.
    pub public_udp: BTreeMap<u16, (ProcessName, u16)>,
    /// Those among them that obey the host's firewall.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub guarded_udp: BTreeSet<u16>,
}

/// A container of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Container {
    pub identity: Caller,
    /// Its gate is closed, so it gets new connections only under its own name.
    pub is_draining: bool,
}

pub type Containers = BTreeMap<Ipv4Addr, Container>;

/// The direct paths of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Paths {
    /// Has an entry for every container.
    pub callers: BTreeMap<Ipv4Addr, Steering>,
    /// The node's public UDP ports, each with its destination.
    pub public_udp: BTreeMap<u16, SocketAddrV4>,
    /// Those among them that obey the host's firewall.
    pub guarded_udp: BTreeSet<u16>,
    /// The other nodes' IPv6 addresses, which containers must not reach. With `None`, containers get no IPv6.
    pub ipv6_nodes: Option<BTreeSet<Ipv6Addr>>,
}

/// The direct paths from one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Steering {
    /// The containers that it may call. Connections to any other are reset.
    pub callees: BTreeSet<Ipv4Addr>,
    /// TCP services, from the virtual address and port to the container's.
    pub services: BTreeMap<SocketAddrV4, SocketAddrV4>,
    /// The services whose refusal means a restart. The caller repeats its SYN.
    pub awaited: BTreeSet<SocketAddrV4>,
    /// Virtual addresses that lead to a container on all ports.
    pub members: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// The addresses of projects' services, for UDP. The proxy carries none, so any local instance will do.
    pub datagrams: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// The address of a database's role, and a member that does not have the role. Such connections are reset.
    pub deposed: BTreeSet<(Ipv4Addr, Ipv4Addr)>,
    /// The addresses of projects' services whose only instance is on this node but is stopping or has no container. The proxy would
    /// accept a connection before the service listens, and hide the caller's address for as long as it lasts.
    pub absent: BTreeMap<Ipv4Addr, Absence>,
    /// The same for TCP services, until their instance is ready. The SYN is dropped, so the caller repeats it.
    pub held: BTreeSet<SocketAddrV4>,
}

/// The answer to a new connection while its service has no container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The SYN is dropped, so the caller repeats it.
    Wait,
    Refuse,
}

impl DirectRules {
    /// The form in the workers' routing table: JSON, and empty for `None`.
    pub fn encode(rules: Option<&Self>) -> String {
        rules.map_or_else(String::new, |rules| serde_json::to_string(rules).expect("rules serialize to JSON"))
    }

    pub fn decode(json: &str) -> Result<Option<Self>, serde_json::Error> {
        if json.is_empty() { Ok(None) } else { serde_json::from_str(json).map(Some) }
    }
}

impl Container {
    /// Whether its app has a TCP service or a name in a project.
    pub fn is_service(&self, table: &RoutingTable) -> bool {
        let app = self.app().and_then(|key| table.internal.get(&key));
        app.is_some_and(|app| app.project.is_some() || !app.tcp.is_empty())
    }

    fn app(&self) -> Option<AppKey> {
        Some(AppKey { tenant: self.identity.tenant.clone(), app: self.identity.app.clone()? })
    }
}

/// Returns the paths for a node's table and containers. A stopping container, which the table no longer lists, keeps
/// those of its `previous` callers that the policy does not deny.
pub fn plan(table: &RoutingTable, containers: &Containers, previous: &Paths) -> Paths {
    Offers::new(table, containers, previous).paths(previous)
}

/// The parts of a table and its containers that decide the paths. Most changes of the table leave them equal. They take
/// linear time to find, whereas the paths have an entry for each pair of containers.
#[derive(Debug, PartialEq, Eq)]
pub struct Offers {
    containers: Containers,
    running: Vec<RunningOffer>,
    restarting: Vec<RestartingOffer>,
    public_udp: BTreeMap<u16, SocketAddrV4>,
    guarded_udp: BTreeSet<u16>,
    ipv6_nodes: Option<BTreeSet<Ipv6Addr>>,
}

/// The destinations that lead to one container.
#[derive(Debug, PartialEq, Eq)]
struct RunningOffer {
    app: AppKey,
    /// `None` if the table no longer has the app.
    callers: Option<CallerPolicy>,
    address: Ipv4Addr,
    steering: Steering,
    /// It gets new callers while the node has fewer paths than this.
    calls_max: usize,
}

/// The destinations of one app that wait for a container.
#[derive(Debug, PartialEq, Eq)]
struct RestartingOffer {
    app: AppKey,
    callers: CallerPolicy,
    absent: Option<(Ipv4Addr, Absence)>,
    held: Vec<SocketAddrV4>,
}

impl Offers {
    pub fn new(table: &RoutingTable, containers: &Containers, previous: &Paths) -> Self {
        let mut public_udp = BTreeMap::new();
        let mut guarded_udp = BTreeSet::new();
        let mut running = Vec::new();
        for (address, container) in containers {
            let Some(key) = container.app() else { continue };
            let app = table.internal.get(&key);
            let callee = app.and_then(|app| {
                let rules = app.direct.as_ref()?;
                Some(Callee { table, key: &key, app, rules, address: *address, container })
            });
            public_udp.extend(callee.as_ref().map(Callee::public_udp).unwrap_or_default());
            guarded_udp.extend(callee.iter().flat_map(|callee| &callee.rules.guarded_udp).copied());
            running.push(RunningOffer {
                callers: app.map(|app| app.callers.clone()),
                address: *address,
                steering: callee.as_ref().map(Callee::offer).unwrap_or_default(),
                calls_max: callee.as_ref().map_or(0, Callee::calls_max),
                app: key,
            });
        }

        let mut restarting = Vec::new();
        for (key, app) in &table.internal {
            let restarts = restarts::Restarts { table, key, app, containers, previous };
            let absent = restarts.absent();
            let held = restarts.held();
            if absent.is_some() || !held.is_empty() {
                restarting.push(RestartingOffer {
                    app: key.clone(),
                    callers: app.callers.clone(),
                    absent,
                    held,
                });
            }
        }

        let ipv6_nodes = is_enabled(table).then(|| ipv6_nodes(table));
        Self { containers: containers.clone(), running, restarting, public_udp, guarded_udp, ipv6_nodes }
    }

    /// Gives each offer to the containers that may take it.
    pub fn paths(&self, previous: &Paths) -> Paths {
        let mut callers: Vec<_> =
            self.containers.iter().map(|(address, caller)| (address, caller, Steering::default())).collect();
        let mut calls: usize = previous.callers.values().map(|steering| steering.callees.len()).sum();
        let mut open_callers = callers_by_callee(previous);

        for offer in &self.running {
            let open = open_callers.remove(&offer.address).unwrap_or_default();
            if open.is_empty() && calls >= offer.calls_max {
                continue;
            }

            for (from, caller, steering) in &mut callers {
                let is_open = open.binary_search(from).is_ok();
                let is_wanted = is_open || (**from != offer.address && calls < offer.calls_max);
                let admits = |policy: &CallerPolicy| policy.check(&caller.identity, &offer.app).is_ok();
                if is_wanted && offer.callers.as_ref().is_none_or(admits) {
                    calls += usize::from(!is_open);
                    steering.add(offer.address, &offer.steering);
                }
            }
        }

        for offer in &self.restarting {
            for (_, caller, steering) in &mut callers {
                if offer.callers.check(&caller.identity, &offer.app).is_ok() {
                    // A stopping container may still call itself by name.
                    let is_own = caller.is_draining && caller.app().as_ref() == Some(&offer.app);
                    steering.absent.extend(offer.absent.filter(|_| !is_own));
                    steering.held.extend(&offer.held);
                }
            }
        }

        Paths {
            callers: callers.into_iter().map(|(address, _, steering)| (*address, steering)).collect(),
            public_udp: self.public_udp.clone(),
            guarded_udp: self.guarded_udp.clone(),
            ipv6_nodes: self.ipv6_nodes.clone(),
        }
    }
}

/// Whether the table shows feature level 5. A table without apps does not.
pub fn is_enabled(table: &RoutingTable) -> bool {
    table.internal.values().any(|app| app.direct.is_some())
}

/// The sorted callers of each container that has any.
fn callers_by_callee(paths: &Paths) -> BTreeMap<Ipv4Addr, Vec<Ipv4Addr>> {
    let mut callers: BTreeMap<Ipv4Addr, Vec<Ipv4Addr>> = BTreeMap::new();
    for (caller, steering) in &paths.callers {
        for callee in &steering.callees {
            callers.entry(*callee).or_default().push(*caller);
        }
    }
    callers
}

fn ipv6_nodes(table: &RoutingTable) -> BTreeSet<Ipv6Addr> {
    let mut addresses = BTreeSet::new();
    for peer in table.peers.values() {
        addresses.extend(peer.endpoints.ipv6_addresses.iter().copied());
        addresses.extend(peer.hops.first().and_then(|hop| Some(*hop.parse::<SocketAddrV6>().ok()?.ip())));
    }
    addresses
}

impl Steering {
    fn add(&mut self, callee: Ipv4Addr, offer: &Steering) {
        self.callees.insert(callee);
        self.services.extend(&offer.services);
        self.awaited.extend(&offer.awaited);
        self.members.extend(&offer.members);
        self.datagrams.extend(&offer.datagrams);
        self.deposed.extend(&offer.deposed);
    }
}

/// A container, with its app's part of the table.
struct Callee<'a> {
    table: &'a RoutingTable,
    key: &'a AppKey,
    app: &'a Internal,
    rules: &'a DirectRules,
    address: Ipv4Addr,
    container: &'a Container,
}

impl Callee<'_> {
    /// An instance is reachable before the table names it, because it announces its address as soon as it starts.
    /// Jobs and one-off commands are reachable only in a project, whose services may call back.
    fn calls_max(&self) -> usize {
        if !self.container.identity.is_instance() && self.app.project.is_none() {
            return 0;
        }
        if self.container.is_service(self.table) { CALLS_MAX } else { INSTANCE_CALLS_MAX }
    }

    /// The destinations that lead to this container.
    fn offer(&self) -> Steering {
        let mut offer = Steering::default();
        for (port, process) in &self.app.tcp {
            self.offer_service(&mut offer, SocketAddrV4::new(self.app.address(), *port), process);
        }

        for (index, slot) in self.app.slots.iter() {
            let address = instances::address_of(self.app.number, *index);
            if slot.slot == SERVICE_SLOT {
                for port in self.app.tcp.keys() {
                    self.offer_service(&mut offer, SocketAddrV4::new(address, *port), &slot.process);
                }
            } else if slot.instance.is_some_and(|(id, _)| self.runs(id)) {
                offer.members.insert(address, self.address);
            }
        }

        if let Some(project) = &self.app.project {
            let address = instances::address_of(self.app.number, SERVICE_INDEX);
            if self.takes_datagrams(&project.process) {
                offer.datagrams.insert(address, self.address);
            }
            if self.is_only_choice(&project.process) {
                offer.members.insert(address, self.address);
            }
        }
        offer
    }

    fn offer_service(&self, offer: &mut Steering, destination: SocketAddrV4, process: &ProcessName) {
        let Some(service) = self.service(process) else { return };
        if service.chosen.as_ref().is_some_and(|chosen| !chosen.iter().any(|id| self.runs(*id))) {
            offer.deposed.insert((*destination.ip(), self.address));
            return;
        }

        let [backend] = &service.backends[..] else { return };
        let BackendLocation::Here(SocketAddr::V4(own)) = backend.place else { return };
        if *own.ip() != self.address || !self.is_only_choice(process) {
            return;
        }

        let port = self.app.target_ports.get(&destination.port()).copied().unwrap_or(own.port());
        offer.services.insert(destination, SocketAddrV4::new(self.address, port));
        if port == own.port() {
            offer.awaited.insert(destination);
        }
    }

    fn public_udp(&self) -> Vec<(u16, SocketAddrV4)> {
        let own = self.rules.public_udp.iter().filter(|(_, (process, _))| self.takes_datagrams(process));
        own.map(|(port, (_, target))| (*port, SocketAddrV4::new(self.address, *target))).collect()
    }

    fn takes_datagrams(&self, process: &ProcessName) -> bool {
        let has_no_share = self.service(process).is_some_and(|service| {
            let own = service.backends.iter().find(|backend| self.runs(backend.instance));
            !service.shares.is_empty()
                && own.is_some_and(|it| service.shares.get(&it.release).is_none_or(|share| *share == 0))
        });
        !has_no_share
            && !self.container.is_draining
            && self.candidates(process).into_iter().any(|id| self.runs(id))
    }

    fn is_only_choice(&self, process: &ProcessName) -> bool {
        let needs_proxy = self.rules.proxied.contains(process)
            || self.service(process).is_some_and(|service| service.on_demand || !service.shares.is_empty());
        !needs_proxy
            && !self.container.is_draining
            && matches!(self.candidates(process)[..], [id] if self.runs(id))
    }

    /// The ready instances of a process on all nodes, or else those that are not ready.
    fn candidates(&self, process: &ProcessName) -> Vec<InstanceId> {
        if let Some(service) = self.service(process).filter(|service| !service.backends.is_empty()) {
            return service.backends.iter().map(|backend| backend.instance).collect();
        }
        let wanted = self.app.slots.values().filter(|slot| slot.is_wanted && slot.process == *process);
        wanted.filter_map(|slot| Some(slot.instance?.0)).collect()
    }

    fn service(&self, process: &ProcessName) -> Option<&Service> {
        self.table.services.get(&ProcessKey { app: self.key.clone(), process: process.clone() })
    }

    fn runs(&self, instance: InstanceId) -> bool {
        self.container.identity.instance == Some(instance)
    }
}
