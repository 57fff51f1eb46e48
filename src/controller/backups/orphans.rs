//! Expires the backups of removed tenants. Their repositories have no subject, so they go by their paths. Pure.

use super::Outcome;
use super::plan::Job;
use super::record::{in_earlier_stores, read_snapshot};
use super::retention::expendable;
use super::series::retry_at_ms;
use nodectl_model::ClusterState;
use nodectl_model::backup::{Backup, Failure, Repository, Store};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_proto::v1::StoredSnapshot;

/// The changes that start the expiry of the repository at `path`, or forget it once it is empty.
pub(super) fn clean_up(state: &ClusterState, store: &Store, path: &str, now_ms: u64) -> Vec<SettingChange> {
    let repository = state.repository_at(store, path);
    if is_unlisted(&repository) {
        return Vec::new();
    }
    if repository.count == 0 {
        return state.repository_removal(path);
    }
    if state.is_of_purged_tenant(path) {
        return expire_now(state, repository, now_ms);
    }
    if repository.orphaned_at_ms.is_some() || state.has_unreadable_tenant() {
        return Vec::new();
    }

    // The newest backups have outlived their dates until now. They get a full retention, so that removing a
    // tenant by mistake does not delete them at once.
    let mut backups = state.catalogue(&repository);
    let older: Vec<String> = expendable(&backups).map(|backup| backup.id.clone()).collect();
    for backup in backups.iter_mut().filter(|backup| !older.contains(&backup.id)) {
        backup.expires_at_ms = backup.expires_at_ms.max(now_ms.saturating_add(store.retention_ms));
    }

    write(state, Repository { orphaned_at_ms: Some(now_ms), ..repository }, &backups)
}

fn expire_now(state: &ClusterState, repository: Repository, now_ms: u64) -> Vec<SettingChange> {
    let mut backups = state.catalogue(&repository);
    if repository.orphaned_at_ms.is_some() && backups.iter().all(|backup| backup.expires_at_ms <= now_ms) {
        return Vec::new();
    }
    backups.iter_mut().for_each(|backup| backup.expires_at_ms = now_ms);
    write(state, Repository { orphaned_at_ms: Some(now_ms), ..repository }, &backups)
}

/// The paths of the repositories that have expired backups, with the ids of those, and the paths of the
/// repositories that were never listed.
pub(super) fn due(state: &ClusterState, store: &Store, now_ms: u64) -> Vec<(String, Vec<String>)> {
    let paths =
        state.repository_paths().filter(|path| store.is_on && state.repository_subject(path).is_none());
    let is_due = |repository: &Repository| {
        let has_expired = repository.orphaned_at_ms.is_some()
            && repository.prune_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        (has_expired || is_unlisted(repository))
            && !state.has_unreadable_tenant()
            && repository
                .upkeep_failure
                .as_ref()
                .is_none_or(|last| retry_at_ms(last, store, now_ms) <= now_ms)
    };

    let expired = |repository: Repository| {
        let backups =
            state.catalogue(&repository).into_iter().filter(|backup| backup.expires_at_ms <= now_ms);
        (repository.path, backups.map(|backup| backup.id).collect::<Vec<_>>())
    };
    paths.map(|path| state.repository_at(store, path)).filter(is_due).map(expired).collect()
}

/// Records the result of deleting the backups `ids` at `path`, or of listing it.
pub(super) fn finish(
    state: &ClusterState,
    job: &Job,
    (path, ids): (&str, &[String]),
    outcome: &Outcome,
    now_ms: u64,
) -> Vec<SettingChange> {
    let mut repository = state.repository_at(&job.store, path);
    let mut backups = state.catalogue(&repository);
    if let Ok(reply) = outcome {
        let known =
            |snapshot: &StoredSnapshot| backups.iter().find(|backup| backup.id == snapshot.id).cloned();
        let listed = reply.snapshots.iter().map(|it| known(it).unwrap_or_else(|| read_snapshot(it)));
        backups = in_earlier_stores(&backups, &reply.snapshots, ids).into_iter().chain(listed).collect();
        repository.listed_in.clone_from(&job.epoch);
    }

    let count = repository.upkeep_failure.as_ref().map_or(0, |last| last.count).saturating_add(1);
    let failure = Failure { message: "expired backups remain".to_owned(), at_ms: now_ms, count };
    let has_failed = outcome.is_err() || backups.iter().any(|backup| ids.contains(&backup.id));
    repository.upkeep_failure = has_failed.then_some(failure);
    write(state, repository, &backups)
}

fn is_unlisted(repository: &Repository) -> bool {
    repository.count == 0 && repository.listed_in.is_empty()
}

fn write(state: &ClusterState, mut repository: Repository, backups: &[Backup]) -> Vec<SettingChange> {
    repository.catalogue_store_id.clear();
    repository.count = u32::try_from(backups.len()).unwrap_or(u32::MAX);
    repository.prune_at_ms = backups.iter().map(|backup| backup.expires_at_ms).min();

    let mut changes = state.catalogue_changes(&repository.path, backups);
    changes.push(repository.write());
    changes
}
