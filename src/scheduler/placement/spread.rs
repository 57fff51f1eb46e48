//! Tracks a process's spread over zones (or the `group_by` attribute) and nodes, and orders stops
//! to keep it even.

use crate::model::app::placement::Attribute;
use crate::model::cluster::node::Node;
use crate::model::ids::NodeId;
use crate::model::instance::Instance;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Instances in one place: all that are to stay for now, and those among them that are as
/// wanted. The second count breaks ties, so that a rollout ends as even as it began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::scheduler) struct Count {
    pub total: u32,
    pub current: u32,
}

#[derive(Clone, Debug, Default)]
pub(in crate::scheduler) struct Spread<'a> {
    /// What is kept even; `None`: zones.
    by: Option<&'a Attribute>,
    pub groups: BTreeMap<&'a str, Count>,
    pub nodes: BTreeMap<NodeId, Count>,
}

impl<'a> Spread<'a> {
    pub fn over(by: Option<&'a Attribute>) -> Self {
        Self { by, ..Self::default() }
    }

    /// A node without the attribute is in a group of its like.
    pub fn group_of(&self, node: &'a Node) -> &'a str {
        self.by.map_or(node.zone.as_str(), |attribute| attribute.of(node).unwrap_or_default())
    }

    pub fn add(&mut self, node: &'a Node, current: bool) {
        let group = self.group_of(node);
        let zone = self.groups.entry(group).or_default();
        let on = self.nodes.entry(node.id).or_default();
        for count in [zone, on] {
            count.total += 1;
            count.current += u32::from(current);
        }
    }

    pub fn remove(&mut self, node: &'a Node, current: bool) {
        let group = self.group_of(node);
        let zone = self.groups.entry(group).or_default();
        let on = self.nodes.entry(node.id).or_default();
        for count in [zone, on] {
            count.total = count.total.saturating_sub(1);
            count.current = count.current.saturating_sub(u32::from(current));
        }
    }

    fn fullness(&self, node: &'a Node, among: Among) -> (LoadRank, LoadRank) {
        let of = |count: Option<&Count>| {
            let Count { total, current } = count.copied().unwrap_or_default();
            let tie = i64::from(current);
            (total, if among == Among::Current { tie } else { -tie })
        };
        (of(self.groups.get(self.group_of(node))), of(self.nodes.get(&node.id)))
    }
}

/// The highest is the fullest: the total, then what breaks a tie.
type LoadRank = (u32, i64);

/// Which ones are to be stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::scheduler) enum Among {
    /// Old ones: among equally full places from the one with the fewest current ones, since
    /// that is where the next is wanted.
    Old,
    /// Current ones: from the one with the most of them.
    Current,
}

/// One that may be stopped.
#[derive(Clone, Copy)]
pub(in crate::scheduler) struct Candidate<'a> {
    pub instance: &'a Instance,
    pub node: &'a Node,
    /// Lower tiers go first, whatever the balance.
    pub tier: u8,
    /// Among those of one node, the higher goes first.
    pub rank: u64,
    /// Whether the spread counts it.
    pub counted: bool,
    pub current: bool,
}

/// Gives candidates in the order in which to stop them: by tier, then from the fullest zone,
/// from its fullest node, the highest rank. Each step costs the logarithm.
pub(in crate::scheduler) struct Removal<'a> {
    among: Among,
    tiers: BTreeMap<u8, Tier<'a>>,
}

#[derive(Default)]
struct Tier<'a> {
    waiting: BTreeMap<NodeId, Vec<Candidate<'a>>>,
    groups: BTreeSet<(LoadRank, &'a str)>,
    nodes: BTreeMap<&'a str, BTreeSet<(LoadRank, NodeId)>>,
}

impl<'a> Removal<'a> {
    pub fn new(among: Among, candidates: impl Iterator<Item = Candidate<'a>>, spread: &Spread<'a>) -> Self {
        let mut tiers: BTreeMap<u8, Tier<'a>> = BTreeMap::new();
        for candidate in candidates {
            let tier = tiers.entry(candidate.tier).or_default();
            let node = candidate.node;
            tier.waiting.entry(node.id).or_default().push(candidate);
            let (zone, on) = spread.fullness(node, among);
            tier.groups.insert((zone, spread.group_of(node)));
            tier.nodes.entry(spread.group_of(node)).or_default().insert((on, node.id));
        }
        for tier in tiers.values_mut() {
            for list in tier.waiting.values_mut() {
                list.sort_by_key(|c| (c.rank, Reverse(c.instance.id)));
            }
        }
        Self { among, tiers }
    }

    /// The next to go, without taking it.
    pub fn peek(&self) -> Option<Candidate<'a>> {
        let tier = self.tiers.values().next()?;
        let (_, zone) = tier.groups.last()?;
        let (_, node) = tier.nodes.get(zone)?.last()?;
        tier.waiting.get(node)?.last().copied()
    }

    /// Takes the next to go; the spread then counts without it.
    pub fn pop(&mut self, spread: &mut Spread<'a>) -> Option<Candidate<'a>> {
        let next = self.peek()?;
        let mut entry = self.tiers.first_entry()?;
        let tier = entry.get_mut();
        let list = tier.waiting.get_mut(&next.node.id)?;
        list.pop();
        if list.is_empty() {
            tier.forget_node(next.node, spread.group_of(next.node), spread.fullness(next.node, self.among));
        }
        if tier.waiting.is_empty() {
            entry.remove();
        }
        if next.counted {
            self.recount(next.node, spread, |spread| spread.remove(next.node, next.current));
        }
        Some(next)
    }

    /// Counts one more on `node`.
    pub fn add(&mut self, node: &'a Node, spread: &mut Spread<'a>) {
        self.recount(node, spread, |spread| spread.add(node, true));
    }

    /// Drops all candidates of the lowest tier: how many.
    pub fn skip_tier(&mut self) -> usize {
        let dropped = self.tiers.pop_first();
        dropped.map_or(0, |(_, tier)| tier.waiting.values().map(Vec::len).sum())
    }

    fn recount(&mut self, node: &'a Node, spread: &mut Spread<'a>, change: impl FnOnce(&mut Spread<'a>)) {
        let before = spread.fullness(node, self.among);
        change(spread);
        let after = spread.fullness(node, self.among);
        let group = spread.group_of(node);
        for tier in self.tiers.values_mut() {
            if tier.groups.remove(&(before.0, group)) {
                tier.groups.insert((after.0, group));
            }
            if let Some(nodes) = tier.nodes.get_mut(group)
                && nodes.remove(&(before.1, node.id))
            {
                nodes.insert((after.1, node.id));
            }
        }
    }
}

impl<'a> Tier<'a> {
    fn forget_node(&mut self, node: &'a Node, group: &'a str, (zone, on): (LoadRank, LoadRank)) {
        self.waiting.remove(&node.id);
        if let Some(nodes) = self.nodes.get_mut(group) {
            nodes.remove(&(on, node.id));
            if nodes.is_empty() {
                self.nodes.remove(group);
                self.groups.remove(&(zone, group));
            }
        }
    }
}
