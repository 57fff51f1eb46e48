//! Places a process's instances one at a time. It balances zones (or the `group_by` attribute)
//! first, then ranks nodes by preference, fewest instances of the process, and most free capacity.
//!
//! A placement takes logarithmic time in the number of nodes. If only balance and capacity matter, a process
//! walks each zone's capacity-ordered nodes at most once, and only as far as needed. With preferences, every
//! node is ranked once.

use super::pool::{Pool, Score, score};
use super::refusal::Refusal;
use super::requirements::{Placed, PlacementRequirements};
use super::spread::{Count, Spread};
use nodectl_model::app::placement::{Attribute, Packing};
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{AppKey, NodeId, ProcessName, Zone};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The bonus for a node that has the image, in millionths of its capacity. Small, because a fetch takes only
/// seconds and a fuller node may cost the app more.
const IMAGE_WORTH: i64 = 100_000;

/// Lowest is best: negated preference points, the process's instance count, capacity penalty, node index.
type Rank = (i64, Count, i64, usize);

pub(crate) struct Placer<'p, 'a> {
    pool: &'p mut Pool<'a>,
    pub requirements: PlacementRequirements<'a>,
    app: &'a AppKey,
    process: &'a ProcessName,
    groups: Vec<Group>,
    /// Maps each `group_by` value to its group. Empty when grouping by zone.
    index: BTreeMap<&'a str, usize>,
    /// Groups that may still have capacity, those with the fewest instances of the process first.
    open: BTreeSet<(Count, i64, bool, Score, usize)>,
    counts: BTreeMap<usize, Count>,
    /// Nodes that hold the image.
    held: BTreeSet<usize>,
    /// All nodes are ranked, because more than balance and capacity matters.
    ranks_all: bool,
}

/// The placement progress in one zone or group.
#[derive(Default)]
struct Group {
    count: Count,
    /// The last entry visited while searching the zone for a node without an instance of the process.
    seen: Option<(Score, usize)>,
    /// The node that the search found, if not yet used.
    next: Option<usize>,
    /// The zone's nodes that hold the image and have no instance of the process.
    held: BTreeSet<(Score, usize)>,
    /// Nodes that already have an instance, fewest first. With `ranks_all`, all eligible nodes.
    ranked: BTreeSet<Rank>,
}

impl<'p, 'a> Placer<'p, 'a> {
    /// `held`: nodes that have the release's image.
    pub fn new(
        pool: &'p mut Pool<'a>,
        requirements: PlacementRequirements<'a>,
        spread: &Spread<'a>,
        (app, process): (&'a AppKey, &'a ProcessName),
        held: &BTreeSet<NodeId>,
    ) -> Self {
        let ranks_all = requirements.has_scores();
        let held = held.iter().filter_map(|id| pool.at(*id)).collect();
        let mut placer = Self {
            pool,
            requirements,
            app,
            process,
            groups: Vec::new(),
            index: BTreeMap::new(),
            open: BTreeSet::new(),
            counts: BTreeMap::new(),
            held,
            ranks_all,
        };

        for (id, count) in &spread.nodes {
            let at = placer.pool.at(*id).filter(|_| count.total > 0);
            placer.counts.extend(at.map(|at| (at, *count)));
        }

        if placer.requirements.placement.group_by.is_some() {
            placer.group(spread);
        } else {
            placer.zones(spread);
        }

        for group in 0..placer.groups.len() {
            placer.reopen(group);
        }
        placer
    }

    fn zones(&mut self, spread: &Spread<'a>) {
        self.groups = self.pool.zones.iter().map(|_| Group::default()).collect();
        for (at, zone) in self.pool.zones.iter().enumerate() {
            self.groups[at].count = spread.groups.get(zone.name.as_str()).copied().unwrap_or_default();
        }

        if self.ranks_all {
            let all = (0..self.pool.nodes.len()).map(|at| (self.pool.nodes[at].zone, at)).collect();
            self.rank(all);
            return;
        }

        let counted = self.counts.keys().map(|at| (self.pool.nodes[*at].zone, *at)).collect();
        self.rank(counted);
        for at in self.held.iter().filter(|at| !self.counts.contains_key(at)) {
            let entry = &self.pool.nodes[*at];
            if entry.node.accepts_instances() {
                self.groups[entry.zone].held.insert((entry.score(), *at));
            }
        }
    }

    /// One group for each value of the attribute.
    fn group(&mut self, spread: &Spread<'a>) {
        let mut all = Vec::with_capacity(self.pool.nodes.len());
        for at in 0..self.pool.nodes.len() {
            let value = spread.group_of(self.pool.nodes[at].node);
            let next = self.groups.len();
            let group = *self.index.entry(value).or_insert(next);
            if group == next {
                let count = spread.groups.get(value).copied().unwrap_or_default();
                self.groups.push(Group { count, ..Group::default() });
            }
            all.push((group, at));
        }
        self.rank(all);
    }

    /// Ranks the nodes within their groups, skipping those that accept no instances.
    fn rank(&mut self, nodes: Vec<(usize, usize)>) {
        // Building a set from a list is much faster than inserting one by one.
        let mut ranks: Vec<Vec<Rank>> = self.groups.iter().map(|_| Vec::new()).collect();
        for (group, at) in nodes {
            let takes = self.pool.nodes[at].node.accepts_instances()
                && (!self.ranks_all || self.pool.welcomes(&self.requirements, at));
            if takes {
                ranks[group].push(self.rank_of(at));
            }
        }

        for (group, ranks) in ranks.into_iter().enumerate() {
            self.groups[group].ranked = ranks.into_iter().collect();
        }
    }

    fn rank_of(&self, at: usize) -> Rank {
        let entry = &self.pool.nodes[at];
        let points = if self.ranks_all { self.requirements.points(entry.node) } else { 0 };

        let Reverse(free_score) = entry.score();
        let free_score = i64::from(free_score);
        let worth = if self.held.contains(&at) { IMAGE_WORTH } else { 0 };
        match self.requirements.placement.packing {
            Packing::Binpack => (-points, Count::default(), free_score - worth, at),
            Packing::Spread => {
                (-points, self.counts.get(&at).copied().unwrap_or_default(), -free_score - worth, at)
            }
        }
    }

    /// Places the next instance and returns its node, or `None` if no node can take it.
    pub fn place(&mut self) -> Option<&'a Node> {
        let (group, at) = self.choose()?;
        Some(self.take(group, at))
    }

    /// All nodes that can take the next instance: the one that [`Self::place`] would choose, then its choice
    /// without that node, and so on.
    pub fn into_ranking(mut self) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        while let Some((group, at)) = self.choose() {
            nodes.push(self.pool.nodes[at].node.id);
            self.pool.closed.insert(at);
            self.reopen(group);
        }
        nodes
    }

    /// The group and the index of the best node. The caller reopens the group.
    fn choose(&mut self) -> Option<(usize, usize)> {
        if let Some(id) = self.beside_companions() {
            return self.choose_node(id);
        }
        while let Some((.., group)) = self.open.pop_first() {
            if let Some(at) = self.best_of(group) {
                return Some((group, at));
            }
        }
        self.choose_node(self.last_resort()?)
    }

    /// A node of the app's project or databases, unless that would worsen the spread or override a preference.
    fn beside_companions(&self) -> Option<NodeId> {
        let (fewest, ..) = self.open.first().filter(|_| !self.ranks_all)?;
        let companions = &self.requirements.companions;
        let is_suitable = |at: usize| {
            let own = self.counts.get(&at).copied().unwrap_or_default();
            let keeps_spread = match companions.is_single {
                true => own.current == 0,
                false => own.total == 0 && self.groups[self.pool.nodes[at].zone].count <= *fewest,
            };
            keeps_spread
                && self.pool.nodes[at].node.accepts_instances()
                && self.pool.welcomes(&self.requirements, at)
        };
        companions.nodes.iter().copied().find(|id| self.pool.at(*id).is_some_and(is_suitable))
    }

    /// The best of the other nodes: those whose room job tasks use, then the avoided ones, and last those where
    /// the process itself has failed.
    fn last_resort(&self) -> Option<NodeId> {
        let avoided = &self.requirements.avoided;
        let nodes = avoided.keys().filter_map(|id| self.pool.at(*id)).chain(self.pool.tasks.keys().copied());
        let ranked = nodes.filter(|at| self.pool.accepts(&self.requirements, *at)).map(|at| {
            let id = self.pool.nodes[at].node.id;
            (avoided.get(&id).copied(), self.rank_of(at), id)
        });
        ranked.min().map(|(.., id)| id)
    }

    /// Places a slot on the node of its volumes, using the capacity that is reserved for it there.
    pub fn place_pinned(&mut self, id: NodeId, slot: u32) -> Option<&'a Node> {
        let at = self.pool.at(id)?;
        let reserved = self.pool.reserved.get(&(self.app, self.process, slot)).copied().unwrap_or_default();

        self.pool.release(at, reserved);
        let node = self.place_on(id);
        if node.is_none() {
            self.pool.take(at, reserved);
        }
        node
    }

    /// Places a resumed instance on its former node, regardless of a cordon.
    pub fn place_resumed(&mut self, id: NodeId) -> Option<&'a Node> {
        self.requirements.returns_to = Some(id);
        let node = self.place_on(id);
        self.requirements.returns_to = None;
        node
    }

    /// Places an instance on a specific node.
    pub fn place_on(&mut self, id: NodeId) -> Option<&'a Node> {
        let (group, at) = self.choose_node(id)?;
        Some(self.take(group, at))
    }

    fn choose_node(&mut self, id: NodeId) -> Option<(usize, usize)> {
        let at = self.pool.at(id)?;
        if !self.pool.accepts(&self.requirements, at) {
            return None;
        }
        let entry = &self.pool.nodes[at];
        let grouped = |group: &Attribute| self.index.get(group.of(entry.node).unwrap_or_default()).copied();
        let group = self.requirements.placement.group_by.as_ref().map_or(Some(entry.zone), grouped)?;
        self.open.retain(|(.., open)| *open != group);
        Some((group, at))
    }

    fn take(&mut self, group: usize, at: usize) -> &'a Node {
        self.pool.take(at, self.requirements.need);
        let node = self.pool.nodes[at].node;
        self.requirements.count(node);
        self.pool.placed.push(Placed { app: self.app, process: self.process, node });

        let count = self.counts.entry(at).or_default();
        count.total += 1;
        count.current += 1;

        let walk = &mut self.groups[group];
        walk.count.total += 1;
        walk.count.current += 1;

        let rank = self.rank_of(at);
        self.groups[group].ranked.insert(rank);
        self.reopen(group);
        node
    }

    fn reopen(&mut self, group: usize) {
        let zone = self.pool.zones.get(group).filter(|_| self.requirements.placement.group_by.is_none());
        let walk = &self.groups[group];
        if walk.ranked.is_empty() && zone.is_none_or(|zone| zone.by_score.is_empty()) {
            return;
        }
        // Among equally empty zones, choose the one with the most preferred node.
        let points = if self.ranks_all { walk.ranked.first().map_or(0, |rank| rank.0) } else { 0 };
        let free_score = zone.map_or(Reverse(0), |zone| score(zone.free, zone.capacity));
        let is_away = zone.map(|zone| zone.name) != self.requirements.home_zone;
        self.open.insert((walk.count, points, is_away, free_score, group));
    }

    /// Explains why no node in `zones` can take the instance. An empty set means the whole cluster.
    pub fn refusal(&self, zones: &BTreeSet<&Zone>) -> Refusal {
        self.pool.refusal_in(&self.requirements, zones)
    }

    /// Undoes the last placement on `node`. No further instances can be placed afterwards.
    pub fn give_back(&mut self, node: &Node) {
        if let Some(at) = self.pool.at(node.id) {
            self.pool.give_back(at, self.requirements.need);
        }
        self.open.clear();
        self.requirements.avoided.clear();
    }

    fn best_of(&mut self, group: usize) -> Option<usize> {
        if self.ranks_all { self.ranked(group) } else { self.fresh(group).or_else(|| self.ranked(group)) }
    }

    /// A node in the zone with no instance of the process: the one with the most free capacity, or one with
    /// almost as much that holds the image.
    fn fresh(&mut self, zone: usize) -> Option<usize> {
        let roomy = self.most_free_node(zone);
        while let Some((Reverse(free_score), at)) = self.groups[zone].held.first().copied() {
            if self.counts.contains_key(&at) || !self.pool.welcomes(&self.requirements, at) {
                self.groups[zone].held.pop_first();
                continue;
            }

            let better = roomy.is_none_or(|other| {
                let Reverse(most) = self.pool.nodes[other].score();
                i64::from(free_score) + IMAGE_WORTH >= i64::from(most)
            });
            if better {
                self.groups[zone].held.pop_first();
                return Some(at);
            }
            break;
        }

        if roomy.is_some() {
            self.groups[zone].next = None;
        }
        roomy
    }

    fn most_free_node(&mut self, zone: usize) -> Option<usize> {
        use std::ops::Bound::{Excluded, Unbounded};

        let next = self.groups[zone].next;
        if let Some(at) =
            next.filter(|at| !self.counts.contains_key(at) && self.pool.welcomes(&self.requirements, *at))
        {
            return Some(at);
        }

        let start = self.groups[zone].seen.map_or(Unbounded, Excluded);
        for place in self.pool.zones[zone].by_score.range((start, Unbounded)) {
            self.groups[zone].seen = Some(*place);
            let (_, at) = *place;
            if !self.counts.contains_key(&at) && self.pool.welcomes(&self.requirements, at) {
                self.groups[zone].next = Some(at);
                return Some(at);
            }
        }

        self.groups[zone].next = None;
        None
    }

    /// Pops the best eligible ranked node.
    fn ranked(&mut self, group: usize) -> Option<usize> {
        while let Some((.., at)) = self.groups[group].ranked.pop_first() {
            if self.pool.welcomes(&self.requirements, at) {
                return Some(at);
            }
        }
        None
    }
}
