//! The leader's loop for floating addresses: sends each node its orders, and records the holders that `plan`
//! chooses from the replies. The calls double as a failure detector that is quicker than the cluster's.

mod plan;

use crate::store::Store;
use futures_util::future::BoxFuture;
use nodectl_base::rest;
use nodectl_model::ClusterState;
use nodectl_model::address::{Assignment, EVER_USED, FloatingAddress, NodeReply, NodeRequest};
use nodectl_model::cluster::members::Timing;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::records::ADDRESS;
use nodectl_model::command::Action;
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::ids::NodeId;
use plan::{Candidate, Choice, Contact};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::timeout;

const TICK: Duration = Duration::from_millis(50);
const IDLE_TICK: Duration = Duration::from_millis(500);
const STANDBY_INTERVAL: Duration = Duration::from_millis(250);
const OTHERS_INTERVAL: Duration = Duration::from_secs(5);
/// A leader that has lost its quorum must stop giving orders, since another may be giving them.
const QUORUM_LIFETIME: Duration = Duration::from_millis(500);

/// Reaches the nodes. `api` implements it.
pub trait Hosts: Send + Sync + 'static {
    /// `None` if the node could not be reached.
    fn call(&self, node: NodeId, request: NodeRequest) -> BoxFuture<'static, Option<NodeReply>>;
}

/// The leader's exchanges with one node.
#[derive(Default)]
struct Exchange {
    sent: Option<(Vec<Assignment>, Instant)>,
    is_calling: bool,
    /// The start of the first call since the last reply.
    unanswered_since: Option<Instant>,
    reply: Option<NodeReply>,
}

struct Leader {
    store: Arc<dyn Store>,
    hosts: Arc<dyn Hosts>,
    exchanges: BTreeMap<NodeId, Exchange>,
    calls: JoinSet<(NodeId, Option<NodeReply>)>,
    quorum_at: Option<Instant>,
}

pub(crate) async fn run(store: Arc<dyn Store>, hosts: Arc<dyn Hosts>) {
    let mut leader =
        Leader { store, hosts, exchanges: BTreeMap::new(), calls: JoinSet::new(), quorum_at: None };
    loop {
        let is_busy = leader.step().await;
        if is_busy { tokio::time::sleep(TICK).await } else { rest::poll(IDLE_TICK).await }
    }
}

/// The time after which a node that does not answer loses its addresses.
fn patience(timing: Timing) -> Duration {
    match timing {
        Timing::Lan => Duration::from_millis(1200),
        Timing::Wan => Duration::from_secs(5),
    }
}

impl Leader {
    /// Returns whether the cluster has a floating address.
    async fn step(&mut self) -> bool {
        let known = self.store.view().state;
        if known.setting(EVER_USED).is_none() {
            return false;
        }
        if !known.floating_addresses().is_empty() && !self.has_quorum().await {
            return true;
        }

        let state = self.store.view().state;
        let records = state.floating_addresses();
        self.collect_replies(&state);

        let mut assignments: BTreeMap<NodeId, Vec<Assignment>> = BTreeMap::new();
        for record in &records {
            let nodes = self.candidates(&state, &records, record);
            let choice = plan::choose(record.holder, &nodes);
            if let Some(choice) =
                choice.filter(|it| it.holder != record.holder || it.problem != record.problem)
            {
                // The next step starts from the new state, in which the loads have changed.
                self.record(&state, record, choice).await;
                return true;
            }

            let standbys = plan::standbys(record.holder, &nodes);
            for node in &nodes {
                assignments.entry(node.id).or_default().push(Assignment {
                    target: record.target(),
                    order: plan::order(node.id, record.holder, &nodes),
                    rank: standbys.iter().position(|standby| *standby == node.id).map(|rank| rank as u32),
                });
            }
        }

        let holders: BTreeSet<NodeId> = records.iter().filter_map(|record| record.holder).collect();
        for node in state.nodes.values().filter(|node| is_called(node, holders.contains(&node.id))) {
            self.call_if_due(node.id, assignments.remove(&node.id).unwrap_or_default(), state.timing);
        }
        !records.is_empty()
    }

    async fn has_quorum(&mut self) -> bool {
        if self.quorum_at.is_some_and(|at| at.elapsed() < QUORUM_LIFETIME) {
            return true;
        }
        self.quorum_at = self.store.read().await.is_ok().then(Instant::now);
        self.quorum_at.is_some()
    }

    fn collect_replies(&mut self, state: &ClusterState) {
        while let Some(Ok((node, reply))) = self.calls.try_join_next() {
            let exchange = self.exchanges.entry(node).or_default();
            exchange.is_calling = false;
            if reply.is_some() {
                (exchange.reply, exchange.unanswered_since) = (reply, None);
            }
        }
        self.exchanges.retain(|node, _| state.nodes.contains_key(node));
    }

    /// In the order of their names.
    fn candidates(
        &self,
        state: &ClusterState,
        all: &[FloatingAddress],
        record: &FloatingAddress,
    ) -> Vec<Candidate> {
        let candidate = |node: &Node| {
            let exchange = self.exchanges.get(&node.id);
            let reply = exchange.and_then(|exchange| exchange.reply.as_ref());
            let report = reply.and_then(|reply| reply.reports.iter().find(|it| it.address == record.address));
            let load = all.iter().filter(|other| other.holder == Some(node.id)).count();

            let unanswered = exchange.and_then(|it| it.unanswered_since).map(|since| since.elapsed());
            let contact = match report {
                _ if !is_called(node, load > 0) || unanswered > Some(patience(state.timing)) => {
                    Contact::Silent
                }
                Some(_) => Contact::Answers,
                None => Contact::Awaited,
            };
            Candidate {
                id: node.id,
                name: node.name.to_string(),
                contact,
                is_held: report.is_some_and(|report| report.is_held),
                problem: report.and_then(|report| report.problem.clone()),
                is_leaving: node.draining || reply.is_some_and(|reply| reply.is_leaving),
                is_cordoned: node.cordoned,
                is_server: node.raft_id.is_some(),
                load,
            }
        };

        let mut nodes: Vec<Candidate> =
            state.nodes.values().filter(|node| !node.witness).map(|node| candidate(node)).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        nodes
    }

    fn call_if_due(&mut self, node: NodeId, assignments: Vec<Assignment>, timing: Timing) {
        let exchange = self.exchanges.entry(node).or_default();
        let is_standby = assignments.iter().any(|assignment| assignment.rank.is_some());
        let is_due = match &exchange.sent {
            Some((sent, at)) if *sent == assignments => match exchange.unanswered_since {
                // The node knows that there are no addresses.
                None if sent.is_empty() => false,
                None if !is_standby => at.elapsed() >= OTHERS_INTERVAL,
                _ => at.elapsed() >= STANDBY_INTERVAL,
            },
            _ => true,
        };
        if exchange.is_calling || !is_due {
            return;
        }

        let now = Instant::now();
        exchange.is_calling = true;
        exchange.unanswered_since.get_or_insert(now);
        exchange.sent = Some((assignments.clone(), now));
        let call = timeout(patience(timing), self.hosts.call(node, NodeRequest::Assign(assignments)));
        self.calls.spawn(async move { (node, call.await.ok().flatten()) });
    }

    async fn record(&self, state: &ClusterState, old: &FloatingAddress, choice: Choice) {
        let name = |node: Option<NodeId>| Some(state.nodes.get(&node?)?.name.to_string());
        let message = match (name(old.holder), name(choice.holder)) {
            (Some(from), Some(to)) => format!("floating address moved from {from} to {to}"),
            (None, Some(to)) => format!("floating address assigned to {to}"),
            (_, None) => {
                format!("floating address has no holder: {}", choice.problem.as_deref().unwrap_or(""))
            }
        };
        let target = old.address.to_string();
        tracing::info!(address = %target, "{message}");

        let new = FloatingAddress { holder: choice.holder, problem: choice.problem, ..old.clone() };
        let change = ADDRESS.set(new.key(), &new).if_version(state.setting_version(&new.key()));
        let notice =
            Notice { kind: EventKind::NodeChanged, app: None, target, node: new.holder, message, fact: None };
        let action = Action::Record { changes: vec![change], notices: vec![notice] };
        if let Err(error) = self.store.propose("controller", action).await {
            tracing::debug!(%error, "could not record the holder of a floating address");
        }
    }
}

/// A holder is asked even if it is marked down, because only its own silence moves an address.
fn is_called(node: &Node, is_holder: bool) -> bool {
    !node.witness && (node.status == NodeStatus::Up || is_holder)
}
