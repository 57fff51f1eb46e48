//! The work queue of apps that need replanning. Pure; a property test checks that planning the
//! queue equals planning everything.

use super::plan::Plan;
use crate::model::ClusterState;
use crate::model::command::Touched;
use crate::model::ids::{AppKey, NodeId};
use crate::model::planted::{Bug, is_planted};
use crate::model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub struct WorkQueue {
    /// Everything is to be planned: at first, and when leadership is gained.
    all: bool,
    dirty: BTreeSet<AppKey>,
    /// Apps with something that no node took: any change of a node may help them.
    waiting: BTreeSet<AppKey>,
    /// What apps wait for, as of the last plan of each: a deployment's deadline, a node's return.
    wakes: BTreeMap<AppKey, Timestamp>,
    /// The version of each node when its instances were last looked at.
    nodes: BTreeMap<NodeId, u64>,
    /// Apps that want as many instances as there are nodes or zones.
    followers: BTreeSet<AppKey>,
    /// Nodes that are drained: so many leave at a time, so what happens to one concerns all there.
    draining: BTreeSet<NodeId>,
}

impl WorkQueue {
    /// With everything on it.
    pub fn full() -> Self {
        Self { all: true, ..Self::default() }
    }

    /// With these on it, in a state in which everything else stands as planned.
    pub fn of(state: &ClusterState, dirty: BTreeSet<AppKey>) -> Self {
        let mut agenda = Self { dirty, ..Self::default() };
        agenda.note_nodes(state);
        agenda
    }

    fn note_nodes(&mut self, state: &ClusterState) {
        self.nodes = state.nodes.iter().map(|(id, node)| (*id, node.modified)).collect();
        self.draining = state.nodes.values().filter(|node| node.draining).map(|node| node.id).collect();
    }

    /// Takes up what commands touched, `state` being the snapshot after them.
    pub fn touch(&mut self, state: &ClusterState, touched: &Touched) {
        self.dirty.extend(touched.apps.iter().cloned());
        if touched.is_empty() {
            return;
        }
        for id in &self.draining {
            self.dirty.extend(state.instances_on(*id).map(|i| i.app.clone()));
        }
        if touched.nodes.is_empty() {
            return;
        }
        // Room may have come free, or a node.
        if !is_planted(Bug::ForgetsWhatWaits) {
            self.dirty.extend(self.waiting.iter().cloned());
        }
        for id in &touched.nodes {
            let version = state.nodes.get(id).map_or(0, |node| node.modified);
            // A report of an instance touches its node too: only a change of the node itself
            // concerns everything on it.
            if self.nodes.insert(*id, version) != Some(version) {
                self.dirty.extend(state.instances_on(*id).map(|i| i.app.clone()));
                self.dirty.extend(self.followers.iter().cloned());
                // How many nodes are away decides how long to wait for one.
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

    /// Takes up the apps whose deadline has come.
    pub fn wake(&mut self, now: Timestamp) {
        let due = self.wakes.iter().filter(|(_, at)| **at <= now).map(|(key, _)| key.clone());
        self.dirty.extend(due);
    }

    /// What to plan: the argument of [`super::plan`]. `None` is everything.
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

    /// Strikes off what was planned from `state`, and notes what the plan left.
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

    /// Puts apps back whose changes were not made.
    pub fn again(&mut self, apps: impl IntoIterator<Item = AppKey>) {
        self.dirty.extend(apps);
    }
}
