//! Keeps the firewall's egress limits in step with this node's containers and their apps' policy.

use crate::state::source::StateSource;
use ipnet::Ipv4Net;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::telemetry::Health;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::routes::policy::Caller;
use nodectl_runtime::network::{self, EgressLimits, Network};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The networks that an app may reach; `None` is no limit.
type Limit = Option<Vec<Ipv4Net>>;

pub(crate) struct Egress {
    network: Arc<Network>,
    source: StateSource,
    node: NodeId,
    containers: Mutex<Containers>,
    /// The limits in the kernel, if known. Locked during an update, so that updates stay in order.
    written: tokio::sync::Mutex<Option<EgressLimits>>,
}

#[derive(Default)]
struct Containers {
    /// By the runtime's key.
    running: BTreeMap<String, Container>,
    /// The last known limit of each limited app that has run here. It outlives the app, as the app's
    /// tasks and their retries can.
    limits: BTreeMap<AppKey, Vec<Ipv4Net>>,
}

struct Container {
    address: Ipv4Addr,
    app: AppKey,
    /// Set for a rehearsal: the apps and outside services that it may call.
    rehearsal_grants: Option<BTreeSet<AppKey>>,
}

impl Egress {
    pub fn new(network: Arc<Network>, source: StateSource, node: NodeId) -> Self {
        Self { network, source, node, containers: Mutex::default(), written: Default::default() }
    }

    /// Adds a container, and returns once its limit is in force. Builds have no limit.
    pub async fn add(&self, key: &str, address: IpAddr, caller: &Caller) -> Result<(), network::Error> {
        self.containers().running.extend(container(address, caller).map(|new| (key.to_owned(), new)));
        self.update().await
    }

    /// Adds adopted containers, with the limits that they had. Call it before any other method.
    pub fn restore(&self, adopted: &[(String, IpAddr, Caller)]) {
        let saved = self.network.saved_egress();
        let mut containers = self.containers();
        for (key, address, caller) in adopted {
            let Some(found) = container(*address, caller) else { continue };
            if found.rehearsal_grants.is_none()
                && let Some(limit) = saved.get(&found.address)
            {
                containers.limits.insert(found.app.clone(), limit.clone());
            }
            containers.running.insert(key.clone(), found);
        }
    }

    /// Forgets a container that has ended. The next update, which precedes any reuse of its address,
    /// removes its limit.
    pub fn remove(&self, key: &str) {
        self.containers().running.remove(key);
    }

    /// Applies changes of the policy to running containers.
    pub fn spawn(self: Arc<Self>, tasks: &mut Tasks) {
        let shutdown = tasks.shutdown.clone();
        tasks.spawn("egress", Policy::Finite, async move {
            shutdown.run_until_cancelled(self.follow()).await;
            Ok(())
        });
    }

    async fn follow(&self) {
        match &self.source {
            StateSource::Server(raft) => {
                let mut views = raft.subscribe();
                self.update_until_done().await;
                while let Ok((_, touched)) = views.changed().await {
                    if !touched.apps.is_empty() || !touched.nodes.is_empty() {
                        self.update_until_done().await;
                    }
                }
            }
            StateSource::Worker(link) => {
                let mut held = link.held();
                held.mark_changed();
                while held.changed().await.is_ok() {
                    self.update_until_done().await;
                }
            }
        }
    }

    async fn update_until_done(&self) {
        let mut health = Health::new("updating the egress limits");
        while !health.record(self.update().await) {
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    async fn update(&self) -> Result<(), network::Error> {
        let mut written = self.written.lock().await;
        let limits = self.current_limits();
        if written.as_ref() == Some(&limits) {
            return Ok(());
        }
        *written = None;
        self.network.set_egress(limits.clone()).await?;
        *written = Some(limits);
        Ok(())
    }

    fn current_limits(&self) -> EgressLimits {
        let mut containers = self.containers();
        let mut limits = match &self.source {
            StateSource::Server(raft) => {
                let state = raft.view().state;
                containers.current_limits(|key| Some(state.egress_ranges(state.app(key)?)))
            }
            StateSource::Worker(link) => {
                let held = link.held();
                containers.current_limits(|key| Some(held.borrow().table.internal.get(key)?.egress.clone()))
            }
        };

        for rehearsal in containers.running.values() {
            let Some(grants) = &rehearsal.rehearsal_grants else { continue };
            let allowed = limits.remove(&rehearsal.address).unwrap_or_else(|| vec![Ipv4Net::default()]);
            // Another node would take it for a visitor of its public ports, and no proxy guards a server's own address.
            let mut closed = self.addresses_of_other_nodes();
            closed.extend(self.outside_servers(grants));
            limits
                .insert(rehearsal.address, allowed.into_iter().flat_map(|it| without(it, &closed)).collect());
        }
        limits
    }

    fn addresses_of_other_nodes(&self) -> BTreeSet<Ipv4Addr> {
        match &self.source {
            StateSource::Server(raft) => {
                let state = raft.view().state;
                let others = state.nodes.values().filter(|node| node.id != self.node);
                others.flat_map(|node| &node.health.endpoints.addresses).copied().collect()
            }
            StateSource::Worker(link) => {
                let held = link.held();
                let held = held.borrow();
                held.table.peers.values().flat_map(|peer| &peer.endpoints.addresses).copied().collect()
            }
        }
    }

    /// The addresses of all outside services, except the `granted` ones.
    fn outside_servers(&self, granted: &BTreeSet<AppKey>) -> Vec<Ipv4Addr> {
        let mut servers: Vec<SocketAddr> = Vec::new();
        match &self.source {
            StateSource::Server(raft) => {
                let state = raft.view().state;
                for key in state.declared_service_keys().filter(|key| !granted.contains(key)) {
                    servers.extend(state.outside_status(&key).servers.iter().map(|server| server.address));
                }
            }
            StateSource::Worker(link) => {
                let held = link.held();
                let held = held.borrow();
                let services = held.table.services.iter().filter(|(key, _)| !granted.contains(&key.app));
                for outside in services.filter_map(|(_, service)| service.outside.as_ref()) {
                    servers.extend(outside.servers.iter().map(|server| server.address));
                }
            }
        }

        // A limited container has no IPv6.
        let ipv4 =
            |server: SocketAddr| if let IpAddr::V4(address) = server.ip() { Some(address) } else { None };
        servers.into_iter().filter_map(ipv4).collect()
    }

    fn containers(&self) -> MutexGuard<'_, Containers> {
        self.containers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn container(address: IpAddr, caller: &Caller) -> Option<Container> {
    let IpAddr::V4(address) = address else { return None };
    let app = AppKey { tenant: caller.tenant.clone(), app: caller.app.clone()? };
    Some(Container { address, app, rehearsal_grants: caller.is_rehearsal.then(|| caller.depends_on.clone()) })
}

/// The fewest networks that cover `range` except `addresses`.
fn without(range: Ipv4Net, addresses: &BTreeSet<Ipv4Addr>) -> Vec<Ipv4Net> {
    if addresses.range(range.network()..=range.broadcast()).next().is_none() {
        return vec![range];
    }
    let halves = range.subnets(range.prefix_len() + 1).into_iter().flatten();
    halves.flat_map(|half| without(half, addresses)).collect()
}

impl Containers {
    /// An unknown app, such as one that is being removed, keeps its last limit.
    fn current_limits(&mut self, limit_of: impl Fn(&AppKey) -> Option<Limit>) -> EgressLimits {
        let apps: BTreeSet<&AppKey> = self.running.values().map(|container| &container.app).collect();
        for app in apps {
            match limit_of(app) {
                Some(Some(limit)) => _ = self.limits.insert(app.clone(), limit),
                Some(None) => _ = self.limits.remove(app),
                None => {}
            }
        }
        self.running.values().filter_map(|it| Some((it.address, self.limits.get(&it.app)?.clone()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_scheduler::testing::key;

    #[test]
    fn range_is_split_around_an_address() {
        let rest = without("10.0.0.0/29".parse().unwrap(), &[Ipv4Addr::new(10, 0, 0, 2)].into());
        let rest: Vec<String> = rest.iter().map(ToString::to_string).collect();
        assert_eq!(rest, ["10.0.0.0/31", "10.0.0.3/32", "10.0.0.4/30"]);
    }

    #[test]
    fn running_and_new_containers_keep_the_limit_of_an_unknown_app() {
        let address = Ipv4Addr::new(10, 209, 0, 2);
        let only = |name: &str| {
            [(name.to_owned(), Container { address, app: key("shop"), rehearsal_grants: None })].into()
        };
        let mut containers = Containers { running: only("1.1"), ..Containers::default() };
        let limited = EgressLimits::from([(address, Vec::new())]);
        assert_eq!(containers.current_limits(|_| Some(Some(Vec::new()))), limited);
        assert_eq!(containers.current_limits(|_| None), limited);

        containers.running.clear();
        assert_eq!(containers.current_limits(|_| None), EgressLimits::new());
        containers.running = only("1.2");
        assert_eq!(containers.current_limits(|_| None), limited);
        assert_eq!(containers.current_limits(|_| Some(None)), EgressLimits::new());
    }
}
