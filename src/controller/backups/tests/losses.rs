//! The inventory, and the losses that the removal of a node or a tenant needs consent to.

use super::*;
use nodectl_model::app::volume::trash::StagedCopy;
use nodectl_model::database::archive::Archive;
use nodectl_model::database::{Database, Engine, Origin};
use nodectl_model::finding::Finding;
use nodectl_model::ids::TenantName;
use nodectl_model::inventory::{self, Removal};
use nodectl_model::time::Timestamp;
use nodectl_operations::node_leave;
use std::sync::Arc;

impl Cluster {
    fn removal_losses(&self, node: NodeId) -> Vec<Finding> {
        self.world.state.losses(&Removal::Node(node), self.world.state.now)
    }

    fn leave_losses(&self, node: NodeId) -> Vec<Finding> {
        let state = &self.world.state;
        node_leave::losses(state, &node_leave::plan(state, &state.nodes[&node], false))
    }

    fn take_down(&mut self, node: NodeId) {
        self.world.advance(Duration::from_secs(60));
        self.act(Action::SetNodeStatus { node, status: NodeStatus::Down });
    }

    fn remove_app_with_volumes(&mut self) {
        self.act(Action::RemoveApp { app: key("shop"), volumes: true });
        self.schedule();
    }

    /// Makes `shop` a Postgres database, whose archive on `holder` is its only backup.
    pub(super) fn turn_into_database(&mut self, holder: NodeId) -> Archive {
        let state = &self.world.state;
        let database = Database {
            key: key("shop"),
            id: "1".repeat(32),
            engine: Engine::Postgres,
            major: 18,
            members: 1,
            skipped_slots: 0,
            origin: Origin::Empty,
            set_aside_from: None,
            own: Default::default(),
            masks: Default::default(),
            attachments: BTreeMap::new(),
            roles: Default::default(),
            created_at: Timestamp::default(),
            modified: 0,
        };
        let archive = Archive {
            path: format!("databases/default/shop/1.built-in.{holder}"),
            scope: state.archive_scope(&self.store),
            earliest_ms: Some(state.now.unix_ms),
            latest_ms: Some(state.now.unix_ms),
            ..Archive::default()
        };

        let mut changes = state.repository_removal("volumes/default/shop/data.1");
        changes.push(archive.write(state, &database));
        self.act(Action::ChangeSettings(changes));
        self.world.state.databases.insert(key("shop"), Arc::new(database));
        archive
    }
}

fn ids(findings: &[Finding]) -> Vec<String> {
    findings.iter().map(Finding::id).collect()
}

#[test]
fn inventory_has_the_place_expiry_and_guarantee_of_each_copy() {
    let mut cluster = Cluster::with_built_in_store();
    cluster.world.advance(DAY);
    cluster.work();

    let state = &cluster.world.state;
    let mut rows = Vec::new();
    for copy in state.inventory(state.now) {
        let is_backup = matches!(copy.kind, inventory::Kind::Backup(_));
        let is_on_holder = copy.place == inventory::Place::Node(cluster.holder());
        let days = copy.expires_at.map(|expiry| expiry.since(copy.at).as_secs() / 86_400);
        rows.push((is_backup, is_on_holder, days, copy.is_last, copy.is_guaranteed));
    }
    rows.sort();
    assert_eq!(
        rows,
        [
            (false, false, None, true, true),
            (true, true, None, false, true),
            (true, true, Some(7), false, false)
        ]
    );
}

#[test]
fn removed_node_names_its_volume_with_the_command_that_recovers_it() {
    let mut cluster = Cluster::with_built_in_store();
    let home = cluster.home("data");
    cluster.take_down(home);

    let findings = cluster.removal_losses(home);
    assert_eq!(ids(&findings), ["stranded-volume:shop/data.1"]);
    let refusal = inventory::refusal(&findings, &[], "--yes").unwrap();
    assert!(refusal.contains("run `nodectl backups restore shop/data.1 --id "), "{refusal}");
    assert!(refusal.ends_with("add --yes, or only --accept stranded-volume:shop/data.1"), "{refusal}");
    assert_eq!(inventory::refusal(&findings, &["stranded-volume".into()], "--yes"), None);
    assert!(inventory::refusal(&findings, &["lost-backup".into()], "--yes").is_some());
}

#[test]
fn holder_has_unexpired_backups_and_then_the_last_copy_of_a_volume_whose_node_dies() {
    let mut cluster = Cluster::with_built_in_store();
    let holder = cluster.holder();
    assert_eq!(ids(&cluster.removal_losses(holder)), ["lost-backup:shop/data.1"]);

    cluster.take_down(cluster.home("data"));
    assert_eq!(ids(&cluster.leave_losses(holder)), ["lost-last-copy:shop/data.1"]);
}

#[test]
fn holder_has_the_last_copy_of_a_database_whose_node_dies() {
    let mut cluster = Cluster::with_built_in_store();
    let holder = cluster.holder();
    cluster.take_down(cluster.home("data"));
    cluster.turn_into_database(holder);

    let findings = cluster.leave_losses(holder);
    assert_eq!(ids(&findings), ["lost-last-copy:shop"]);
    assert!(
        findings[0].sentence().ends_with("to restore it first, run `nodectl db restore shop --name NEW`")
    );
}

#[test]
fn archive_of_a_removed_database_counts_until_it_expires() {
    let mut cluster = Cluster::with_built_in_store();
    let holder = cluster.holder();
    cluster.turn_into_database(holder);
    cluster.world.state.databases.clear();

    let ids_after = |days: u32| {
        let state = &cluster.world.state;
        ids(&state.losses(&Removal::Node(holder), state.now.saturating_add(days * DAY)))
    };
    assert_eq!(ids_after(7), ["lost-backup:shop"]);
    assert!(ids_after(8).is_empty());
}

#[test]
fn removed_volume_needs_consent_until_it_expires_from_the_trash() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let home = cluster.home("data");
    cluster.remove_app_with_volumes();
    assert_eq!(ids(&cluster.removal_losses(home)), ["lost-trash:shop/data.1"]);
    assert!(cluster.leave_losses(home).is_empty(), "another node takes it");

    let state = &cluster.world.state;
    assert_eq!(state.trash_to_move(home, state.now).len(), 1);
    assert!(state.losses(&Removal::Node(home), state.now.saturating_add(7 * DAY)).is_empty());
    assert!(state.losses(&Removal::Tenant(&TenantName::new("billing").unwrap()), state.now).is_empty());
}

#[test]
fn purge_of_a_tenant_names_its_trash_and_its_backups() {
    let mut cluster = Cluster::with_built_in_store();
    cluster.remove_app_with_volumes();

    let state = &cluster.world.state;
    let findings = state.losses(&Removal::Tenant(&TenantName::default_tenant()), state.now);
    assert_eq!(ids(&findings), ["lost-trash:shop/data.1", "lost-backup:shop/data.1"]);
}

#[test]
fn node_leaves_without_consent_before_and_after_its_volume_moves() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let home = cluster.home("data");
    let other = *cluster.world.state.nodes.keys().find(|id| **id != home).unwrap();
    assert!(cluster.leave_losses(home).is_empty());
    assert!(cluster.leave_losses(other).is_empty());

    cluster.act(Action::SetStopped { app: key("shop"), stopped: true });
    cluster.schedule();
    let state = &cluster.world.state;
    let original = VolumeRecord::clone(&state.volumes[&volume("data")]);
    let record = VolumeRecord { node: other, created_at: state.now, ..original };
    let copy = StagedCopy { record, app_modified: state.app(&key("shop")).unwrap().modified };
    cluster.act(Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::Move(vec![copy]))));

    assert_eq!(cluster.world.state.trash.len(), 1);
    assert!(cluster.leave_losses(home).is_empty());
}

#[test]
fn backups_follow_each_leaving_keeper_and_are_forgotten_once_they_have_expired() {
    let mut cluster = Cluster::with_built_in_store();
    let holder = cluster.holder();
    let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 };
    let second = cluster.world.add_node("node-3", "a", capacity);
    let third = cluster.world.add_node("node-4", "a", capacity);
    let first_id = cluster.world.state.latest_backup(&volume("data")).unwrap().id;
    let has_first = |cluster: &Cluster| {
        let backups = cluster.world.state.catalogue(&cluster.series("data").repository);
        backups.iter().any(|backup| backup.id == first_id)
    };
    assert!(cluster.leave_losses(holder).is_empty());

    for (leaving, keeper) in [(holder, second), (second, third)] {
        cluster.act(Action::ChangeSettings(cluster.world.state.hand_over_backups(leaving, keeper)));
        cluster.act(Action::RemoveNode { node: leaving, leaving: true });
        assert!(has_first(&cluster));
        assert_eq!(cluster.world.state.keeper_of(holder).unwrap().id, keeper);
    }
    assert_eq!(ids(&cluster.removal_losses(third)), ["lost-backup:shop/data.1"]);

    cluster.world.advance(9 * DAY);
    assert_eq!(cluster.world.state.spent_former_holders(cluster.world.now).len(), 1, "the only backup stays");
    cluster.snapshots.clear();
    cluster.work();
    assert_eq!(cluster.world.state.spent_former_holders(cluster.world.now).len(), 2);
}

#[test]
fn holder_needs_consent_to_leave_a_cluster_that_is_not_upgraded_yet() {
    let mut cluster = Cluster::with_built_in_store();
    cluster.world.state.feature_level = 8;

    let findings = cluster.leave_losses(cluster.holder());
    assert_eq!(ids(&findings), ["lost-backup:shop/data.1"]);
    assert!(
        findings[0].text.ends_with("(1 backup), which cannot move: that needs nodectl 0.9 on every node")
    );
}
