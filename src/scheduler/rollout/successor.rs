//! Lists the instances that can start only after others have stopped, and what each waits for.
//! `succession.rs` decides on them.

use super::goal::Why;
use super::process::Process;
use crate::context::Context;
use crate::placement::cordon::Occupant;
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::instance::{Desired, Instance};
use std::collections::{BTreeMap, BTreeSet};

/// A wanted instance of a stop-first process that does not exist yet.
pub(crate) struct Successor<'p, 'a> {
    pub process: &'p Process<'a>,
    pub slot: u32,
    /// The nodes that hold its volumes. Empty if it has none yet.
    pub data: BTreeSet<NodeId>,
    /// Its node, if the process runs everywhere.
    pub node: Option<NodeId>,
    /// The outdated instances that must stop first: those in its slot, and those of any process that mount
    /// one of its volumes.
    pub predecessors: Vec<&'a Instance>,
    /// Instances that mount one of its volumes and have been told to stop.
    pub stopping: Vec<&'a Instance>,
    /// An instance that mounts one of its volumes and stays, because its release is paused or held.
    pub blocker: Option<&'a Instance>,
}

impl<'p, 'a> Successor<'p, 'a> {
    /// The successors among the processes of one goal.
    pub fn all_of(ctx: &Context<'a>, processes: &'p [Process<'a>]) -> Vec<Self> {
        let mut all = Vec::new();
        let mut outdated = None;
        for process in processes.iter().filter(|p| p.spec.is_some() && (p.stops_first || p.recreate)) {
            let mut successors = match process.is_everywhere() {
                true => Self::per_node(ctx, process),
                false => Self::per_slot(ctx, process),
            };

            if process.is_bound() && !successors.is_empty() {
                let outdated = outdated.get_or_insert_with(|| outdated_ids(processes));
                successors.iter_mut().for_each(|successor| successor.add_volume_users(ctx, outdated));
            }
            all.extend(successors);
        }
        all
    }

    /// The only node that it may run on, if there is one.
    pub fn home(&self) -> Option<NodeId> {
        self.node.or(self.data.first().copied())
    }

    /// The node whose cordon does not apply to it.
    pub fn returns_to(&self, ctx: &Context<'_>) -> Option<NodeId> {
        let is_predecessor = |old: &Instance| self.predecessors.iter().any(|it| it.id == old.id);
        let mut old = self.process.old.iter();
        let occupant = if self.predecessors.is_empty() {
            Occupant::None
        } else if old.any(|(instance, why)| matches!(why, Why::Leaving(_)) && is_predecessor(instance)) {
            Occupant::UpToDate
        } else {
            Occupant::Outdated
        };
        self.process.returns_to(ctx, self.slot, occupant)
    }

    /// An instance that still mounts one of its volumes, or runs in its slot.
    pub fn awaited(&self) -> Option<&'a Instance> {
        self.blocker.or_else(|| self.stopping.iter().chain(&self.predecessors).next().copied())
    }

    /// The same vacant slot, with the instances that are stopping in it, whose capacity it may use.
    pub fn with_stopping_of_slot(&self) -> Self {
        let stopping = self.process.stopping.iter().copied().filter(|instance| instance.slot == self.slot);
        Self {
            stopping: stopping.collect(),
            ..Self::new(self.process, self.slot, self.data.clone(), Vec::new())
        }
    }

    fn new(process: &'p Process<'a>, slot: u32, data: BTreeSet<NodeId>, old: Vec<&'a Instance>) -> Self {
        Self { process, slot, data, node: None, predecessors: old, stopping: Vec::new(), blocker: None }
    }

    fn per_slot(ctx: &Context<'a>, process: &'p Process<'a>) -> Vec<Self> {
        let filled: BTreeSet<u32> = process.current.iter().map(|instance| instance.slot).collect();
        let lacking = (process.wanted as usize).saturating_sub(filled.len() - process.displaced());
        if lacking == 0 {
            return Vec::new();
        }

        let mut old: BTreeMap<u32, Vec<&Instance>> = BTreeMap::new();
        for (instance, _) in &process.old {
            old.entry(instance.slot).or_default().push(instance);
        }

        // An old instance whose slot is beyond the count makes way for a vacant slot.
        let mut beyond = old.split_off(&process.last_slot.saturating_add(1)).into_values();
        let open = (process.first_slot..=process.last_slot).filter(|slot| !filled.contains(slot));
        let (occupied, vacant): (Vec<u32>, Vec<u32>) = open.partition(|slot| old.contains_key(slot));
        let successor = |slot: u32| {
            let old = old.remove(&slot).or_else(|| beyond.next()).unwrap_or_default();
            Self::new(process, slot, process.data_of(ctx, slot), old)
        };
        occupied.into_iter().chain(vacant).take(lacking).map(successor).collect()
    }

    fn per_node(ctx: &Context<'a>, process: &'p Process<'a>) -> Vec<Self> {
        let filled: BTreeSet<NodeId> = process.current.iter().map(|instance| instance.node).collect();
        let data_slots = process.data_slots(ctx);
        let mut old: BTreeMap<NodeId, &Instance> = BTreeMap::new();
        for (instance, _) in &process.old {
            if !old.contains_key(&instance.node) || data_slots.get(&instance.node) == Some(&instance.slot) {
                old.insert(instance.node, instance);
            }
        }

        let successor = |node: NodeId| {
            let (old, data_slot) = (old.get(&node).copied(), data_slots.get(&node).copied());
            let slot = data_slot.or(old.map(|old| old.slot))?;
            let data = data_slot.map(|slot| process.data_of(ctx, slot)).unwrap_or_default();
            Some(Self { node: Some(node), ..Self::new(process, slot, data, old.into_iter().collect()) })
        };
        let open = process.matching_nodes(ctx).map(|node| node.id).filter(|node| !filled.contains(node));
        open.filter_map(successor).collect()
    }

    fn add_volume_users(&mut self, ctx: &Context<'a>, outdated: &BTreeSet<InstanceId>) {
        if self.data.is_empty() {
            return;
        }

        for user in self.process.volume_users(ctx, self.slot) {
            if user.desired == Desired::Stop {
                self.stopping.push(user);
            } else if !outdated.contains(&user.id) {
                self.blocker = Some(user);
            } else if self.predecessors.iter().all(|known| known.id != user.id) {
                self.predecessors.push(user);
            }
        }
    }
}

fn outdated_ids(processes: &[Process<'_>]) -> BTreeSet<InstanceId> {
    let old = processes.iter().flat_map(|process| &process.old).map(|(instance, _)| instance.id);
    let lost = processes.iter().flat_map(|process| &process.lost).map(|(instance, _)| instance.id);
    old.chain(lost).collect()
}
