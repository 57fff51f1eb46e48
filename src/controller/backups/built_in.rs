//! Starts the built-in store, and chooses the backups that a full holder gives up.

use super::retention::expendable;
use super::series::Series;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::backup::built_in::{PASSWORD_KEY, RETENTION_WHEN_FULL_MS, holder_in};
use nodectl_model::backup::{Backup, Credentials, STORE_KEY, Store};
use nodectl_model::cluster::settings::SettingWrite;

/// The store of a cluster that has had none.
pub fn first_store(state: &ClusterState, now_ms: u64) -> Store {
    Store { set_at_ms: now_ms, ..Store::built_in(Store::owner_text(state.cluster_id, clock::random_u64())) }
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

/// The ids of the backups to give up on a full holder. Only a volume that keeps failing loses recent ones, so that
/// one large volume does not cost the others their last days.
pub(super) fn surplus(backups: &[Backup], is_deleted: bool, failures: u32, now_ms: u64) -> Vec<String> {
    let is_old = |backup: &Backup| backup.at_ms.saturating_add(RETENTION_WHEN_FULL_MS) <= now_ms;
    let mut chosen: Vec<&Backup> = expendable(backups).filter(|it| is_old(it) || failures >= 2).collect();
    if is_deleted && backups.iter().all(|backup| backup.expires_at_ms <= now_ms) {
        chosen = backups.iter().collect();
    }
    chosen.into_iter().filter(|backup| backup.store.is_empty()).map(|backup| backup.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::backup::Consistency;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn full_holder_gives_up_old_backups_first_and_never_the_newest_of_a_live_volume() {
        let backup = |day: u64| Backup {
            id: day.to_string(),
            at_ms: day * DAY_MS,
            expires_at_ms: (day + 7) * DAY_MS,
            consistency: Consistency::Idle,
            ..Backup::default()
        };
        let backups = [1, 2, 3, 4].map(backup);

        assert_eq!(surplus(&backups, false, 1, 4 * DAY_MS), ["1", "2"]);
        assert_eq!(surplus(&backups, false, 2, 4 * DAY_MS), ["1", "2", "3"]);
        assert_eq!(surplus(&backups, false, 9, 90 * DAY_MS), ["1", "2", "3"]);
        assert_eq!(surplus(&backups, true, 0, 10 * DAY_MS), ["1", "2", "3"]);
        assert_eq!(surplus(&backups, true, 0, 11 * DAY_MS), ["1", "2", "3", "4"]);
    }
}
