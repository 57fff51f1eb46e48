//! Tracks a process's spread over zones (or the `group_by` attribute) and nodes, and orders stops
//! to keep it even.

use nodectl_model::app::placement::Attribute;
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::NodeId;
use nodectl_model::instance::Instance;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Instance counts for one node or group: all that stay for now, and the current ones among them. The second
/// count breaks ties, so that a rollout ends as balanced as it began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Count {
    pub total: u32,
    pub current: u32,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Spread<'a> {
    /// The attribute to balance over. `None` means zones.
    by: Option<&'a Attribute>,
    pub groups: BTreeMap<&'a str, Count>,
    pub nodes: BTreeMap<NodeId, Count>,
}

impl<'a> Spread<'a> {
    pub fn over(by: Option<&'a Attribute>) -> Self {
        Self { by, ..Self::default() }
    }

    /// The node's group. Nodes without the attribute share one group.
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

/// The total and a tie-breaker. The highest is the fullest.
type LoadRank = (u32, i64);

/// The kind of instances being stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Among {
    /// Old instances. Ties go to the location with the fewest current instances, since the next one belongs
    /// there.
    Old,
    /// Current instances. Ties go to the location with the most of them.
    Current,
}

/// An instance that may be stopped.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub instance: &'a Instance,
    pub node: &'a Node,
    /// Lower tiers stop first, regardless of balance.
    pub tier: u8,
    /// Within a node, the higher rank stops first.
    pub rank: u64,
    /// Whether the spread counts it.
    pub counted: bool,
    pub current: bool,
}

/// Yields candidates in stop order: by tier, then fullest zone, fullest node and highest rank. Each step
/// takes logarithmic time.
pub(crate) struct Removal<'a> {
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

    /// Returns the next candidate without removing it.
    pub fn peek(&self) -> Option<Candidate<'a>> {
        let tier = self.tiers.values().next()?;
        let (_, zone) = tier.groups.last()?;
        let (_, node) = tier.nodes.get(zone)?.last()?;
        tier.waiting.get(node)?.last().copied()
    }

    /// Removes the next candidate, and subtracts it from the spread.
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

    /// Adds a current instance on `node` to the spread.
    pub fn add(&mut self, node: &'a Node, spread: &mut Spread<'a>) {
        self.recount(node, spread, |spread| spread.add(node, true));
    }

    /// Drops all candidates of the lowest tier, and returns their number.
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
