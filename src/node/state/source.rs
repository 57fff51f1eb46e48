//! State source: Raft on a server, the projection stream on a worker. The agent and proxy see no
//! difference.

use super::proxy_progress::{ProxyProgress, TableProgress};
use super::worker::Link;
use super::{publish, routes};
use crate::run::Context;
use nodectl_agent::{Agent, StatusSink};
use nodectl_base::background::{Policy, Tasks};
use nodectl_model::command::{Action, Report};
use nodectl_model::ids::{Digest, InstanceId, NodeId, ViewVersion};
use nodectl_model::instance::Instance;
use nodectl_model::project::{self, Assignment, Assignments};
use nodectl_model::routes::RoutingTable;
use nodectl_proxy::ChangedEntries;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Raft on a server, the projection stream on a worker.
#[derive(Clone)]
pub enum StateSource {
    Server(nodectl_raft::Handle),
    Worker(Arc<Link>),
}

impl StateSource {
    /// The store, on a server.
    pub fn store(&self) -> Option<&nodectl_raft::Handle> {
        match self {
            StateSource::Server(raft) => Some(raft),
            StateSource::Worker(_) => None,
        }
    }

    /// The instances of this node, as it knows them.
    pub fn instances(&self, node: NodeId) -> BTreeMap<InstanceId, Arc<Instance>> {
        match self {
            StateSource::Server(raft) => {
                let state = raft.view().state;
                state.instances_on(node).map(|instance| (instance.id, instance.clone())).collect()
            }
            StateSource::Worker(link) => {
                let held = link.held();
                let assigned = &held.borrow().assignments.instances;
                assigned.iter().map(|one| (one.instance.id, one.instance.clone())).collect()
            }
        }
    }

    /// The assignment of an instance on this node.
    pub fn assignment(&self, node: NodeId, instance: InstanceId) -> Option<Assignment> {
        match self {
            StateSource::Server(raft) => {
                let state = raft.view().state;
                let instance = state.instance(instance).filter(|of| of.node == node)?.clone();
                let release = state.release(&instance.app, instance.release)?.clone();
                Some(Assignment::new(instance, release, &[], state.incarnation))
            }
            StateSource::Worker(link) => {
                let held = link.held();
                let assigned = &held.borrow().assignments.instances;
                assigned.iter().find(|one| one.instance.id == instance).cloned()
            }
        }
    }

    /// Watches this node's assignments. Also updates when the view reaches `waits_for`.
    pub fn assignments(
        &self,
        node: NodeId,
        waits_for: ViewVersion,
        tasks: &mut Tasks,
    ) -> watch::Receiver<Assignments> {
        match self {
            StateSource::Server(raft) => {
                let (assign, assignments) = watch::channel(project::assignments(&raft.view().state, node));
                let work = publish::assignments(raft.subscribe(), node, assign, waits_for);
                tasks.spawn("assignments", Policy::Essential, work);
                assignments
            }
            StateSource::Worker(link) => {
                let mut held = link.held();
                let (assign, assignments) = watch::channel(held.borrow_and_update().assignments.clone());
                let shutdown = tasks.shutdown.clone();
                tasks.spawn("assignments", Policy::Essential, async move {
                    while let Some(Ok(())) = shutdown.run_until_cancelled(held.changed()).await {
                        let new = held.borrow_and_update().assignments.clone();
                        assign.send_if_modified(|old| {
                            let changed = *old != new;
                            *old = new;
                            changed
                        });
                    }
                    Ok(())
                });

                assignments
            }
        }
    }

    /// Keeps the proxy's table up to date. Publishing starts only after the agent has checked its instances;
    /// until then an adopted proxy's own table is more accurate. The agent's observations are overlaid on the
    /// cluster's view, so they take effect without a quorum.
    pub(crate) fn spawn_routes(
        &self,
        tasks: &mut Tasks,
        context: &Context,
        agent: Agent,
        served: watch::Sender<Option<Served>>,
        timeout: Duration,
    ) -> ProxyProgress {
        let state_source = self.clone();
        let supervisor = context.supervisor.clone();
        let known = supervisor.served();
        let table_progress = watch::Sender::new(TableProgress::default());
        let progress = ProxyProgress { tables: table_progress.subscribe(), served: known.clone() };

        let on_layout = move |table: &RoutingTable| {
            let places = served_by(table);
            served.send_if_modified(|old| {
                let changed = old.as_ref() != Some(&places);
                *old = Some(places);
                changed
            });
        };

        match state_source {
            StateSource::Server(raft) => {
                let (sender, receiver) = watch::channel(None);
                let changed_entries = ChangedEntries::default();
                tasks.spawn(
                    "tables",
                    Policy::Essential,
                    publish::tables(
                        raft.subscribe(),
                        context.fallback.clone(),
                        context.node,
                        known,
                        sender,
                        changed_entries.clone(),
                        table_progress,
                    ),
                );
                let work = routes::publish(
                    receiver,
                    |told| told.as_ref().map(|(table, assigned)| (table, assigned)),
                    changed_entries,
                    agent,
                    timeout,
                    supervisor,
                    on_layout,
                );
                tasks.spawn("routes", Policy::Essential, work);
            }
            StateSource::Worker(link) => {
                let shutdown = tasks.shutdown.clone();
                let routes = routes::publish(
                    link.held(),
                    |held| Some((&held.table, &held.assignments)),
                    link.changed_entries.clone(),
                    agent,
                    timeout,
                    supervisor,
                    on_layout,
                );
                let work = async move { shutdown.run_until_cancelled(routes).await.unwrap_or(Ok(())) };
                tasks.spawn("routes", Policy::Essential, work);
            }
        }

        progress
    }

    /// The instances of exclusive processes that this node may run, as confirmed now by a quorum.
    ///
    /// # Errors
    /// No quorum was reachable.
    pub async fn confirm(&self, node: NodeId) -> Result<BTreeSet<InstanceId>, String> {
        match self {
            StateSource::Server(raft) => {
                let view = raft.read().await.map_err(|error| error.to_string())?;
                Ok(project::confirmed(&view.state, node, raft.now()))
            }
            StateSource::Worker(link) => link.confirm().await,
        }
    }

    /// Whether the cluster no longer has a record of the instance.
    pub fn is_gone(&self, instance: InstanceId) -> bool {
        match self {
            StateSource::Server(raft) => raft.view().state.instance(instance).is_none(),
            StateSource::Worker(link) => {
                !link.held().borrow().assignments.instances.iter().any(|known| known.instance.id == instance)
            }
        }
    }

    /// Every image that is needed, as far as this node knows.
    pub fn images_needed(&self) -> BTreeSet<Digest> {
        match self {
            StateSource::Server(raft) => raft.view().state.needed_images(),
            StateSource::Worker(link) => {
                let held = link.held();
                let held = held.borrow();
                held.assignments
                    .instances
                    .iter()
                    .flat_map(|known| known.release.runtime_images())
                    .cloned()
                    .collect()
            }
        }
    }

    /// The images that must not be freed here, as far as this node knows.
    pub fn images_to_keep(&self, node: NodeId) -> BTreeSet<Digest> {
        match self {
            StateSource::Server(raft) => {
                let state = raft.view().state;
                &state.images_to_keep_on(node) | &nodectl_images::registry::catalog::recorded_content(&state)
            }
            StateSource::Worker(_) => self.images_needed(),
        }
    }

    /// As [`StateSource::images_to_keep`], without the images of old releases.
    pub(crate) fn images_to_keep_under_pressure(&self, node: NodeId) -> BTreeSet<Digest> {
        match self {
            StateSource::Server(raft) => {
                let state = raft.view().state;
                &state.images_to_keep_under_pressure(node)
                    | &nodectl_images::registry::catalog::recorded_content(&state)
            }
            StateSource::Worker(_) => self.images_needed(),
        }
    }

    /// Whether an instance assigned to this node is still starting.
    pub fn is_settling(&self, node: NodeId) -> bool {
        use nodectl_model::instance::{Desired, Phase};

        let waits = |instance: &nodectl_model::instance::Instance| {
            instance.desired == Desired::Run
                && !instance.observed.ready
                && matches!(instance.observed.phase, Phase::Pending | Phase::Preparing | Phase::Starting)
        };
        match self {
            StateSource::Server(raft) => raft.view().state.instances_on(node).any(|instance| waits(instance)),
            StateSource::Worker(link) => {
                link.held().borrow().assignments.instances.iter().any(|known| waits(&known.instance))
            }
        }
    }

    /// Completes when this node, having been a member, is removed from the cluster.
    pub async fn removed(&self, node: NodeId) {
        match self {
            StateSource::Server(raft) => {
                let mut views = raft.subscribe();
                let mut was = false;
                while let Ok((view, _)) = views.changed().await {
                    let is = view.state.nodes.contains_key(&node);
                    if was && !is {
                        return;
                    }
                    was |= is;
                }
            }
            StateSource::Worker(link) => {
                if link.removed().wait_for(|removed| *removed).await.is_ok() {
                    return;
                }
            }
        }

        std::future::pending().await
    }

    /// Waits up to `within` for this server to stop being a voter.
    pub async fn voteless(&self, within: Duration) {
        let StateSource::Server(raft) = self else { return };
        let left = async {
            while raft.metrics().voters.contains(&raft.raft_id()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        if tokio::time::timeout(within, left).await.is_err() {
            tracing::warn!("this server is still a voter: the other servers could not demote it");
        }
    }

    /// Why the store has failed, if it has.
    pub fn failure(&self) -> Option<String> {
        self.store().and_then(|raft| raft.metrics().failure)
    }

    pub async fn shutdown(self) {
        if let StateSource::Server(raft) = self {
            raft.shutdown().await;
        }
    }
}

/// The parts of a routing table that the firewall needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Served {
    /// The app addresses and ports that are served.
    pub places: BTreeSet<SocketAddrV4>,
    /// All addresses of the other nodes.
    pub members: BTreeSet<Ipv4Addr>,
    /// The public listeners at those addresses.
    pub member_listeners: BTreeSet<SocketAddrV4>,
}

fn served_by(table: &RoutingTable) -> Served {
    let apps = table.internal.values();
    // The later hops are public addresses, which may also lead to other machines.
    let hops = table.peers.values().filter_map(|peer| peer.hops.first());
    let reported = table.peers.values().flat_map(|peer| peer.endpoints.addresses.iter().copied());
    Served {
        places: apps.flat_map(|app| app.ports().map(|port| SocketAddrV4::new(app.address(), port))).collect(),
        members: hops
            .filter_map(|hop| Some(*hop.parse::<SocketAddrV4>().ok()?.ip()))
            .chain(reported)
            .collect(),
        member_listeners: table.peers.values().flat_map(|peer| peer.endpoints.public()).collect(),
    }
}

/// The destination of the agent's status reports.
pub struct Reports {
    pub state_source: StateSource,
    pub node: NodeId,
    pub name: String,
}

impl StatusSink for Reports {
    async fn report(&self, reports: Vec<Report>) -> Result<(), String> {
        match &self.state_source {
            StateSource::Server(raft) => {
                let action = Action::Observe { node: self.node, reports };
                raft.propose(&self.name, action).await.map(drop).map_err(|error| error.to_string())
            }
            StateSource::Worker(link) => link.report(self.node, &reports).await,
        }
    }
}
