//! Keeps the firewall's egress limits in step with this node's containers and their apps' policy.

use crate::background::{Policy, Tasks};
use crate::cluster::state_source::StateSource;
use crate::model::ids::AppKey;
use crate::model::routes::policy::Caller;
use crate::runtime::network::{self, EgressLimits, Network};
use ipnet::Ipv4Net;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The networks that an app may reach; `None` is no limit.
type Limit = Option<Vec<Ipv4Net>>;

pub(crate) struct Egress {
    network: Arc<Network>,
    source: StateSource,
    /// By the runtime's key.
    containers: Mutex<BTreeMap<String, Container>>,
    /// The limits in the kernel, if known. Locked during an update, so that updates stay in order.
    written: tokio::sync::Mutex<Option<EgressLimits>>,
}

struct Container {
    address: Ipv4Addr,
    app: AppKey,
    limit: Limit,
}

impl Egress {
    pub fn new(network: Arc<Network>, source: StateSource) -> Self {
        Self { network, source, containers: Mutex::default(), written: Default::default() }
    }

    /// Adds a container, and returns once its limit is in force. Builds have no limit.
    pub async fn add(&self, key: &str, address: IpAddr, caller: &Caller) -> Result<(), network::Error> {
        self.containers().extend(container(address, caller).map(|new| (key.to_owned(), new)));
        self.update().await
    }

    /// Adds adopted containers, with the limits that they had. Call it before any other method.
    pub fn restore(&self, adopted: &[(String, IpAddr, Caller)]) {
        let saved = self.network.saved_egress();
        self.containers().extend(adopted.iter().filter_map(|(key, address, caller)| {
            let found = container(*address, caller)?;
            Some((key.clone(), Container { limit: saved.get(&found.address).cloned(), ..found }))
        }));
    }

    /// Forgets a container that has ended. The next update, which precedes any reuse of its address,
    /// removes its limit.
    pub fn remove(&self, key: &str) {
        self.containers().remove(key);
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
                    if !touched.apps.is_empty() {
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
        while let Err(error) = self.update().await {
            tracing::warn!(%error, "could not update the egress limits; retrying");
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    async fn update(&self) -> Result<(), network::Error> {
        let mut written = self.written.lock().await;
        let limits = current_limits(&mut self.containers(), |app| self.limit_of(app));
        if written.as_ref() == Some(&limits) {
            return Ok(());
        }
        *written = None;
        self.network.set_egress(limits.clone()).await?;
        *written = Some(limits);
        Ok(())
    }

    /// `None` if this node does not know the app.
    fn limit_of(&self, key: &AppKey) -> Option<Limit> {
        match &self.source {
            StateSource::Server(raft) => {
                let state = raft.view().state;
                Some(state.egress_ranges(state.app(key)?))
            }
            StateSource::Worker(link) => Some(link.held().borrow().table.internal.get(key)?.egress.clone()),
        }
    }

    fn containers(&self) -> MutexGuard<'_, BTreeMap<String, Container>> {
        self.containers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn container(address: IpAddr, caller: &Caller) -> Option<Container> {
    let IpAddr::V4(address) = address else { return None };
    let app = AppKey { tenant: caller.tenant.clone(), app: caller.app.clone()? };
    Some(Container { address, app, limit: None })
}

/// The containers of an unknown app, such as one that is being removed, keep their last limit.
fn current_limits(
    containers: &mut BTreeMap<String, Container>,
    limit_of: impl Fn(&AppKey) -> Option<Limit>,
) -> EgressLimits {
    let mut by_app = BTreeMap::new();
    for container in containers.values_mut() {
        if let Some(limit) = by_app.entry(container.app.clone()).or_insert_with_key(&limit_of) {
            container.limit.clone_from(limit);
        }
    }
    containers.values().filter_map(|container| Some((container.address, container.limit.clone()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scheduler::tests::world::key;

    #[test]
    fn a_container_keeps_its_limit_while_its_app_is_unknown() {
        let address = Ipv4Addr::new(10, 209, 0, 2);
        let container = Container { address, app: key("shop"), limit: None };
        let containers = &mut BTreeMap::from([("1.1".to_owned(), container)]);
        let limited = EgressLimits::from([(address, Vec::new())]);
        assert_eq!(current_limits(containers, |_| Some(Some(Vec::new()))), limited);
        assert_eq!(current_limits(containers, |_| None), limited);
        assert_eq!(current_limits(containers, |_| Some(None)), EgressLimits::new());
    }
}
