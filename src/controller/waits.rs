//! Tracks how long the leader has seen a node down or an exclusive process fenced. It uses the
//! leader's monotonic clock, because cluster time jumps with the servers' clocks. A new leader
//! restarts the timers. Pure.

use nodectl_model::ClusterState;
use nodectl_model::app::placement::EXCLUSIVE_DEADLINE;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Change, ChangeKind};
use nodectl_model::ids::{AppKey, NodeId, ProcessKey, ProcessName};
use nodectl_model::instance::Phase;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Debug, Default)]
pub struct Waits {
    /// Each down node's recorded `down_since`, and the monotonic time at which this leader first saw it.
    down: BTreeMap<NodeId, (Option<Timestamp>, Duration)>,
    fences: BTreeMap<ProcessKey, (Timestamp, Duration)>,
}

impl Waits {
    /// Updates the timers from `state`. `touched` lists the nodes that may have changed; `None` means all.
    pub fn update(&mut self, state: &ClusterState, touched: Option<&BTreeSet<NodeId>>, steady: Duration) {
        match touched {
            Some(nodes) => nodes.iter().for_each(|node| self.update_node(state, *node, steady)),
            None => state.nodes.keys().for_each(|node| self.update_node(state, *node, steady)),
        }
        self.fences.retain(|key, (until, _)| state.fences.get(key) == Some(until));
        for (key, until) in &state.fences {
            self.fences.entry(key.clone()).or_insert((*until, steady));
        }
    }

    fn update_node(&mut self, state: &ClusterState, id: NodeId, steady: Duration) {
        let Some(node) = state.nodes.get(&id).filter(|node| node.status == NodeStatus::Down) else {
            self.down.remove(&id);
            return;
        };
        let seen = self.down.entry(id).or_insert((node.down_since, steady));
        // The node came up and went down again.
        if seen.0 != node.down_since {
            *seen = (node.down_since, steady);
        }
    }

    /// The time until which the change must be delayed, or `None` if it can proceed.
    pub fn holds(&self, state: &ClusterState, change: &Change, steady: Duration) -> Option<Duration> {
        let ChangeKind::Place { app, process, release, .. } = &change.kind else { return None };
        let spec = state.release(app, *release)?.spec.processes.get(process)?;
        if !spec.placement.exclusive {
            return None;
        }
        self.surely_gone(state, app, process, steady).filter(|at| *at > steady)
    }

    /// The time after which no earlier instance of the process can still be running.
    fn surely_gone(
        &self,
        state: &ClusterState,
        app: &AppKey,
        process: &ProcessName,
        steady: Duration,
    ) -> Option<Duration> {
        let key = ProcessKey { app: app.clone(), process: process.clone() };
        let fence = state.fences.get(&key).map(|_| self.fences.get(&key).map_or(steady, |(_, seen)| *seen));
        let may_be_left =
            state.instances_of(app).filter(|i| i.process == *process && i.observed.phase != Phase::Stopped);
        // If this leader has not seen the node down yet, the wait starts now.
        let left = may_be_left.map(|i| self.down.get(&i.node).map_or(steady, |(_, seen)| *seen));
        left.chain(fence).max().map(|seen| seen + EXCLUSIVE_DEADLINE)
    }
}
