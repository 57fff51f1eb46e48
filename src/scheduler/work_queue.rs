//! The work queue of apps that need replanning. Pure; a property test checks that planning the
//! queue equals planning everything.

use super::plan::Plan;
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Touched;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::planted::{Bug, is_planted};
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub struct WorkQueue {
    /// All apps need planning. Set initially and on becoming leader.
    all: bool,
    dirty: BTreeSet<AppKey>,
    /// Apps with unplaced instances. Any node change may unblock them.
    waiting: BTreeSet<AppKey>,
    /// Each app's next timer as of its last plan, such as a deployment deadline or a reschedule delay.
    wakes: BTreeMap<AppKey, Timestamp>,
    /// The version of each node when its instances were last queued.
    nodes: BTreeMap<NodeId, u64>,
    /// Apps whose instance count depends on the number of nodes or zones.
    followers: BTreeSet<AppKey>,
    /// Draining nodes. Concurrent moves are limited per node, so a change to one app affects all apps there.
    draining: BTreeSet<NodeId>,
}

impl WorkQueue {
    /// A queue that contains all apps.
    pub fn full() -> Self {
        Self { all: true, ..Self::default() }
    }

    /// A queue that contains only `dirty`. All other apps in `state` must already be fully planned.
    pub fn of(state: &ClusterState, dirty: BTreeSet<AppKey>) -> Self {
        let mut queue = Self { dirty, ..Self::default() };
        queue.note_nodes(state);
        queue
    }

    fn note_nodes(&mut self, state: &ClusterState) {
        self.nodes = state.nodes.iter().map(|(id, node)| (*id, node.modified)).collect();
        self.draining = state.nodes.values().filter(|node| node.draining).map(|node| node.id).collect();
    }

    /// Queues the apps affected by applied commands. `state` is the snapshot after those commands.
    pub fn touch(&mut self, state: &ClusterState, touched: &Touched) {
        self.dirty.extend(touched.apps.iter().cloned());
        if touched.is_empty() {
            return;
        }
        for id in &self.draining {
            self.dirty.extend(state.instances_on(*id).map(|i| i.app.clone()));
        }

        // Capacity or a node may have become available. A change to an app alone can end a reservation.
        if !is_planted(Bug::ForgetsWhatWaits) {
            self.dirty.extend(self.waiting.iter().cloned());
        }

        // During an outage, capacity that another app takes changes how many instances a rollout goes without.
        if !touched.nodes.is_empty() && state.nodes.values().any(|node| node.status == NodeStatus::Down) {
            let is_deploying = |key: &&AppKey| state.app(key).is_some_and(|app| app.deployment.is_some());
            self.dirty.extend(self.wakes.keys().filter(is_deploying).cloned());
        }

        for id in &touched.nodes {
            let version = state.nodes.get(id).map_or(0, |node| node.modified);
            // An instance report also touches its node. Only a change to the node itself affects all of its
            // instances.
            if self.nodes.insert(*id, version) != Some(version) {
                self.dirty.extend(state.instances_on(*id).map(|i| i.app.clone()));
                self.dirty.extend(self.followers.iter().cloned());
                // The reschedule delay depends on how many nodes are down.
                self.dirty.extend(self.wakes.keys().cloned());
                self.note_drain(state, *id);
            }
        }
    }

    fn note_drain(&mut self, state: &ClusterState, id: NodeId) {
        if state.nodes.get(&id).is_some_and(|node| node.draining) {
            self.draining.insert(id);
        } else {
            self.draining.remove(&id);
        }
    }

    /// Queues the apps whose timer has expired.
    pub fn wake(&mut self, now: Timestamp) {
        let due = self.wakes.iter().filter(|(_, at)| **at <= now).map(|(key, _)| key.clone());
        self.dirty.extend(due);
    }

    /// The apps to pass to [`super::plan`]. `None` means all.
    pub fn dirty(&self) -> Option<&BTreeSet<AppKey>> {
        if self.all { None } else { Some(&self.dirty) }
    }

    pub fn is_empty(&self) -> bool {
        !self.all && self.dirty.is_empty()
    }

    /// The nearest deadline of any app.
    pub fn wake_at(&self) -> Option<Timestamp> {
        self.wakes.values().min().copied()
    }

    /// Removes the planned apps from the queue, and records the plan's timers and unplaced apps.
    pub fn planned(&mut self, state: &ClusterState, plan: &Plan) {
        let mut done = std::mem::take(&mut self.dirty);
        if self.all {
            self.all = false;
            self.waiting.clear();
            self.wakes.clear();
            self.followers.clear();
            self.note_nodes(state);
            done.extend(state.apps.keys().cloned());
        }

        if let Some(from) = &plan.unfinished {
            self.dirty = done.split_off(from);
        }

        for key in &done {
            self.waiting.remove(key);
            self.wakes.remove(key);
            self.followers.remove(key);
        }

        self.wakes.extend(plan.wakes.iter().map(|(key, at)| (key.clone(), *at)));
        self.followers.extend(plan.followers.iter().cloned());
        self.waiting.extend(plan.report.iter().map(|unplaced| unplaced.app.clone()));
    }

    /// Requeues apps whose changes were not applied.
    pub fn again(&mut self, apps: impl IntoIterator<Item = AppKey>) {
        self.dirty.extend(apps);
    }
}
