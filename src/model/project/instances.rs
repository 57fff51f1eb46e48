//! Derives the slots of an app that have a name, and the instance behind each.

use crate::app::App;
use crate::ids::ProcessName;
use crate::instance::{Desired, Instance, Phase};
use crate::internal::fnv;
use crate::routes::instances::{NamedSlot, NamedSlots, SLOTS_MAX};
use crate::routes::project::SERVICE_INDEX;
use crate::state::ClusterState;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// Slots in the order in which they get an index: the lowest numbers of every process first.
type Slots = BTreeMap<(u32, ProcessName), NamedSlot>;

/// The slots that have an instance, and those that still wait for one. Members of a cluster must know each
/// other's names before all of them are placed.
pub fn named_slots(state: &ClusterState, app: &App) -> NamedSlots {
    let mut slots = occupied(state, app);
    add_vacant(&mut slots, state, app);
    let is_member = state.current_releases(app).any(|release| release.spec.network.project.is_some());
    Arc::new(assign_indexes(slots, is_member.then_some(SERVICE_INDEX)))
}

fn occupied(state: &ClusterState, app: &App) -> Slots {
    let existing = state.instances_of(&app.key).filter(|instance| instance.observed.phase != Phase::Stopped);
    let mut instances: Vec<_> = existing.collect();
    instances.sort_by_key(|instance| Reverse(precedence(instance)));

    let mut slots = Slots::new();
    for instance in instances {
        let named = slots.entry((instance.slot, instance.process.clone())).or_insert_with(|| NamedSlot {
            process: instance.process.clone(),
            slot: instance.slot,
            is_wanted: false,
            instance: Some((instance.id, instance.node)),
            address: container_address(instance),
        });
        named.is_wanted |= instance.desired == Desired::Run;
    }

    slots
}

fn container_address(instance: &Instance) -> Option<Ipv4Addr> {
    let observed = &instance.observed;
    let ip = observed.address.map(|address| address.ip()).or(observed.portless_ip)?;
    let IpAddr::V4(address) = ip else { return None };
    has_container(instance).then_some(address)
}

fn has_container(instance: &Instance) -> bool {
    matches!(instance.observed.phase, Phase::Starting | Phase::Running | Phase::Stopping)
}

/// Ranks the instances that share a slot. A replacement takes the name when it starts, not when it is ready,
/// because it may need its peers to become ready.
fn precedence(instance: &Instance) -> impl Ord + use<> {
    (has_container(instance), instance.desired == Desired::Run, instance.id)
}

/// Fills each process up to its count with the lowest free slots, as the scheduler will.
fn add_vacant(slots: &mut Slots, state: &ClusterState, app: &App) {
    let target = app.target.filter(|_| !app.stopped).and_then(|number| state.release(&app.key, number));
    let processes = target.into_iter().flat_map(|release| &release.spec.processes);
    for (process, spec) in processes.filter(|(_, spec)| !spec.placement.extent.follows_nodes()) {
        let count = app.count(process, spec).min(SLOTS_MAX.into());
        let mut wanted = slots.values().filter(|named| named.is_wanted && named.process == *process).count();

        let skipped = state.skipped_slots(&app.key);
        for slot in skipped + 1..=skipped + count {
            if wanted >= count as usize {
                break;
            }
            let vacant = || NamedSlot {
                process: process.clone(),
                slot,
                is_wanted: false,
                instance: None,
                address: None,
            };
            let named = slots.entry((slot, process.clone())).or_insert_with(vacant);
            wanted += usize::from(!named.is_wanted);
            named.is_wanted = true;
        }
    }
}

/// A slot's index is the hash of its process plus its number, so it needs no stored state and survives scaling.
/// Where two processes overlap, the higher slot takes the next index that no slot claims. No slot gets
/// `reserved`.
fn assign_indexes(slots: Slots, reserved: Option<u16>) -> BTreeMap<u16, NamedSlot> {
    let mut indexed = BTreeMap::new();
    let mut displaced = Vec::new();
    for named in slots.into_values().take(SLOTS_MAX.into()) {
        let sum = fnv(named.process.as_str().bytes()).wrapping_add(named.slot.into());
        match indexed.entry((sum % u64::from(SLOTS_MAX)) as u16) {
            Entry::Vacant(free) if Some(*free.key()) != reserved => _ = free.insert(named),
            taken => displaced.push((*taken.key(), named)),
        }
    }

    for (first, named) in displaced {
        let mut indexes = (first..SLOTS_MAX).chain(0..first);
        if let Some(index) = indexes.find(|index| !indexed.contains_key(index) && Some(*index) != reserved) {
            indexed.insert(index, named);
        }
    }

    indexed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn indexes(counts: &[(&str, u32)]) -> BTreeMap<(String, u32), u16> {
        let mut slots = Slots::new();
        for (process, count) in counts {
            let process = ProcessName::new(process).unwrap();
            for slot in 1..=*count {
                let named = NamedSlot {
                    process: process.clone(),
                    slot,
                    is_wanted: true,
                    instance: None,
                    address: None,
                };
                slots.insert((slot, process.clone()), named);
            }
        }
        let indexed = assign_indexes(slots, None).into_iter();
        indexed.map(|(index, named)| ((named.process.to_string(), named.slot), index)).collect()
    }

    #[test]
    fn slots_keep_their_index_when_the_app_grows() {
        let after = indexes(&[("api", 4), ("web", 9), ("worker", 2)]);
        for (slot, index) in indexes(&[("web", 3), ("worker", 2)]) {
            assert_eq!(after[&slot], index, "{slot:?}");
        }
    }

    #[test]
    fn no_slot_gets_the_reserved_index() {
        let process = ProcessName::new("web").unwrap();
        let named = |slot| NamedSlot {
            process: process.clone(),
            slot,
            is_wanted: true,
            instance: None,
            address: None,
        };
        let slots: Slots = (1..=2048).map(|slot| ((slot, process.clone()), named(slot))).collect();

        let indexed = assign_indexes(slots, Some(SERVICE_INDEX));

        assert_eq!((indexed.len(), indexed.get(&SERVICE_INDEX)), (2047, None));
    }

    #[test]
    fn overlapping_processes_never_share_an_index() {
        assert_eq!(indexes(&[("web", 1024), ("worker", 1024)]).len(), 2048);

        let too_many = indexes(&[("web", 3000), ("worker", 1)]);
        assert_eq!(too_many.len(), 2048);
        assert!(too_many.contains_key(&("worker".into(), 1)));
    }
}
