//! Plans the swap of a project's volumes before anything stops: the backup for an undo, and disk space.

use super::index;
use crate::host::{HostError, VolumeUsage};
use crate::public::projects::record;
use crate::{Api, Fault, auth};
use nodectl_controller::backups::retention::reached_manual_limit;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::app::volume::copies::program;
use nodectl_model::backup::project::{Kind, ProjectBackup};
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::operation::{ProjectData, SwapTarget, VolumeSwap};
use nodectl_model::resources::Bytes;
use nodectl_operations::backups::is_up;
use nodectl_operations::backups::project::catalogue;
use nodectl_operations::project_data::{needed_bytes, undo_entry};
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};

/// The most that a restore leaves free. A deletion that gains this much suffices even on a full disk.
const RESERVE_BYTES_MAX: u64 = 256_000_000;

pub(super) async fn swap(
    api: &Api,
    state: &ClusterState,
    project: &AppKey,
    backup: &ProjectBackup,
    targets: Vec<SwapTarget>,
    request: &v1::RestoreProjectRequest,
) -> Result<VolumeSwap, Fault> {
    let mut swap = VolumeSwap {
        undo: plan_undo(api, state, project, backup, &targets).await,
        targets,
        ..VolumeSwap::default()
    };
    for release in record::members(state, project).into_values() {
        swap.completed.extend(state.has_completed(&release.app).then(|| release.app.app.clone()));
    }
    if request.skip_space_check {
        return Ok(swap);
    }

    let mut needed = needed_bytes(state, backup, &swap.targets);
    let Some(problem) = shortage(api, state, &swap.targets, &needed).await else { return Ok(swap) };
    subtract_deletions(api, state, &swap, &mut needed).await;
    let advice = if shortage(api, state, &swap.targets, &needed).await.is_some() {
        "free some space: see `nodectl node show` and `nodectl volume ls --deleted`".to_owned()
    } else if request.in_place {
        return Ok(VolumeSwap { is_in_place: true, ..swap });
    } else {
        format!(
            "`{} project restore {} --id {} --in-place` backs up the present data and deletes it first",
            program(project),
            project.app,
            backup.id
        )
    };
    Err(Fault::Conflict(format!("nothing was changed, because {problem}; {advice}")))
}

/// For the undo of a restore: the volumes that it replaced without a backup, each with its id in the trash. They
/// are taken off the backup's omitted volumes.
///
/// # Errors
/// One cannot be brought back, so the project would get data of two moments, and `is_partial` does not allow that.
pub(super) fn replaced_volumes(
    state: &ClusterState,
    project: &AppKey,
    plan: &mut ProjectData,
    is_partial: bool,
) -> Result<Vec<(VolumeKey, u64)>, Fault> {
    let backup = &mut plan.backup;
    let mut found = Vec::new();
    if backup.kind != Kind::Undo {
        return Ok(found);
    }

    for live in state.volumes.values() {
        let key = &live.key;
        let is_own =
            key.app.tenant == project.tenant && plan.services.values().any(|app| *app == key.app.app);
        if !is_own
            || !backup.omitted_volumes.contains(&key.to_string())
            || live.created_at.unix_ms < backup.at_ms
        {
            continue;
        }

        let replaced = state
            .deleted_volumes(state.now)
            .find(|it| it.record.key == *key && it.was_live_at(backup.at_ms) && !it.was_missing);
        let obstacle = match replaced {
            None => "is gone".to_owned(),
            Some(it) if !is_up(state, it.record.node) => {
                let node = state.nodes.get(&it.record.node).map_or("", |node| node.name.as_str());
                format!("is only on node {node}, which is down: start that node and try again")
            }
            Some(it) => {
                backup.omitted_volumes.retain(|name| *name != key.to_string());
                found.push((key.clone(), it.id));
                continue;
            }
        };
        if !is_partial {
            return Err(Fault::Conflict(format!(
                "nothing was changed, because the replaced data of volume {key} {obstacle}; --partial restores the \
                 other volumes, whose data may then not match it"
            )));
        }
    }
    Ok(found)
}

/// The backup of the project's present volumes, and of any other that the restore replaces.
async fn plan_undo(
    api: &Api,
    state: &ClusterState,
    project: &AppKey,
    backup: &ProjectBackup,
    targets: &[SwapTarget],
) -> Option<ProjectBackup> {
    let store = state.backup_store().filter(|store| store.is_on && record::exists(state, project))?;
    // The restored volumes are not older than this backup, which tells them from the replaced ones.
    let now_ms = targets.iter().map(|it| it.created_at.unix_ms).fold(api.store.now().unix_ms, u64::min);
    let mut volumes = index::volumes(state, &store, project);
    for (volume, SwapTarget { key, .. }) in backup.volumes.iter().zip(targets) {
        if volumes.iter().all(|(other, _)| other != key) && !index::is_opted_out(state, &store, key) {
            volumes.push((key.clone(), index::entry(state, &volume.service, key)));
        }
    }

    let mut included = Vec::new();
    let mut omitted = BTreeSet::new();
    for (key, volume) in volumes {
        let Some(present) = state.volumes.get(&key) else { continue };
        let is_at_limit =
            reached_manual_limit(&catalogue(state, &volume), auth::is_administrator(), now_ms).is_some();
        let has_data = is_up(state, present.node)
            && !matches!(api.host.volume_usage(present).await, Ok(None) | Err(HostError::NotFound(_)));
        if has_data && !is_at_limit {
            included.push((key, volume));
        } else {
            omitted.insert(key.to_string());
        }
    }

    let undo = index::new_backup(state, &store, project, &included, now_ms);
    omitted.extend(undo.omitted_volumes.iter().cloned());
    Some(ProjectBackup { kind: Kind::Undo, omitted_volumes: Vec::from_iter(omitted), ..undo })
}

/// Lowers `needed` by the volumes that a restore in place deletes, which are those that it backs up.
async fn subtract_deletions(
    api: &Api,
    state: &ClusterState,
    swap: &VolumeSwap,
    needed: &mut BTreeMap<NodeId, u64>,
) {
    for (node, bytes) in needed {
        let mut deleted = Vec::new();
        for target in &swap.targets {
            if target.node == *node && undo_entry(state, swap, &target.key).is_some() {
                deleted.extend(state.volumes.get(&target.key).map(|record| (**record).clone()));
            }
        }
        let freed = api.total_volume_usage(&deleted).await.bytes;
        // One byte checks that the disk has its reserve.
        *bytes = if freed >= *bytes + RESERVE_BYTES_MAX { 0 } else { bytes.saturating_sub(freed).max(1) };
    }
}

/// Describes a node that is known to lack the space.
async fn shortage(
    api: &Api,
    state: &ClusterState,
    targets: &[SwapTarget],
    needed: &BTreeMap<NodeId, u64>,
) -> Option<String> {
    let volume = targets.first()?.record();
    for (id, &bytes) in needed {
        let Some(node) = state.nodes.get(id) else { continue };
        if let Some(reason) = api.space_shortage(&volume, VolumeUsage { bytes, files: 0 }, node).await {
            return Some(format!("the restore needs {} on node {}: {reason}", Bytes(bytes), node.name));
        }
    }
    None
}
