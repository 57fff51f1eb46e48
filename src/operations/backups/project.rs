//! Finds the volumes of a project's backup in the catalogues.

use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::app::volume::copies::Kind;
use nodectl_model::backup::project::{self, ProjectBackup, Volume};
use nodectl_model::backup::{Backup, Subject};
use nodectl_model::ids::AppKey;

pub fn missing_volume<'a>(state: &ClusterState, backup: &'a ProjectBackup) -> Option<&'a Volume> {
    backup.volumes.iter().find(|volume| state.source_of_backup(volume).is_none())
}

/// The backups in the volume's repository, oldest first.
pub fn catalogue(state: &ClusterState, volume: &Volume) -> Vec<Backup> {
    let Some(store) = state.backup_store() else { return Vec::new() };
    state.catalogue(&state.repository_at(&store, &volume.repository))
}

/// The volume's backup, unless it is gone from the store.
pub fn stored(state: &ClusterState, volume: &Volume) -> Option<Backup> {
    catalogue(state, volume).into_iter().find(|it| it.id == volume.backup_id)
}

/// Tells the moment that a restore returns to, and names the newer copies.
pub fn describe_moment(state: &ClusterState, project: &AppKey, backup: &ProjectBackup) -> Vec<String> {
    let time = |at_ms: u64| format_time(at_ms, "UTC");
    let mut lines =
        vec![format!("restoring {} backup {} from {}", backup.kind.as_str(), backup.id, time(backup.at_ms))];
    if backup.span_ms > 0 {
        lines.push(format!("its volumes were copied up to {} s apart", backup.span_ms.div_ceil(1000)));
    }

    let newer = state.project_backups(project).into_iter().find(|it| {
        it.at_ms > backup.at_ms
            && missing_volume(state, it).is_none()
            && !has_replaced_data(state, it, backup)
    });
    if let Some(ProjectBackup { id, at_ms, kind, .. }) = &newer {
        lines.push(format!("warning: the {} backup {id} is newer, from {}", kind.as_str(), time(*at_ms)));
    }

    for volume in &backup.volumes {
        let Some(Subject::Volume(key)) = state.repository_subject(&volume.repository) else { continue };
        // The copies in the project's newer backup need no line of their own.
        let named = newer.iter().chain([backup]).flat_map(|it| &it.volumes);
        let named = named.filter(|it| it.repository == volume.repository).filter_map(|it| stored(state, it));
        let at_ms = named.map(|it| it.at_ms).max().unwrap_or(backup.at_ms);
        let at_ms = at_ms.max(swap_time_ms(state, &key, backup, volume).unwrap_or(0));
        for note in state.describe_newer_copies(&key, at_ms, state.now) {
            lines.push(format!("warning: {note}"));
        }
    }
    lines
}

/// For the backup that undoes a restore: the time at which that restore moved the volume to the trash. Its services
/// were stopped, so the copy there has no later writes than the backup.
fn swap_time_ms(
    state: &ClusterState,
    key: &VolumeKey,
    backup: &ProjectBackup,
    volume: &Volume,
) -> Option<u64> {
    if backup.kind != project::Kind::Undo {
        return None;
    }
    let deleted: Vec<_> = state.deleted_volumes(state.now).filter(|it| it.record.key == *key).collect();

    // A restore creates its volumes before it backs up the present ones. A cancelled one has left none.
    let period = backup.at_ms..=stored(state, volume)?.at_ms;
    let live = state.volumes.get(key).map(|record| record.created_at);
    let mut creations = deleted.iter().map(|it| it.record.created_at).chain(live);
    if !creations.any(|at| period.contains(&at.unix_ms)) {
        return None;
    }
    deleted.iter().find(|it| it.was_live_at(backup.at_ms)).map(|it| it.deleted_at.unix_ms)
}

/// Whether a `later` backup has little but the data with which a restore replaced that of `chosen`.
fn has_replaced_data(state: &ClusterState, later: &ProjectBackup, chosen: &ProjectBackup) -> bool {
    later.volumes.iter().any(|volume| {
        let Some(Subject::Volume(key)) = state.repository_subject(&volume.repository) else { return false };
        let own = chosen.volumes.iter().find(|it| it.repository == volume.repository);
        let at_ms = own.and_then(|it| stored(state, it)).map_or(chosen.at_ms, |it| it.at_ms);
        let copies = state.copies_of_replacements(&key, at_ms, state.now);
        copies.iter().any(|copy| matches!(&copy.kind, Kind::Backup(it) if it.id == volume.backup_id))
    })
}
