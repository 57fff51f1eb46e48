//! Starts the built-in store, and chooses the backups that it gives up to stay small.

use super::retention::expendable;
use super::series::Series;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::backup::built_in::{PASSWORD_KEY, RETENTION_MS, RETENTION_WHEN_FULL_MS, holder_in};
use nodectl_model::backup::{Backup, Credentials, Failure, STORE_KEY, Store};
use nodectl_model::cluster::settings::SettingWrite;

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

/// The ids of the backups to give up on a full holder. Only a volume that keeps failing loses recent ones, so that
/// one large volume does not cost the others their last days.
pub(super) fn surplus(backups: &[Backup], failures: u32, now_ms: u64) -> Vec<String> {
    let is_old = |backup: &Backup| backup.at_ms.saturating_add(RETENTION_WHEN_FULL_MS) <= now_ms;
    let chosen = expendable(backups).filter(|it| is_old(it) || failures >= 2);
    chosen.filter(|backup| backup.store.is_empty()).map(|backup| backup.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::backup::Consistency;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn full_holder_gives_up_old_backups_first_and_never_the_newest() {
        let backup = |day: u64| Backup {
            id: day.to_string(),
            at_ms: day * DAY_MS,
            expires_at_ms: (day + 7) * DAY_MS,
            consistency: Consistency::Idle,
            ..Backup::default()
        };
        let backups = [1, 2, 3, 4].map(backup);

        assert_eq!(surplus(&backups, 1, 4 * DAY_MS), ["1", "2"]);
        assert_eq!(surplus(&backups, 2, 4 * DAY_MS), ["1", "2", "3"]);
        assert_eq!(surplus(&backups, 9, 90 * DAY_MS), ["1", "2", "3"]);
    }
}
