//! Plans image replication: each needed image on two live nodes in different zones where possible.
//! Pure; returns the copies to make and the records to drop. Images of old releases give way to disk
//! pressure, and are not copied back afterwards.
//! `repair` carries the plan out.

pub(crate) mod repair;

pub use repair::ImageStores;

use nodectl_model::ClusterState;
use nodectl_model::cluster::condition::Kind;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::HolderChange;
use nodectl_model::ids::{Digest, NodeId, Zone};
use nodectl_model::time::Timestamp;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// More copies would survive more simultaneous failures, but each adds a full transfer to every image load.
pub const COPIES: usize = 2;
/// Images on a node that is down this long are copied to another node. Longer than a reboot.
pub const REPLACED_AFTER: Duration = Duration::from_secs(60);

/// A replication action for one image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Have `to` fetch and keep it.
    Copy { image: Digest, from: Vec<NodeId>, to: NodeId },
    /// No live node is recorded as a holder: query the nodes for the image.
    Find { image: Digest },
    /// Update the recorded holders.
    Record(HolderChange),
}

/// Copies that failed recently.
pub type Avoid = BTreeSet<(Digest, NodeId)>;

/// All actions that are due now, ordered by image.
pub fn steps(state: &ClusterState, now: Timestamp, avoid: &Avoid) -> Vec<Step> {
    let needed = state.needed_images();
    let mut plan = Plan::new(state, now, avoid);
    let mut steps = Vec::new();
    let expendable = state.expendable_images();
    for image in &needed {
        steps.extend(match expendable.contains(image) {
            true => plan.step_for_expendable(image),
            false => plan.step_for(image),
        });
    }

    for (image, nodes) in &state.holders {
        if !needed.contains(image) {
            let remove = nodes.iter().copied().collect();
            steps.push(Step::Record(HolderChange { image: image.clone(), add: BTreeSet::new(), remove }));
        }
    }

    steps
}

/// Chooses the node for the second copy of an image that `first` just received. `None` if no other node is
/// eligible.
pub fn second(
    state: &ClusterState,
    now: Timestamp,
    image: &Digest,
    first: NodeId,
    avoid: &Avoid,
) -> Option<NodeId> {
    let first = state.nodes.get(&first)?;
    Plan::new(state, now, avoid).choose(image, &[first], false)
}

struct Plan<'a> {
    state: &'a ClusterState,
    now: Timestamp,
    avoid: &'a Avoid,
    /// The number of images on each node, including the copies in this plan.
    load: BTreeMap<NodeId, usize>,
    /// The images that each node runs. Computed lazily, only when an action is needed.
    runs: OnceCell<BTreeSet<(Digest, NodeId)>>,
}

impl<'a> Plan<'a> {
    fn new(state: &'a ClusterState, now: Timestamp, avoid: &'a Avoid) -> Self {
        let mut load: BTreeMap<NodeId, usize> = BTreeMap::new();
        for node in state.holders.values().flatten() {
            *load.entry(*node).or_default() += 1;
        }
        Plan { state, now, avoid, load, runs: OnceCell::new() }
    }

    fn step_for(&mut self, image: &Digest) -> Option<Step> {
        let holders: Vec<&Node> = self.state.holders_of(image).map(|node| &**node).collect();
        let sources: Vec<NodeId> = holders.iter().filter(|node| is_up(node)).map(|node| node.id).collect();
        if sources.is_empty() {
            return Some(Step::Find { image: image.clone() });
        }

        let sound: Vec<&Node> = holders.iter().copied().filter(|node| self.counts(node)).collect();
        let zones: BTreeSet<&Zone> = sound.iter().map(|node| &node.zone).collect();
        let is_enough = sound.len() >= COPIES;
        if (!is_enough || zones.len() < COPIES)
            && let Some(to) = self.choose(image, &sound, is_enough)
        {
            *self.load.entry(to).or_default() += 1;
            return Some(Step::Copy { image: image.clone(), from: sources, to });
        }

        self.surplus(image, &holders).map(Step::Record)
    }

    /// Forgets the copies that nodes under disk pressure delete, and makes a new one only when the last is
    /// about to leave the cluster.
    fn step_for_expendable(&mut self, image: &Digest) -> Option<Step> {
        let is_low = |node: &Node| node.health.findings.contains_key(&Kind::DiskPressure);
        let holders: Vec<&Node> = self.state.holders_of(image).map(|node| &**node).collect();
        let remove: BTreeSet<NodeId> =
            holders.iter().filter(|node| is_low(node)).map(|node| node.id).collect();
        if !remove.is_empty() {
            return Some(Step::Record(HolderChange { image: image.clone(), add: BTreeSet::new(), remove }));
        }
        if holders.iter().any(|node| self.counts(node)) {
            return self.surplus(image, &holders).map(Step::Record);
        }

        self.step_for(image).filter(|step| match step {
            Step::Copy { to, .. } => self.state.nodes.get(to).is_some_and(|node| !is_low(node)),
            Step::Find { .. } | Step::Record(_) => false,
        })
    }

    /// Whether a copy on this node counts toward `COPIES`.
    fn counts(&self, node: &Node) -> bool {
        let is_lost = node.down_since.is_some_and(|since| self.now.since(since) >= REPLACED_AFTER);
        !node.draining && !node.is_disposable() && !is_lost
    }

    /// The best node for a copy in addition to those on `beside`. With `elsewhere`, it must be in a different
    /// zone from all of them.
    fn choose(&self, image: &Digest, beside: &[&Node], elsewhere: bool) -> Option<NodeId> {
        let shares_zone = |node: &Node| beside.iter().any(|other| other.zone == node.zone);
        let runs = |node: &Node| self.runs().contains(&(image.clone(), node.id));
        let takes = |node: &&Node| {
            is_up(node)
                // A worker only stores images that it runs.
                && (node.raft_id.is_some() || runs(node))
                && !node.draining
                && !node.is_disposable()
                && !node.witness
                && !beside.iter().any(|other| other.id == node.id)
                && !(elsewhere && shares_zone(node))
                && !self.avoid.contains(&(image.clone(), node.id))
        };

        let best = self.state.nodes.values().map(|node| &**node).filter(takes).min_by_key(|node| {
            (
                shares_zone(node),
                // A node that runs the image already has it.
                !runs(node),
                node.cordoned,
                // Workers fetch only from servers.
                node.raft_id.is_none(),
                self.load.get(&node.id).copied().unwrap_or(0),
                node.id,
            )
        });

        best.map(|node| node.id)
    }

    /// Records to drop once enough good copies are up.
    fn surplus(&self, image: &Digest, holders: &[&'a Node]) -> Option<HolderChange> {
        let mut good: Vec<&Node> =
            holders.iter().copied().filter(|node| self.counts(node) && is_up(node)).collect();
        if good.len() < COPIES || holders.len() == COPIES {
            return None;
        }

        let mut kept: Vec<&Node> = Vec::new();
        while kept.len() < COPIES {
            let best = (0..good.len()).min_by_key(|n| {
                let node = good[*n];
                let shares_zone = kept.iter().any(|other| other.zone == node.zone);
                let runs = self.runs().contains(&(image.clone(), node.id));
                (shares_zone, node.witness, !runs, node.raft_id.is_none(), node.id)
            })?;
            kept.push(good.swap_remove(best));
        }

        // Keep a holder that is briefly down: it may be the better choice when it returns.
        let may_go = |node: &&Node| is_up(node) || !self.counts(node);
        let is_kept = |node: &Node| kept.iter().any(|other| other.id == node.id);
        let go = holders.iter().copied().filter(may_go).filter(|node| !is_kept(node));
        let remove: BTreeSet<NodeId> = go.map(|node| node.id).collect();
        let change = HolderChange { image: image.clone(), add: BTreeSet::new(), remove };
        Some(change).filter(|change| !change.remove.is_empty())
    }

    fn runs(&self) -> &BTreeSet<(Digest, NodeId)> {
        self.runs.get_or_init(|| {
            let runs = self.state.instances().filter_map(|instance| {
                let release = self.state.release(&instance.app, instance.release)?;
                let node = instance.node;
                Some(self.state.images_on(release, node).map(move |image| (image.clone(), node)))
            });
            runs.flatten().collect()
        })
    }
}

fn is_up(node: &Node) -> bool {
    node.status == NodeStatus::Up
}

#[cfg(test)]
mod tests;
