//! Decides when a member's data is given up, so that the member is cloned again. Pure.
//!
//! That happens only while the primary runs, since it then has every commit. The old data goes to the trash.

use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::trash::{Selection, VolumeChange};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::Node;
use nodectl_model::command::Action;
use nodectl_model::database::failover::Inputs;
use nodectl_model::database::{Change, Database, VOLUME};
use nodectl_model::time::Timestamp;
use nodectl_scheduler::volume_move::obstacle;
use std::time::Duration;

/// Longer than a reboot, after which the member only has to catch up.
const LOST_AFTER: Duration = Duration::from_secs(5 * 60);
/// Until its next attempt, an instance still reports the volume from before a reset as missing.
const RESET_INTERVAL: Duration = Duration::from_secs(30);

/// The standby to move off its draining node, while the other one can confirm commits alone.
pub(super) fn retiring(state: &ClusterState, database: &Database, inputs: &Inputs) -> Option<u32> {
    let primary = inputs.roles.serving_slot()?;
    let working = inputs.working_standbys();
    let slot = *inputs.draining.iter().find(|slot| **slot != primary)?;

    let record = state.volume(&database.key, VOLUME, slot)?;
    let has_substitute = working.iter().any(|standby| standby.slot != slot);
    (has_substitute && has_other_node(state, record)).then_some(slot)
}

/// The command that replaces one member, if any is due.
pub(super) fn plan(
    state: &ClusterState,
    database: &Database,
    inputs: &Inputs,
    now: Timestamp,
) -> Option<Action> {
    let primary = inputs.running_primary()?.member.slot;
    let mut records = state.volumes_of(&database.key).filter(|record| record.key.slot != primary);

    records.find_map(|record| {
        let slot = record.key.slot;
        let has_own_writes = inputs
            .reports
            .get(&slot)
            .is_some_and(|report| report.has_own_writes && report.applied == inputs.roles.version);
        let reason = match state.nodes.get(&record.node) {
            _ if has_own_writes => {
                "it may have writes that the primary lacks, which the trash keeps".to_owned()
            }
            None => "its node was removed".to_owned(),
            Some(node) if is_lost(node, now) && has_other_node(state, record) => {
                format!("{} has been down for five minutes", node.name)
            }
            Some(node)
                if inputs.retiring.contains(&slot)
                    && inputs.roles.holders.iter().all(|it| it.slot != slot) =>
            {
                format!("{} is draining", node.name)
            }
            Some(_) => return reset_if_missing(state, database, record, now),
        };
        let change = Change::ReplaceMember { slot, modified: database.modified, reason, has_own_writes };
        Some(change.of(&database.key, Vec::new()))
    })
}

/// A node refuses to start an instance whose volume has vanished from its disk.
fn reset_if_missing(
    state: &ClusterState,
    database: &Database,
    record: &VolumeRecord,
    now: Timestamp,
) -> Option<Action> {
    let instance = state.user_of(record)?;
    if !record.is_reported_missing(instance) || now.since(record.created_at) < RESET_INTERVAL {
        return None;
    }

    let selection = Selection {
        app: database.key.clone(),
        name: VOLUME.to_owned(),
        slot: Some(record.key.slot),
        id: None,
    };
    let reset = Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::Reset(selection)));
    Some(Change::Steps.of(&database.key, vec![reset]))
}

fn is_lost(node: &Node, now: Timestamp) -> bool {
    node.down_since.is_some_and(|since| now.since(since) >= LOST_AFTER)
}

fn has_other_node(state: &ClusterState, record: &VolumeRecord) -> bool {
    let mut others = state.nodes.values().filter(|node| node.id != record.node && node.accepts_volumes());
    others.any(|node| obstacle(state, &record.key, node).is_none())
}
