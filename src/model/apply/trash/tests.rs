//! Deleting, undeleting, purging and resetting volumes.

use super::*;
use crate::app::volume::VolumeKey;
use crate::app::volume::trash::{RETENTION, StagedCopy};
use crate::cluster::Maintenance;
use crate::command::{Action, Command, NodeFacts};
use crate::ids::{AppName, NodeId, ProcessName, TenantName};
use crate::project::assignments;
use crate::project::shared::Shared;

const NODE: NodeId = NodeId(1);

struct Cluster {
    state: ClusterState,
    shared: Shared,
}

impl Cluster {
    fn at_level(level: u32) -> Self {
        let mut cluster = Self { state: ClusterState::default(), shared: Shared::default() };
        cluster.apply(Action::InitCluster { cluster_id: 1, timing: Default::default() }).unwrap();
        cluster.apply(Action::RegisterNode(NodeFacts::plain(NODE, "node-1"))).unwrap();
        cluster.state.feature_level = level;
        cluster
    }

    fn with_two_nodes(level: u32) -> Self {
        let mut cluster = Self::at_level(1);
        cluster.apply(Action::RegisterNode(NodeFacts::plain(NodeId(2), "node-2"))).unwrap();
        cluster.state.feature_level = level;
        cluster
    }

    /// Also checks that workers, whose projection is incremental, are told the same as servers.
    fn apply(&mut self, action: Action) -> Result<Reply, String> {
        let command = Command::new(self.state.now, "test", action);
        let (outcome, _) = self.state.apply(self.state.index + 1, &command);

        self.shared.follow(&self.state);
        let incremental = self.shared.assigned(NODE).map(|assigned| assigned.volumes.clone());
        assert_eq!(incremental.unwrap_or_default(), assignments(&self.state, NODE).volumes);
        outcome.into_result().map_err(|rejection| rejection.to_string())
    }

    fn change(&mut self, change: VolumeChange) -> Result<Reply, String> {
        self.apply(Action::Maintain(Maintenance::ChangeVolumes(change)))
    }

    fn undelete(&mut self, id: Option<u64>, replace: bool) -> Result<Reply, String> {
        self.change(VolumeChange::Undelete { selection: Selection { id, ..selection() }, replace })
    }

    /// Creates or overwrites `shop/data.1`, as an import does.
    fn create(&mut self) -> VolumeRecord {
        let key = VolumeKey { app: selection().app, name: "data".into(), slot: 1 };
        let record = VolumeRecord {
            modified: self.state.volumes.get(&key).map_or(0, |old| old.modified),
            key,
            process: ProcessName::new("db").unwrap(),
            node: NODE,
            created_at: Timestamp::from_unix_ms(self.state.index),
            former_apps: Vec::new(),
        };
        self.apply(Action::Maintain(Maintenance::BindVolume { record, app_modified: 0 })).unwrap();
        self.live().remove(0)
    }

    fn remove(&mut self) {
        self.apply(Action::RemoveVolume { app: selection().app, name: "data".into(), slot: None }).unwrap();
    }

    fn live(&self) -> Vec<VolumeRecord> {
        assignments(&self.state, NODE).live_volumes().map(|record| VolumeRecord::clone(record)).collect()
    }

    fn deleted(&self) -> Vec<VolumeRecord> {
        assignments(&self.state, NODE).deleted_volumes().collect()
    }
}

fn losses(state: &ClusterState, node: NodeId) -> Vec<String> {
    state.losses(&crate::inventory::Removal::Node(node), state.now).iter().map(|it| it.id()).collect()
}

fn selection() -> Selection {
    let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
    Selection { app, name: "data".into(), slot: None, id: None }
}

#[test]
fn removed_volume_is_undeleted_with_its_original_record() {
    let mut cluster = Cluster::at_level(LEVEL_3);
    let record = cluster.create();

    cluster.remove();
    assert_eq!((cluster.live(), cluster.deleted()), (vec![], vec![record.clone()]));

    cluster.undelete(None, false).unwrap();
    assert_eq!((cluster.live(), cluster.deleted()), (vec![record], vec![]));
}

#[test]
fn node_keeps_a_deleted_volume_until_it_is_purged() {
    let mut cluster = Cluster::at_level(LEVEL_3);
    let record = cluster.create();
    assert_eq!(Vec::from_iter(cluster.state.volumes_kept_on(NODE)), [&record]);

    cluster.remove();
    assert_eq!(Vec::from_iter(cluster.state.volumes_kept_on(NODE)), [&record]);
    assert_eq!(cluster.state.volumes_kept_on(NodeId(2)).count(), 0);

    cluster.change(VolumeChange::PurgeDeleted(selection())).unwrap();
    assert_eq!(cluster.state.volumes_kept_on(NODE).count(), 0);
}

#[test]
fn older_feature_level_has_no_trash() {
    let mut cluster = Cluster::at_level(2);
    cluster.create();
    cluster.create();
    cluster.remove();
    assert!(cluster.state.trash.is_empty());
}

#[test]
fn undelete_replaces_a_namesake_only_on_request_and_keeps_it() {
    let mut cluster = Cluster::at_level(LEVEL_3);
    let first = cluster.create();
    cluster.remove();
    let first_id = cluster.state.index;
    let second = cluster.create();
    cluster.remove();
    let third = cluster.create();

    assert!(cluster.undelete(None, false).unwrap_err().contains("--replace"));
    cluster.undelete(None, true).unwrap();
    assert_eq!(
        (cluster.live(), cluster.deleted()),
        (vec![second.clone()], vec![first.clone(), third.clone()])
    );

    cluster.undelete(Some(first_id), true).unwrap();
    assert_eq!((cluster.live(), cluster.deleted()), (vec![first], vec![third, second]));
}

#[test]
fn overwritten_volume_moves_to_the_trash() {
    let mut cluster = Cluster::at_level(LEVEL_3);
    let old = cluster.create();
    cluster.create();
    assert_eq!(cluster.deleted(), [old]);
}

#[test]
fn volume_overwritten_on_another_node_moves_to_the_trash() {
    let mut cluster = Cluster::at_level(1);
    cluster.apply(Action::RegisterNode(NodeFacts::plain(NodeId(2), "node-2"))).unwrap();
    cluster.state.feature_level = LEVEL_3;
    let old = cluster.create();

    let record = VolumeRecord { node: NodeId(2), created_at: Timestamp::from_unix_ms(100), ..old.clone() };
    cluster.change(VolumeChange::Overwrite { record, app_modified: 0 }).unwrap();
    assert_eq!((cluster.live(), cluster.deleted()), (vec![], vec![old.clone()]));

    cluster.undelete(None, true).unwrap();
    assert_eq!(cluster.live(), [old]);
}

#[test]
fn purge_bypasses_or_empties_the_trash() {
    let mut cluster = Cluster::at_level(LEVEL_3);
    let deleted = cluster.create();
    cluster.remove();
    cluster.create();

    cluster.change(VolumeChange::Purge(selection())).unwrap();
    assert_eq!((cluster.live(), cluster.deleted()), (vec![], vec![deleted]));

    cluster.change(VolumeChange::PurgeDeleted(selection())).unwrap();
    assert_eq!(cluster.deleted(), []);
}

#[test]
fn deleted_volume_expires_after_a_week() {
    let mut cluster = Cluster::at_level(LEVEL_3);
    cluster.create();
    cluster.remove();

    cluster.state.now = cluster.state.now.saturating_add(RETENTION);
    assert!(cluster.undelete(None, false).unwrap_err().contains("the trash has no volume shop/data"));

    let later = cluster.create();
    cluster.remove();
    assert_eq!(cluster.deleted(), [later]);
}

#[test]
fn reset_creates_a_new_volume_and_keeps_the_old_one_in_the_trash() {
    let mut cluster = Cluster::at_level(LEVEL_3);
    let old = cluster.create();

    cluster.change(VolumeChange::Reset(selection())).unwrap();

    let new = cluster.live().remove(0);
    assert!(new.created_at > old.created_at && new.modified > old.modified, "{new:?}");
    assert_eq!(cluster.deleted(), [old]);
}

#[test]
fn volume_that_is_replaced_while_its_node_is_down_never_expires() {
    for (level, status, kept) in [(5, NodeStatus::Down, 1), (5, NodeStatus::Up, 0), (4, NodeStatus::Down, 0)]
    {
        for is_import in [false, true] {
            let mut cluster = Cluster::with_two_nodes(level);
            let record = VolumeRecord { node: NodeId(2), ..cluster.create() };
            cluster.apply(Action::SetNodeStatus { node: NODE, status }).unwrap();

            let change = match is_import {
                true => VolumeChange::Overwrite { record, app_modified: 0 },
                false => VolumeChange::Restore(vec![record]),
            };
            cluster.change(change).unwrap();

            let next_year = cluster.state.now.saturating_add(RETENTION * 52);
            assert_eq!(cluster.state.deleted_volumes(next_year).count(), kept);
            assert_eq!(assignments(&cluster.state, NODE).protected_volumes().count(), kept);
        }
    }
}

#[test]
fn move_with_one_outdated_copy_moves_no_volume() {
    let mut cluster = Cluster::with_two_nodes(LEVEL_5);
    let mut record = VolumeRecord { modified: 0, ..cluster.create() };
    record.key.name = "media".into();
    cluster.apply(Action::Maintain(Maintenance::BindVolume { record, app_modified: 0 })).unwrap();
    let copy = |record| StagedCopy { record: VolumeRecord { node: NodeId(2), ..record }, app_modified: 0 };
    let copies: Vec<_> = cluster.live().into_iter().map(copy).collect();

    let mut outdated = copies.clone();
    outdated[1].record.modified -= 1;
    assert!(cluster.change(VolumeChange::Move(outdated)).unwrap_err().contains("shop/media.1"));
    assert_eq!(cluster.live().len(), 2);

    cluster.change(VolumeChange::Move(copies)).unwrap();
    assert_eq!(cluster.state.volumes_on(NodeId(2)).count(), 2);
    assert_eq!(cluster.deleted().len(), 2);
}

#[test]
fn swapping_with_a_protected_volume_protects_the_one_in_the_trash() {
    let mut cluster = Cluster::with_two_nodes(5);
    let record = VolumeRecord { node: NodeId(2), ..cluster.create() };
    cluster.apply(Action::SetNodeStatus { node: NODE, status: NodeStatus::Down }).unwrap();
    cluster.change(VolumeChange::Restore(vec![record])).unwrap();
    cluster.apply(Action::SetNodeStatus { node: NODE, status: NodeStatus::Up }).unwrap();

    for node in [NodeId(2), NODE] {
        cluster.undelete(None, true).unwrap();

        let next_year = cluster.state.now.saturating_add(RETENTION * 52);
        let kept: Vec<_> =
            cluster.state.deleted_volumes(next_year).map(|deleted| deleted.record.node).collect();
        assert_eq!(kept, [node]);
    }
}

#[test]
fn replaced_volume_outlasts_disk_pressure_for_a_week() {
    for (level, kept) in [(5, 0), (6, 1)] {
        for (is_import, is_removed_first) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut cluster = Cluster::at_level(level);
            let mut record = cluster.create();
            if is_removed_first {
                cluster.remove();
                record.modified = 0;
            }
            if is_import {
                cluster.create();
            } else {
                cluster.change(VolumeChange::Restore(vec![record])).unwrap();
            }

            assert_eq!(assignments(&cluster.state, NODE).replaced_volumes().count(), kept);
            assert_eq!(cluster.state.deleted_volumes(cluster.state.now.saturating_add(RETENTION)).count(), 0);
        }
    }
}

#[test]
fn copy_of_imported_data_is_newer_only_once_it_has_been_in_use() {
    const HOUR_MS: u64 = 3_600_000;
    for (used_ms, named) in [(1000, "1970-01-01T02:00:00Z"), (2 * HOUR_MS, "1970-01-01T04:00:00Z")] {
        let mut cluster = Cluster::at_level(6);
        let key = cluster.create().key;
        for at_ms in [2 * HOUR_MS, 2 * HOUR_MS + used_ms] {
            cluster.state.now = Timestamp::from_unix_ms(at_ms);
            let record = VolumeRecord { created_at: cluster.state.now, ..cluster.live().remove(0) };
            cluster.apply(Action::Maintain(Maintenance::BindVolume { record, app_modified: 0 })).unwrap();
        }

        let notes = cluster.state.describe_newer_copies(&key, HOUR_MS, cluster.state.now);
        assert!(matches!(&notes[..], [note] if note.contains(named)), "{notes:?}");
    }
}

#[test]
fn copy_of_a_moved_volume_is_newer_at_once() {
    let mut cluster = Cluster::with_two_nodes(6);
    let original = cluster.create();
    let key = original.key.clone();

    cluster.state.now = Timestamp::from_unix_ms(2000);
    let record = VolumeRecord { node: NodeId(2), created_at: cluster.state.now, ..original };
    cluster.change(VolumeChange::Move(vec![StagedCopy { record, app_modified: 0 }])).unwrap();
    cluster.state.now = Timestamp::from_unix_ms(3000);
    cluster.remove();

    assert_eq!(cluster.state.deleted_volumes(cluster.state.now).count(), 2);
    assert!(cluster.state.copies_of_replacements(&key, 1000, cluster.state.now).is_empty());
}

#[test]
fn original_of_a_moved_volume_is_the_fallback_when_the_new_node_dies() {
    let mut cluster = Cluster::with_two_nodes(6);
    let record = VolumeRecord { node: NodeId(2), ..cluster.create() };
    let key = record.key.clone();
    cluster.state.now = record.created_at;
    cluster.change(VolumeChange::Move(vec![StagedCopy { record, app_modified: 0 }])).unwrap();
    assert!(losses(&cluster.state, NODE).is_empty());

    cluster.apply(Action::SetNodeStatus { node: NodeId(2), status: NodeStatus::Down }).unwrap();
    let state = &cluster.state;
    let command = state.best_fallback(&key, state.now).unwrap().restore_command(state);
    assert_eq!(command.unwrap(), "nodectl volume undelete shop/data.1 --id 5 --replace");
    assert_eq!(losses(state, NODE), ["lost-last-copy:shop/data.1"]);
}

#[test]
fn original_of_a_moved_volume_outlasts_disk_pressure_once_the_new_node_dies() {
    for (level, kept) in [(5, 0), (6, 1)] {
        let mut cluster = Cluster::with_two_nodes(level);
        let record = VolumeRecord { node: NodeId(2), ..cluster.create() };
        cluster.change(VolumeChange::Move(vec![StagedCopy { record, app_modified: 0 }])).unwrap();
        assert_eq!(assignments(&cluster.state, NODE).replaced_volumes().count(), 0);

        cluster.apply(Action::SetNodeStatus { node: NodeId(2), status: NodeStatus::Down }).unwrap();
        assert_eq!(assignments(&cluster.state, NODE).replaced_volumes().count(), kept);
        assert!(!cluster.state.trash.values().any(|deleted| deleted.is_rejected()));
    }
}

#[test]
fn removed_volume_outlasts_disk_pressure_once_its_restore_is_queued() {
    for (level, slot, kept) in [(5, 1, 0), (6, 1, 1), (6, 2, 0)] {
        let mut cluster = Cluster::at_level(level);
        let target = VolumeKey { slot, ..cluster.create().key };
        cluster.remove();

        let job = serde_json::json!({ "task": { "restore": [{ "target": target }] } });
        cluster
            .apply(Action::ChangeSettings(vec![SettingChange::set("backup/operation/1", job.to_string())]))
            .unwrap();
        assert_eq!(assignments(&cluster.state, NODE).replaced_volumes().count(), kept);
    }
}

#[test]
fn original_of_a_moved_volume_never_expires_if_the_new_node_stays_down() {
    for (level, age_hours, outage_minutes, kept) in
        [(5, 0, 90, 0), (6, 0, 5, 0), (6, 0, 90, 1), (6, 160, 5, 1)]
    {
        let mut cluster = Cluster::with_two_nodes(level);
        let record = VolumeRecord { node: NodeId(2), ..cluster.create() };
        cluster.change(VolumeChange::Move(vec![StagedCopy { record, app_modified: 0 }])).unwrap();
        cluster.state.now = cluster.state.now.saturating_add(Duration::from_hours(age_hours));
        cluster.apply(Action::SetNodeStatus { node: NodeId(2), status: NodeStatus::Down }).unwrap();

        cluster.state.now = cluster.state.now.saturating_add(Duration::from_mins(outage_minutes));
        cluster.apply(Action::ChangeSettings(vec![SettingChange::set("backup/queue", "")])).unwrap();

        let next_year = cluster.state.now.saturating_add(RETENTION * 52);
        assert_eq!(cluster.state.deleted_volumes(next_year).count(), kept);
    }
}

#[test]
fn entry_keeps_its_expiry_on_another_node_and_is_unlisted_once_that_evicts_it() {
    let mut cluster = Cluster::with_two_nodes(9);
    let original = cluster.create();
    cluster.remove();
    let before = cluster.state.trash.values().next().unwrap().clone();
    cluster.state.now = cluster.state.now.saturating_add(Duration::from_hours(24));

    let copy = VolumeRecord { node: NodeId(2), ..original.clone() };
    cluster.change(VolumeChange::MoveDeleted { copy: copy.clone(), id: before.id }).unwrap();
    cluster.change(VolumeChange::Evict(original)).unwrap();
    let listed: Vec<_> = cluster.state.trash.values().map(|it| (it.record.node, it.expires_at())).collect();
    assert_eq!(listed, [(NodeId(2), before.expires_at())]);

    cluster.change(VolumeChange::Evict(copy)).unwrap();
    assert!(cluster.state.trash.is_empty());
}
