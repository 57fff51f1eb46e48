//! Chooses the snapshots that a rebuild may use. Pure. `model::backup::Lineage` explains the terms.

use nodectl_controller::backups::read_snapshot;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::backup::{Provenance, Subject};
use nodectl_proto::v1::StoredSnapshot;

/// Keeps the cluster's states that the store's `owner` wrote, if there are any. Another copy may have had the store
/// for a while.
pub(super) fn states(mut snapshots: Vec<StoredSnapshot>, owner: &str) -> Vec<StoredSnapshot> {
    let is_own = |snapshot: &StoredSnapshot| Provenance::from_labels(&snapshot.labels).writer == owner;
    let Some(newest) = snapshots.iter().rposition(is_own) else { return snapshots };

    // A leader of version 0.3 names no writer.
    let later = snapshots.split_off(newest + 1);
    snapshots.extend(later.into_iter().filter(|it| Provenance::from_labels(&it.labels).writer.is_empty()));
    snapshots
}

/// The backups that a volume may be restored from, the best last. `state` was saved at `state_at_ms`.
///
/// Those of its current content come first, and of content that has replaced it since. Earlier content is a last
/// resort, except that of an earlier volume of the name. Torn backups rank below all others that have data.
pub(super) fn volume(
    snapshots: &[StoredSnapshot],
    state: &ClusterState,
    record: &VolumeRecord,
    state_at_ms: u64,
) -> Vec<StoredSnapshot> {
    let (lineage, empty_start_ms) = (state.lineage(), state.empty_start_ms(&record.key).unwrap_or(0));
    let (mut earlier, mut current) = (Vec::new(), Vec::new());

    for snapshot in snapshots {
        let backup = read_snapshot(snapshot);
        let is_later = backup.at_ms > state_at_ms;
        if !lineage.includes(&backup.provenance, backup.at_ms) {
            continue;
        }

        if backup.provenance.is_of(record, backup.at_ms) || is_later && !backup.is_blank {
            current.push(snapshot.clone());
        } else if !is_later && !backup.is_of_earlier_volume(empty_start_ms) {
            earlier.push(snapshot.clone());
        }
    }

    earlier.append(&mut current);
    let mut ranked = earlier;

    let store = state.backup_store().unwrap_or_default();
    let accepts_torn = state.backup_policy(&store, &Subject::Volume(record.key.clone())).accepts_torn();
    if !accepts_torn && ranked.iter().any(|snapshot| read_snapshot(snapshot).is_torn()) {
        ranked.sort_by_cached_key(|snapshot| {
            let backup = read_snapshot(snapshot);
            !backup.is_torn() && !backup.is_blank
        });
    }
    ranked
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::app::volume::VolumeKey;
    use nodectl_model::backup::{STORE_KEY, Store};
    use nodectl_model::cluster::settings::Setting;
    use nodectl_model::ids::{AppKey, AppName, NodeId, ProcessName, TenantName};
    use nodectl_model::time::Timestamp;
    use nodectl_proto::v1::SnapshotConsistency;
    use std::sync::Arc;

    /// `labels` is like `writer=a generation=10`.
    fn snapshot(time_ms: u64, labels: &str) -> StoredSnapshot {
        let consistency =
            if labels.contains("torn") { SnapshotConsistency::Live } else { SnapshotConsistency::Paused };
        let labels = labels.split(' ').filter_map(|label| label.split_once('='));
        let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        StoredSnapshot { time_ms, labels, consistency: consistency.into(), ..Default::default() }
    }

    fn times(snapshots: &[StoredSnapshot]) -> Vec<u64> {
        snapshots.iter().map(|snapshot| snapshot.time_ms).collect()
    }

    /// For a volume of generation 50, in a state that cluster `a` saved at 70.
    fn chosen(snapshots: &[(u64, &str)], empty_start_ms: Option<u64>) -> Vec<u64> {
        let mut state = ClusterState::default();
        let store = serde_json::to_string(&Store { owner: "a".into(), ..Store::default() }).unwrap();
        let mark = empty_start_ms.map(|ms| ("backup/empty-start/volumes/default/db/data.1", ms.to_string()));
        for (key, value) in mark.into_iter().chain([(STORE_KEY, store)]) {
            let setting = Setting { value, secret: None, version: 1, updated_at: Timestamp::default() };
            state.settings.insert(key.to_owned(), Arc::new(setting));
        }

        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("db").unwrap() };
        let record = VolumeRecord {
            key: VolumeKey { app, name: "data".into(), slot: 1 },
            process: ProcessName::new("web").unwrap(),
            node: NodeId(1),
            created_at: Timestamp::from_unix_ms(50),
            modified: 1,
            former_apps: Vec::new(),
        };
        let snapshots: Vec<_> =
            snapshots.iter().map(|(time_ms, labels)| snapshot(*time_ms, labels)).collect();
        times(&volume(&snapshots, &state, &record, 70))
    }

    #[test]
    fn new_volume_never_gets_the_data_of_an_earlier_one_of_its_name() {
        assert!(chosen(&[(10, ""), (20, "writer=a generation=5")], Some(50)).is_empty());
        assert_eq!(
            chosen(&[(20, "writer=a generation=5"), (51, "writer=a generation=50 blank=true")], Some(50)),
            [51]
        );
    }

    #[test]
    fn undeleted_data_is_preferred_to_the_newer_data_that_it_replaced() {
        assert_eq!(chosen(&[(55, "writer=a generation=50"), (65, "writer=a generation=60")], None), [65, 55]);
    }

    #[test]
    fn backups_after_the_state_count_unless_they_are_foreign_or_blank() {
        let later = [
            (80, "writer=a generation=75"),
            (85, "writer=b generation=50"),
            (91, "writer=a generation=90 blank=true"),
        ];
        assert_eq!(chosen(&later, None), [80]);
    }

    #[test]
    fn torn_backup_ranks_below_a_consistent_one_and_above_a_blank_one() {
        assert_eq!(
            chosen(&[(51, "blank=true"), (55, ""), (60, "torn"), (65, "torn")], None),
            [51, 60, 65, 55]
        );
    }

    #[test]
    fn backups_of_version_0_3_are_restored() {
        assert_eq!(chosen(&[(10, ""), (60, ""), (80, "")], None), [10, 60, 80]);
    }

    #[test]
    fn state_of_a_copy_that_lost_the_store_again_is_left_out() {
        let all = vec![snapshot(1, ""), snapshot(2, "writer=a"), snapshot(3, "writer=b")];
        assert_eq!(times(&states(all.clone(), "a")), [1, 2]);
        assert_eq!(times(&states(all, "c")), [1, 2, 3], "the owner has saved no state yet");
    }
}
