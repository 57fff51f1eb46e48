//! Starts the built-in store, and chooses the backups that it gives up to stay small.

use super::plan::{Job, Work};
use super::retention::expendable;
use super::series::Series;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::backup::built_in::{PASSWORD_KEY, RETENTION_MS, RETENTION_WHEN_FULL_MS, holder_in};
use nodectl_model::backup::{Backup, Credentials, Failure, STORE_KEY, Store};
use nodectl_model::cluster::settings::{SettingChange, SettingWrite};
use nodectl_model::inventory;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1::BackupJobFailure;
use std::collections::BTreeSet;

/// About eight minutes of retries, in which old backups are deleted.
const ATTEMPTS_WHEN_FULL: u32 = 5;
/// A holder's record of being full is renewed less often than backups fail.
const FULL_RECORD_AGE_MAX_MS: u64 = 60_000;

/// The store of a cluster that has had none.
pub fn first_store(state: &ClusterState, now_ms: u64) -> Store {
    Store { set_at_ms: now_ms, ..Store::built_in(first_owner(state)) }
}

/// The owner of a cluster's first store, whichever kind that is. It is not random, because an attempt to set a bucket
/// may write it there and then fail, and the built-in store may start before the next attempt.
pub fn first_owner(state: &ClusterState) -> String {
    // Copies that are restored from one file have the same id, but each has a new first node.
    let first_node = state.nodes.values().min_by_key(|node| (node.joined_at, node.id));
    Store::owner_text(state.cluster_id, first_node.map_or(0, |node| node.id.0 as u64))
}

/// The writes that make `store`, which is the built-in one, the cluster's.
pub fn writes(state: &ClusterState, store: &Store) -> Vec<SettingWrite> {
    let mut writes = vec![store.write(&Credentials::default()).if_version(state.setting_version(STORE_KEY))];
    if state.setting(PASSWORD_KEY).is_none() {
        let password = format!("{:032x}{:016x}", clock::random_u128(), clock::random_u64());
        let password = SecretValue::new(password.into_bytes());
        writes.push(SettingWrite::set(PASSWORD_KEY, "").with_secret(password).if_version(0));
    }
    writes
}

/// Whether the repository's holder has been full since the repository last gave up backups.
pub(super) fn must_trim(state: &ClusterState, series: &Series) -> bool {
    let repository = &series.repository;
    let full_at_ms = holder_in(&repository.store_id).map_or(0, |holder| state.holder_full_at_ms(holder));
    full_at_ms > repository.trimmed_at_ms.max(repository.moved_at_ms)
}

/// Whether a backup should wait for its schedule, since each attempt fills the holder in vain. `place` is the id of its
/// store, or the path of its archive.
pub(crate) fn is_too_large(state: &ClusterState, place: &str, failure: &Failure) -> bool {
    let was_full = |holder| state.holder_full_at_ms(holder) + FULL_RECORD_AGE_MAX_MS >= failure.at_ms;
    failure.count >= ATTEMPTS_WHEN_FULL && holder_in(place).is_some_and(was_full)
}

/// The ids of a removed volume's last backups, which a bucket would keep for ever.
pub(super) fn abandoned(state: &ClusterState, series: &Series, now_ms: u64) -> Vec<String> {
    if !series.is_deleted() || state.backup_holders().next().is_none() {
        return Vec::new();
    }
    let repository = &series.repository;
    let mut backups = state.catalogue(repository);
    backups.retain(|backup| {
        let store_id = if backup.store.is_empty() { &repository.store_id } else { &backup.store };
        holder_in(store_id).is_some() && backup.expires_at_ms.max(backup.at_ms + RETENTION_MS) <= now_ms
    });
    backups.into_iter().map(|backup| backup.id).collect()
}

/// The ids of the backups that the series gives up on its full holder: none, unless the holder's repositories together
/// free enough. Only a volume that keeps failing loses recent ones, so that one large volume does not cost the others
/// their last days.
pub(super) fn surplus(state: &ClusterState, store: &Store, series: &Series, now_ms: u64) -> Vec<String> {
    let Some(holder) = holder_in(&series.repository.store_id) else { return Vec::new() };
    let mut unguaranteed = BTreeSet::new();
    for copy in state.inventory(Timestamp::from_unix_ms(now_ms)) {
        if let inventory::Kind::Backup(backup) = copy.kind
            && !copy.is_guaranteed
        {
            unguaranteed.insert(backup.id);
        }
    }

    let mut ids = Vec::new();
    let mut freed_bytes = 0;
    for path in state.repository_paths() {
        let repository = state.repository_at(store, path);
        if repository.store_id != series.repository.store_id {
            continue;
        }

        let keeps_failing = repository.backup_failure.as_ref().is_some_and(|failure| failure.count >= 2);
        let backups = state.catalogue(&repository);
        for backup in expendable(&backups).filter(|it| it.store.is_empty() && unguaranteed.contains(&it.id)) {
            let is_old = backup.at_ms.saturating_add(RETENTION_WHEN_FULL_MS) <= now_ms;
            if !is_old && !keeps_failing {
                continue;
            }
            freed_bytes += own_bytes(backup, &backups);
            if path == series.repository.path {
                ids.push(backup.id.clone());
            }
        }
    }

    if state.makes_room_on(holder, freed_bytes) { ids } else { Vec::new() }
}

/// Estimates the data that only `backup` has: the part of it that the next backup did not take over.
fn own_bytes(backup: &Backup, backups: &[Backup]) -> u64 {
    match backups.iter().find(|next| next.at_ms > backup.at_ms && next.store == backup.store) {
        Some(next) => backup.size_bytes.saturating_add(next.added_bytes).saturating_sub(next.size_bytes),
        None => backup.added_bytes,
    }
}

/// The changes after a job has failed. Only a store that is over its own share counts as full: deleting backups must
/// not make up for another writer's use of the disk.
pub(super) fn note_failure(
    state: &ClusterState,
    job: &Job,
    failure: &BackupJobFailure,
    now_ms: u64,
) -> Vec<SettingChange> {
    let Some(holder) = job.store.holder else { return Vec::new() };
    if job.work != Work::BackUp || failure.exceeded_share_bytes == 0 {
        return Vec::new();
    }

    // At least the volumes' growth is new data.
    let latest = job.subjects.iter().filter_map(|subject| state.repository(&job.store, subject).latest);
    let stored_bytes: u64 = latest.map(|backup| backup.size_bytes).sum();
    let missing_bytes =
        failure.volume_bytes.saturating_sub(stored_bytes).saturating_sub(failure.uploaded_bytes);
    state.note_full_holder(holder, failure.exceeded_share_bytes, missing_bytes, now_ms)
}
