//! The data that the loss of nodes would cost, and the time that its recovery took in drills.

use nodectl_model::ClusterState;
use nodectl_model::app::backup::drill::DrillRecord;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::backup::built_in::holder_in;
use nodectl_model::cluster::node::Node;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;

/// Describes each volume on a node that `is_lost` selects.
pub(crate) fn volume_losses(
    state: &ClusterState,
    is_lost: impl Fn(&Node) -> bool,
    now: Timestamp,
) -> Vec<v1::SimulatedVolumeLoss> {
    let losses = state.volumes.values().filter_map(|record| {
        let node = state.nodes.get(&record.node).filter(|node| is_lost(node))?;
        // The other members of a database have the same data.
        if state.database_with_roles(&record.key.app).is_some() {
            return None;
        }

        let key = &record.key;
        let path = state.repository_path(&nodectl_model::backup::Subject::Volume(key.clone()));
        let backup = state.latest_backup(key).filter(|backup| {
            let holder = state.store_of_backup(&path, &backup.id).and_then(|id| holder_in(&id));
            holder.and_then(|id| state.keeper_of(id)).is_none_or(|holder| !is_lost(holder))
        });
        let drills = backup.as_ref().and_then(|_| drills_of(state, record)).unwrap_or_default();
        let standby = state.standby_of(record).filter(|it| {
            state.nodes.get(&it.node).is_some_and(|node| node.down_since.is_none() && !is_lost(node))
        });

        Some(v1::SimulatedVolumeLoss {
            volume: format!("{}/{}.{}", key.app.qualified(), key.name, key.slot),
            node: node.name.to_string(),
            backup_age_ms: backup.as_ref().map(|backup| now.unix_ms.saturating_sub(backup.at_ms)),
            backup_size_bytes: backup.as_ref().map_or(0, |backup| backup.size_bytes),
            is_consistent: backup.is_some_and(|backup| backup.consistency.is_consistent()),
            recovery_ms: drills.passed.as_ref().map(|drill| drill.recovery_ms()),
            drilled_at_ms: drills.passed.as_ref().map(|drill| drill.finished_at_ms),
            has_failed_drill: drills.failed.is_some(),
            standby_age_ms: standby
                .and_then(|it| it.sealed)
                .map(|sealed| now.unix_ms.saturating_sub(sealed.at.unix_ms)),
        })
    });
    losses.collect()
}

fn drills_of(state: &ClusterState, volume: &VolumeRecord) -> Option<DrillRecord> {
    let targets = state.drill_targets(state.app(&volume.key.app)?);
    let target = targets.iter().find(|it| it.volumes.iter().any(|(record, _)| record.key == volume.key))?;
    Some(state.drill_record(target))
}
