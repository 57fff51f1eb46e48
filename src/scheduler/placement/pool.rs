//! Tracks each node's free capacity during a plan. `placer.rs` chooses among the nodes.

use super::filter::{self, Offer};
use super::refusal::{self, Refusal};
use super::requirements::{Placed, PlacementRequirements};
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{AppKey, NodeId, NodeName, ProcessName, Zone};
use nodectl_model::operation::Place;
use nodectl_model::resources::Resources;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Free capacity, in millionths of the scarcest resource. An integer, so that ordering is exact.
pub(crate) type Score = Reverse<u32>;

pub(crate) struct Pool<'a> {
    /// Sorted by id.
    pub nodes: Vec<Entry<'a>>,
    /// Sorted by name.
    pub zones: Vec<ZoneEntry<'a>>,
    /// The instances that this plan has placed so far.
    pub placed: Vec<Placed<'a>>,
    /// Capacity that is set aside for a slot on the node of its volumes, and not counted as free.
    pub reserved: BTreeMap<(&'a AppKey, &'a ProcessName, u32), Resources>,
    /// The memory of running job tasks, by node index. It counts as free, but is used last.
    pub tasks: BTreeMap<usize, u64>,
    /// The indexes of nodes that accept nothing more.
    pub closed: BTreeSet<usize>,
    /// The capacity that is set aside for each app's suspended instances, with the index of its node.
    kept: BTreeMap<AppKey, Vec<(usize, Resources)>>,
}

pub(crate) struct Entry<'a> {
    pub node: &'a Node,
    pub free: Resources,
    pub zone: usize,
}

pub(crate) struct ZoneEntry<'a> {
    pub name: &'a Zone,
    pub free: Resources,
    pub capacity: Resources,
    /// The nodes that accept instances, most free capacity first.
    pub by_score: BTreeSet<(Score, usize)>,
}

pub(crate) fn score(free: Resources, capacity: Resources) -> Score {
    let part = |free: u64, capacity: u64| {
        if capacity == 0 { 0 } else { (u128::from(free) * 1_000_000 / u128::from(capacity)) as u32 }
    };
    Reverse(part(free.cpu_milli, capacity.cpu_milli).min(part(free.memory_bytes, capacity.memory_bytes)))
}

impl<'a> Entry<'a> {
    pub fn score(&self) -> Score {
        score(self.free, self.node.capacity)
    }

    pub fn offer(&self) -> Offer<'a> {
        Offer { node: self.node, free: self.free }
    }
}

impl<'a> Pool<'a> {
    pub fn of(state: &'a ClusterState) -> Self {
        let names: BTreeSet<&Zone> = state.nodes.values().map(|node| &node.zone).collect();
        let index: BTreeMap<&Zone, usize> = names.iter().enumerate().map(|(i, zone)| (*zone, i)).collect();

        let mut zones: Vec<ZoneEntry<'a>> = names
            .into_iter()
            .map(|name| ZoneEntry {
                name,
                free: Resources::default(),
                capacity: Resources::default(),
                by_score: BTreeSet::new(),
            })
            .collect();

        let mut nodes = Vec::with_capacity(state.nodes.len());
        for node in state.nodes.values() {
            let free = node.capacity.saturating_sub(state.used_on(node.id));
            let zone = index[&node.zone];
            if node.accepts_instances() {
                zones[zone].free = zones[zone].free.saturating_add(free);
                zones[zone].capacity = zones[zone].capacity.saturating_add(node.capacity);
                zones[zone].by_score.insert((score(free, node.capacity), nodes.len()));
            }
            nodes.push(Entry { node, free, zone });
        }

        Self {
            nodes,
            zones,
            placed: Vec::new(),
            reserved: BTreeMap::new(),
            tasks: BTreeMap::new(),
            closed: BTreeSet::new(),
            kept: BTreeMap::new(),
        }
    }

    fn offers(&self) -> impl Iterator<Item = Offer<'a>> + Clone {
        self.nodes.iter().map(Entry::offer)
    }

    /// Whether any node can take the instance now.
    pub fn fits(&self, requirements: &PlacementRequirements<'_>) -> bool {
        self.offers().any(|offer| filter::check(requirements, &offer).is_ok())
    }

    /// Whether a node that is not avoided can take the instance now.
    pub fn fits_unavoided(&self, requirements: &PlacementRequirements<'_>) -> bool {
        (0..self.nodes.len()).any(|at| self.welcomes(requirements, at))
    }

    /// Marks `nodes` as avoided, last first, as long as another node can take the instance.
    pub fn avoid_if_possible(&self, requirements: &mut PlacementRequirements<'_>, nodes: &[NodeId]) {
        for node in nodes.iter().rev() {
            let is_other = |at: usize| self.nodes[at].node.id != *node && self.welcomes(requirements, at);
            if (0..self.nodes.len()).any(is_other) {
                requirements.avoided.entry(*node).or_insert(false);
            }
        }
    }

    /// Whether the node can take the instance without displacing a job's task, and is not avoided.
    pub fn welcomes(&self, requirements: &PlacementRequirements<'_>, at: usize) -> bool {
        let entry = &self.nodes[at];
        let spares =
            |bytes: &u64| entry.free.memory_bytes.saturating_sub(*bytes) >= requirements.need.memory_bytes;
        !requirements.avoided.contains_key(&entry.node.id)
            && self.accepts(requirements, at)
            && self.tasks.get(&at).is_none_or(spares)
    }

    /// The nodes that can take the instance now. Avoided nodes are listed only if there are no others.
    pub fn open(&self, requirements: &PlacementRequirements<'_>) -> Vec<NodeName> {
        let has_choice = self.fits_unavoided(requirements);
        let open = self.offers().filter(|offer| filter::check(requirements, offer).is_ok());
        let open = open.filter(|offer| !(has_choice && requirements.avoided.contains_key(&offer.node.id)));
        open.map(|offer| offer.node.name.clone()).collect()
    }

    /// Explains why no node can take the instance. Call only when none can.
    pub fn refusal(&self, requirements: &PlacementRequirements<'_>) -> Refusal {
        refusal::refusal(requirements, self.offers())
    }

    /// Like [`Self::refusal`], restricted to `zones`. An empty set means all zones.
    pub fn refusal_in(&self, requirements: &PlacementRequirements<'_>, zones: &BTreeSet<&Zone>) -> Refusal {
        let is_selected = |offer: &Offer<'_>| zones.is_empty() || zones.contains(&offer.node.zone);
        refusal::refusal(requirements, self.offers().filter(is_selected))
    }

    pub fn accepts(&self, requirements: &PlacementRequirements<'_>, at: usize) -> bool {
        !self.closed.contains(&at) && filter::check(requirements, &self.nodes[at].offer()).is_ok()
    }

    /// Zones that have matching nodes, none of which can take the instance now.
    pub fn zones_without_place(&self, requirements: &PlacementRequirements<'_>) -> BTreeSet<&'a Zone> {
        let is_selected = |entry: &&Entry<'a>| requirements.matches(entry.node);
        let mut zones: BTreeSet<&Zone> =
            self.nodes.iter().filter(is_selected).map(|e| &e.node.zone).collect();
        for entry in self.nodes.iter().filter(is_selected) {
            if filter::check(requirements, &entry.offer()).is_ok() {
                zones.remove(&entry.node.zone);
            }
        }
        zones
    }

    /// Reserves `need` on the node.
    pub fn take(&mut self, at: usize, need: Resources) {
        let entry = &mut self.nodes[at];
        let zone = &mut self.zones[entry.zone];
        let key = (entry.score(), at);
        entry.free = entry.free.saturating_sub(need);
        if zone.by_score.remove(&key) {
            zone.free = zone.free.saturating_sub(need);
            zone.by_score.insert((entry.score(), at));
        }
    }

    /// Like [`Self::take`], by the node's id.
    pub fn take_on(&mut self, node: NodeId, need: Resources) {
        if let Some(at) = self.at(node) {
            self.take(at, need);
        }
    }

    /// Sets aside the capacity of a suspended instance, as far as its node has it.
    pub fn keep_place(&mut self, app: AppKey, place: &Place) {
        let Some(at) = self.at(place.node) else { return };
        let free = self.nodes[at].free;
        let amount = free.saturating_sub(free.saturating_sub(place.need()));
        self.take(at, amount);
        self.kept.entry(app).or_default().push((at, amount));
    }

    /// Frees the capacity that was set aside for the app, which is about to be placed.
    pub fn release_places(&mut self, app: &AppKey) {
        for (at, amount) in self.kept.remove(app).into_iter().flatten() {
            self.release(at, amount);
        }
    }

    /// Undoes the last placement on the node.
    pub fn give_back(&mut self, at: usize, need: Resources) {
        self.release(at, need);
        self.placed.pop();
    }

    /// Undoes a `take`.
    pub fn release(&mut self, at: usize, need: Resources) {
        let entry = &mut self.nodes[at];
        let zone = &mut self.zones[entry.zone];
        let key = (entry.score(), at);
        entry.free = entry.free.saturating_add(need);
        if zone.by_score.remove(&key) {
            zone.free = zone.free.saturating_add(need);
            zone.by_score.insert((entry.score(), at));
        }
    }

    pub fn at(&self, id: NodeId) -> Option<usize> {
        self.nodes.binary_search_by_key(&id, |entry| entry.node.id).ok()
    }
}
