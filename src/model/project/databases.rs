//! Routes a database's names by its roles: its own name to the primary, and `standby` to Postgres's standbys.

use super::Standing;
use crate::database::roles::Phase;
use crate::database::{Database, Engine};
use crate::ids::{InstanceId, ProcessName};
use crate::routes::instances::{NamedSlot, NamedSlots, SERVICE_SLOT, SLOTS_MAX};
use crate::state::ClusterState;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Covers a failover together with an election of the cluster's leader.
const WAIT_MS: u64 = 30_000;

/// Replaces the service of all ready members with one for each name.
pub(super) fn route_by_role(
    state: &ClusterState,
    database: &Database,
    services: &mut BTreeMap<ProcessName, Standing>,
    slots: &mut NamedSlots,
) {
    let (roles, process) = (&database.roles, database.engine.process());
    let Some(all) = services.remove(&process) else { return };
    let instances = state.member_instances(database);
    let ids =
        |slots: &[u32]| slots.iter().filter_map(|slot| Some(instances.get(slot)?.id)).collect::<Vec<_>>();

    let writable = roles.primary.filter(|_| roles.is_writable());
    let primary = ids(writable.map(|primary| primary.slot).as_slice());
    let standbys = match roles.is_writable() {
        true if roles.standbys.is_empty() => primary.clone(),
        true => ids(&roles.standbys.iter().map(|standby| standby.slot).collect::<Vec<_>>()),
        false => Vec::new(),
    };

    let is_running = state.app(&database.key).is_some_and(|app| !app.stopped);
    let is_expected = is_running && roles.blocked.is_none();
    let is_serving = roles.phase == Phase::Serving;

    // A Valkey that gains members serves as before, until its server restarts under a supervisor.
    let seed = roles.primary.and_then(|primary| instances.get(&primary.slot));
    let plain = seed.filter(|instance| state.spec_of(instance).is_some_and(|spec| !spec.has_supervisor()));
    if database.engine == Engine::Valkey {
        let standing = match plain {
            Some(instance) => restricted(&all, vec![instance.id], true, is_running),
            None => restricted(&all, primary, is_serving, is_expected),
        };
        services.insert(process, standing);
        return;
    }

    let standby = ProcessName::new("standby").expect("a DNS label");
    services.insert(process, restricted(&all, primary, is_serving, is_expected));
    services
        .insert(standby.clone(), restricted(&all, standbys, is_serving || roles.is_replicated, is_expected));

    // Both names use one port, so the second needs an address of its own.
    if let Some(index) = (0..SLOTS_MAX).find(|index| !slots.contains_key(index)) {
        let named = NamedSlot {
            process: standby,
            slot: SERVICE_SLOT,
            is_wanted: false,
            instance: None,
            address: None,
        };
        Arc::make_mut(slots).insert(index, named);
    }
}

/// The `chosen` instances keep their connections, and get new ones only if `is_open`.
fn restricted(all: &Standing, chosen: Vec<InstanceId>, is_open: bool, is_expected: bool) -> Standing {
    let mut standing = Standing::default();
    for (backend, address) in all.service.backends.iter().zip(&all.addresses) {
        if is_open && chosen.contains(&backend.instance) {
            standing.service.backends.push(backend.clone());
            standing.addresses.push(*address);
        }
    }

    standing.service.expected = is_expected;
    standing.service.wake_timeout_ms = Some(WAIT_MS);
    standing.service.chosen = Some(chosen);
    standing
}
