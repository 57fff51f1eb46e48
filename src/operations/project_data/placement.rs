//! The nodes and the disk space for the volumes of a project's restore.

use crate::Error;
use crate::backups::job::Task;
use crate::backups::project::stored;
use crate::backups::{is_up, restore};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::Subject;
use nodectl_model::backup::project::{ProjectBackup, Volume};
use nodectl_model::ids::{AppKey, NodeId, ProcessName};
use nodectl_model::operation::{ProjectData, SwapTarget, VolumeSwap};
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;

/// `state` has the apps that the restore creates.
pub fn targets(
    mut state: ClusterState,
    project: &AppKey,
    plan: &ProjectData,
    now_ms: u64,
) -> Result<Vec<SwapTarget>, Error> {
    let mut targets = Vec::new();
    for (volume, owner) in plan.backup.volumes.iter().zip(&plan.owners) {
        let app = AppKey { tenant: project.tenant.clone(), app: owner.clone() };
        let key = VolumeKey { app, name: volume.name.clone(), slot: volume.slot };
        let old = state.volumes.get(&key);
        let is_lost = old.is_some_and(|old| !is_up(&state, old.node));
        let (node, process) = match old {
            Some(old) if !is_lost => (old.node, old.process.clone()),
            _ => place(&state, volume, &key)?,
        };
        // The creation time tells the new content from the old.
        let created_at = Timestamp::from_unix_ms(now_ms.max(old.map_or(0, |old| old.created_at.unix_ms + 1)));
        let target = SwapTarget {
            key,
            process,
            node,
            created_at,
            replaces: old.map_or(0, |old| old.modified),
            is_lost,
        };

        // The next volumes of its instance are placed beside it.
        state.volumes.insert(target.key.clone(), Arc::new(target.record()));
        targets.push(target);
    }
    Ok(targets)
}

fn place(state: &ClusterState, volume: &Volume, key: &VolumeKey) -> Result<(NodeId, ProcessName), Error> {
    match restore_task(state, volume, key)? {
        Task::Restore(all) if !all.is_empty() => Ok((all[0].node, all[0].process.clone())),
        _ => Err(Error::Internal(format!("no restore of {key} was planned"))),
    }
}

pub(super) fn restore_task(state: &ClusterState, volume: &Volume, target: &VolumeKey) -> Result<Task, Error> {
    let subject = state.repository_subject(&volume.repository).unwrap_or_default();
    let request = restore::Request {
        sources: Vec::from_iter(subject.volume().cloned()),
        backup_id: volume.backup_id.clone(),
        to: Some(target.clone()),
        ..Default::default()
    };
    let mut planned = restore::plan(state, &state.backup_store().unwrap_or_default(), &request)?;
    planned.tasks.pop().ok_or_else(|| Error::NotFound(format!("the backups of {target} are gone")))
}

/// The volume's entry in the backup of the replaced data.
pub fn undo_entry<'a>(state: &ClusterState, swap: &'a VolumeSwap, key: &VolumeKey) -> Option<&'a Volume> {
    let repository = state.repository_path(&Subject::Volume(key.clone()));
    swap.undo.as_ref()?.volumes.iter().find(|it| it.repository == repository)
}

pub(super) fn size_bytes(state: &ClusterState, volume: &Volume) -> u64 {
    stored(state, volume).map_or(0, |it| it.size_bytes)
}

pub fn needed_bytes(
    state: &ClusterState,
    backup: &ProjectBackup,
    targets: &[SwapTarget],
) -> BTreeMap<NodeId, u64> {
    let mut needed = BTreeMap::new();
    for (volume, target) in backup.volumes.iter().zip(targets) {
        *needed.entry(target.node).or_default() += size_bytes(state, volume);
    }
    needed
}
