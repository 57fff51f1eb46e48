//! Drives the pure parts of the loop against the real state machine and scheduler, with a store in memory.

use super::operation::{Operation, Task, enqueue};
use super::plan::{Job, Work, plan};
use super::series::{Series, Status};
use super::{Outcome, record, restore};
use nodectl_model::app::trash::{Selection, VolumeChange};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::{STORE_KEY, Store, Subject};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::features::LEVEL_4;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::instance::Desired;
use nodectl_model::resources::Resources;
use nodectl_proto::v1;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_scheduler::testing::{World, key};
use std::collections::BTreeMap;
use std::time::Duration;

const DAY: Duration = Duration::from_secs(86_400);

struct Cluster {
    world: World,
    store: Store,
    snapshots: BTreeMap<Subject, Vec<v1::StoredSnapshot>>,
    is_broken: bool,
    /// Refuses to delete snapshots.
    is_locked: bool,
    /// Fails every backup that includes it.
    without_data: Option<Subject>,
    /// Of the next snapshots.
    size_bytes: u64,
    consistency: v1::SnapshotConsistency,
}

fn volume(name: &str) -> VolumeKey {
    VolumeKey { app: key("shop"), name: name.into(), slot: 1 }
}

impl Cluster {
    /// Two nodes, and the app `shop` with these volumes.
    fn new(volumes: &str) -> Self {
        let mut world = World::new();
        let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 };
        world.add_node("node-1", "a", capacity);
        world.add_node("node-2", "a", capacity);
        world.state.feature_level = LEVEL_4;

        let text = format!("app = 'shop'\n[process.db]\nvolumes = [{volumes}]");
        world.deploy("shop", nodectl_model::manifest::parse("nodectl.toml", &text).unwrap().spec, false);
        let store = Store {
            url: "/backups".into(),
            owner: "own".into(),
            is_on: true,
            set_at_ms: world.now.unix_ms,
            ..Store::default()
        };
        world.act(Action::ChangeSettings(vec![SettingChange::json(STORE_KEY, &store)]));

        let mut cluster = Self {
            world,
            store,
            snapshots: BTreeMap::new(),
            is_broken: false,
            is_locked: false,
            without_data: None,
            size_bytes: 0,
            consistency: v1::SnapshotConsistency::Paused,
        };
        cluster.schedule();
        cluster
    }

    fn schedule(&mut self) {
        for _ in 0..5 {
            let plan = self.world.plan();
            self.world.apply(&plan);
            self.world.all_gone();
            self.world.all_ready();
        }
    }

    fn act(&mut self, action: Action) {
        self.world.act(action).into_result().unwrap();
    }

    fn begin(&mut self, running: &[Job]) -> Vec<Job> {
        let now_ms = self.world.now.unix_ms;
        self.act(record::clean_up(&self.world.state, running, now_ms).into_action());

        let jobs = plan(&self.world.state, running, now_ms);
        for job in &jobs {
            self.act(record::begin(&self.world.state, job).into_action());
        }
        jobs
    }

    /// Runs jobs until none is due, and returns their names.
    fn work(&mut self) -> Vec<&'static str> {
        let mut names = Vec::new();
        loop {
            let jobs = self.begin(&[]);
            if jobs.is_empty() {
                return names;
            }
            for job in jobs {
                let outcome = self.execute(&job);
                self.act(
                    record::finish(&self.world.state, &job, &outcome, self.world.now.unix_ms).into_action(),
                );
                names.push(job.work.name());
            }
            assert!(names.len() < 20, "the loop does not come to rest: {names:?}");
        }
    }

    fn execute(&mut self, job: &Job) -> Outcome {
        if self.is_broken {
            return Err(v1::BackupJobFailure::new(Kind::StoreFull, "the store is full"));
        }

        if job.work == Work::BackUp && self.without_data.as_ref().is_some_and(|it| job.subjects.contains(it))
        {
            return Err(v1::BackupJobFailure::new(Kind::NoData, "it has never held data"));
        }

        let mut reply = v1::BackupJobReply::default();
        if let Work::PruneOrphan(_, ids) = &job.work {
            reply.snapshots =
                self.snapshots.values().flatten().filter(|it| !ids.contains(&it.id)).cloned().collect();
        }
        for subject in &job.subjects {
            let stored = self.snapshots.entry(subject.clone()).or_default();
            if let Work::Prune(ids) = &job.work {
                stored.retain(|snapshot| self.is_locked || !ids.contains(&snapshot.id));
                reply.protected = if self.is_locked { ids.clone() } else { Vec::new() };
            }
            if job.work != Work::BackUp {
                reply.snapshots = stored.clone();
                continue;
            }

            stored.push(v1::StoredSnapshot {
                id: format!("{:x}", self.world.state.index),
                time_ms: job.started_ms,
                size_bytes: self.size_bytes,
                consistency: self.consistency.into(),
                labels: super::execute::labels(&self.world.state, job, subject),
                ..Default::default()
            });
            reply.snapshots.extend(stored.last().cloned());
        }
        Ok(reply)
    }

    fn series(&self, name: &str) -> Series {
        Series::of(&self.world.state, &self.store, &Subject::Volume(volume(name)), self.world.now.unix_ms)
    }

    fn queue(&mut self, task: Task) -> String {
        let (state, now_ms) = (&self.world.state, self.world.now.unix_ms);
        let (operations, changes) = enqueue(state, vec![task], || state.index.to_string(), now_ms).unwrap();
        self.act(Action::ChangeSettings(changes));
        operations[0].id.clone()
    }

    fn plan_restore(&self, name: &str) -> Result<restore::Plan, String> {
        let request = restore::Request { sources: vec![volume(name)], ..Default::default() };
        restore::plan(&self.world.state, &self.store, &request).map_err(|refusal| refusal.to_string())
    }

    /// Commits the restores, as if their copies were staged.
    fn commit(&mut self, plan: restore::Plan) {
        for task in plan.tasks {
            let Task::Restore(replacements) = task else { panic!("{task:?} is no restore") };
            let records = replacements.into_iter().map(|it| VolumeRecord {
                key: it.target,
                process: it.process,
                node: it.node,
                created_at: self.world.now,
                modified: it.replaces,
                former_apps: Vec::new(),
            });
            let change = VolumeChange::Restore(records.collect());
            self.act(Action::Maintain(Maintenance::ChangeVolumes(change)));
        }
    }

    /// The time of the backup that a restore of `data` chooses, and the notes.
    fn choice(&self) -> (u64, String) {
        let plan = self.plan_restore("data").unwrap();
        let [Task::Restore(replacements)] = &plan.tasks[..] else { panic!("{plan:?}") };
        (replacements[0].backup.at_ms, plan.notes.join("\n"))
    }

    fn reset_data(&mut self) {
        let selection = Selection { app: key("shop"), name: "data".into(), slot: None, id: None };
        self.act(Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::Reset(selection))));
        self.schedule();
    }

    fn home(&self, name: &str) -> NodeId {
        self.world.state.volumes[&volume(name)].node
    }
}

#[test]
fn volumes_of_an_instance_are_backed_up_together_at_once_and_then_daily() {
    let mut cluster =
        Cluster::new("'data:/data', 'wal:/wal', { name = 'cache', path = '/c', backup = false }");
    assert_eq!(cluster.series("data").status(), Status::Missing);

    assert_eq!(cluster.work(), ["discover", "list", "list", "backup"]);
    assert_eq!(["data", "wal", "cache"].map(|name| cluster.series(name).repository.count), [1, 1, 0]);
    assert_eq!(cluster.series("cache").status(), Status::OptedOut);

    for _ in 0..40 {
        cluster.world.advance(DAY);
        assert_eq!(cluster.work().iter().filter(|name| **name == "backup").count(), 1);
    }
    assert_eq!((cluster.series("data").status(), cluster.series("data").repository.count), (Status::Ok, 30));
}

#[test]
fn backup_that_the_store_protects_is_pruned_a_day_later_without_an_alert() {
    let mut cluster = Cluster::new("{ name = 'data', path = '/data', backup = { retention = '2d' } }");
    cluster.work();
    cluster.is_locked = true;
    for _ in 0..4 {
        cluster.world.advance(DAY);
        cluster.work();
    }
    let series = cluster.series("data");
    assert_eq!(
        (series.status(), series.repository.count, series.repository.upkeep_failure),
        (Status::Ok, 5, None)
    );

    cluster.is_locked = false;
    cluster.world.advance(DAY);
    cluster.work();
    assert_eq!(cluster.series("data").repository.count, 2);
}

#[test]
fn backups_at_the_former_endpoint_have_not_vanished() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();

    cluster.world.advance(Duration::from_secs(60));
    cluster.snapshots.clear();
    (cluster.store.moves, cluster.store.set_at_ms) = (1, cluster.world.now.unix_ms);
    cluster.act(Action::ChangeSettings(vec![SettingChange::json(STORE_KEY, &cluster.store)]));
    cluster.work();

    let series = cluster.series("data");
    assert_eq!((series.status(), series.repository.count), (Status::Ok, 1));
}

#[test]
fn a_retry_takes_the_other_volumes_of_the_instance_along() {
    let mut cluster = Cluster::new("'data:/data', 'wal:/wal'");
    cluster.work();
    cluster.is_broken = true;
    cluster.queue(Task::BackUp(vec![Subject::Volume(volume("wal"))]));
    cluster.work();

    cluster.is_broken = false;
    cluster.world.advance(Duration::from_secs(30));
    cluster.work();

    assert_eq!(["data", "wal"].map(|name| cluster.series(name).repository.count), [2, 2]);
}

#[test]
fn a_volume_that_keeps_failing_does_not_hold_back_the_others() {
    let mut cluster = Cluster::new("'data:/data', 'new:/new'");
    cluster.without_data = Some(Subject::Volume(volume("new")));

    for _ in 0..3 {
        cluster.work();
        cluster.world.advance(Duration::from_secs(60));
    }

    assert_eq!(["data", "new"].map(|name| cluster.series(name).status()), [Status::Ok, Status::Missing]);
}

#[test]
fn volumes_of_an_instance_are_copied_together_again_after_an_outage_of_the_store() {
    let mut cluster = Cluster::new("'data:/data', 'wal:/wal'");
    cluster.work();
    cluster.is_broken = true;
    for wait in [DAY, Duration::from_secs(30)] {
        cluster.world.advance(wait);
        cluster.work();
    }

    cluster.is_broken = false;
    cluster.world.advance(Duration::from_secs(60));
    cluster.work();

    // The snapshots of one job have the same id in this store.
    let [data, wal] = ["data", "wal"].map(|name| cluster.series(name).repository.latest.unwrap());
    assert_eq!((data.id, data.at_ms), (wal.id, cluster.world.now.unix_ms));
}

#[test]
fn failures_back_off_keep_the_last_backup_and_end_by_themselves() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    cluster.is_broken = true;
    cluster.world.advance(100 * DAY);

    assert_eq!(cluster.work(), ["backup", "list"]);
    assert_eq!(cluster.series("data").problem().as_deref(), Some("the store is full"));
    cluster.world.advance(Duration::from_secs(30));
    assert_eq!(cluster.work().len(), 2);
    cluster.world.advance(Duration::from_secs(30));
    assert!(cluster.work().is_empty());
    assert_eq!(cluster.series("data").repository.count, 1);

    cluster.is_broken = false;
    cluster.world.advance(Duration::from_secs(30));
    assert_eq!(cluster.work(), ["list", "backup", "prune"]);
    assert_eq!(cluster.series("data").status(), Status::Ok);
}

#[test]
fn a_new_leader_adopts_an_unrecorded_backup_and_repeats_the_operation() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let task = Task::BackUp(vec![Subject::Volume(volume("data"))]);
    let id = cluster.queue(task.clone());
    assert_eq!(cluster.queue(task), id);

    let running = cluster.begin(&[]);
    cluster.queue(Task::Verify(Subject::Volume(volume("data"))));
    assert!(cluster.begin(&running).is_empty(), "a repository has one job at a time");
    cluster.execute(&running[0]).unwrap();

    assert_eq!(cluster.work().len(), 3);
    assert_eq!(cluster.series("data").repository.count, 3);
    assert_eq!(Operation::get(&cluster.world.state, &id).unwrap().status(), "done");
}

#[test]
fn a_restored_cluster_lists_the_store_again_and_drops_queued_operations() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let subject = Subject::Volume(volume("data"));
    let ids = vec![cluster.snapshots[&subject][0].id.clone()];
    cluster.queue(Task::Remove { subject, ids });

    cluster.world.state.incarnation += 1;
    assert!(super::is_reading_store(&cluster.world.state));
    assert!(cluster.choice().1.contains("may have newer backups"));

    assert_eq!(cluster.work(), ["discover", "list"]);
    assert!(!super::is_reading_store(&cluster.world.state));
    assert_eq!(cluster.series("data").repository.count, 1);
}

#[test]
fn backups_that_vanish_from_the_store_are_reported_and_made_again() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    cluster.snapshots.clear();

    let id = cluster.queue(Task::Verify(Subject::Volume(volume("data"))));

    assert_eq!(cluster.work(), ["verify", "backup"]);
    assert_eq!(Operation::get(&cluster.world.state, &id).unwrap().error, "1 backup vanished from the store");
    assert_eq!(cluster.series("data").status(), Status::Failed);
}

#[test]
fn the_last_backup_outlives_its_app_and_can_be_restored() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();

    cluster.act(Action::RemoveApp { app: key("shop"), volumes: true });
    cluster.schedule();
    cluster.world.advance(1000 * DAY);
    cluster.work();

    assert_eq!(
        (cluster.series("data").status(), cluster.series("data").repository.count),
        (Status::Deleted, 1)
    );
    cluster.commit(cluster.plan_restore("data").unwrap());
    assert!(cluster.world.state.volumes.contains_key(&volume("data")));
}

#[test]
fn a_volume_that_starts_empty_again_is_backed_up_but_a_restore_still_finds_its_old_data() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let old_ms = cluster.world.now.unix_ms;
    cluster.world.advance(100 * DAY);

    cluster.reset_data();
    assert_eq!(cluster.series("data").status(), Status::Missing);
    assert_eq!(cluster.work(), ["backup"]);

    let (at_ms, notes) = cluster.choice();
    assert_eq!(at_ms, old_ms);
    assert!(notes.contains("is from before shop/data.1 was created again"), "{notes}");

    cluster.world.advance(DAY);
    assert_eq!(cluster.work(), ["backup", "prune"]);
    assert_eq!(cluster.choice(), (cluster.world.now.unix_ms, String::new()));
}

#[test]
fn a_lost_volume_does_not_get_the_data_of_an_earlier_one() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    cluster.world.advance(DAY);
    cluster.reset_data();

    cluster.act(Action::SetNodeStatus { node: cluster.home("data"), status: NodeStatus::Down });

    assert!(cluster.plan_restore("data").unwrap_err().contains("all of an earlier volume"));
}

#[test]
fn restored_data_is_backed_up_at_once() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    cluster.world.advance(Duration::from_secs(60));

    cluster.commit(cluster.plan_restore("data").unwrap());
    cluster.schedule();

    assert_eq!(cluster.work(), ["backup"]);
    assert_eq!(cluster.choice(), (cluster.world.now.unix_ms, String::new()));
}

#[test]
fn a_restore_skips_the_backups_of_another_copy_of_the_cluster() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let (subject, own_ms) = (Subject::Volume(volume("data")), cluster.world.now.unix_ms);
    let stored = cluster.snapshots.get_mut(&subject).unwrap();
    let mut foreign = v1::StoredSnapshot { id: "f0".into(), time_ms: own_ms + 1, ..stored[0].clone() };
    foreign.labels.insert("writer".into(), "copy".into());
    stored.push(foreign);

    cluster.queue(Task::Verify(subject));
    cluster.work();

    let note = "a newer backup of shop/data.1 is from another copy of this cluster: --id f0 restores it";
    assert_eq!(cluster.choice(), (own_ms, note.to_owned()));
}

#[test]
fn the_backup_from_before_a_volume_shrank_stays_until_the_data_returns() {
    let mut cluster = Cluster::new("'data:/data'");
    let start_ms = cluster.world.now.unix_ms;
    let oldest_ms = |cluster: &Cluster| cluster.snapshots[&Subject::Volume(volume("data"))][0].time_ms;
    cluster.size_bytes = 5_000_000;
    cluster.work();

    cluster.size_bytes = 100;
    for _ in 0..40 {
        cluster.world.advance(DAY);
        cluster.work();
    }
    let shrinkage = cluster.series("data").repository.shrinkage.unwrap();
    assert_eq!((shrinkage.before.at_ms, shrinkage.at_ms), (start_ms, start_ms + 86_400_000));
    assert_eq!(oldest_ms(&cluster), start_ms);

    cluster.size_bytes = 4_000_000;
    cluster.world.advance(DAY);
    cluster.work();
    assert_eq!(cluster.series("data").repository.shrinkage, None);
    assert!(oldest_ms(&cluster) > start_ms);
}

#[test]
fn the_state_from_before_a_change_is_kept_for_three_days() {
    let mut cluster = Cluster::new("");
    cluster.world.state.recovery_key = Some([1; 32]);
    let change = |cluster: &mut Cluster, wait: Duration| {
        cluster.world.advance(wait);
        cluster.act(Action::ChangeSettings(vec![SettingChange::set("ingress/domain", "example.test")]));
        cluster.work();
        cluster.world.now.unix_ms
    };
    let is_kept =
        |cluster: &Cluster, ms: u64| cluster.snapshots[&Subject::Cluster].iter().any(|it| it.time_ms == ms);

    change(&mut cluster, Duration::ZERO);
    let good_ms = change(&mut cluster, Duration::from_secs(300));
    change(&mut cluster, Duration::from_secs(5 * 3600));

    change(&mut cluster, 2 * DAY);
    assert!(is_kept(&cluster, good_ms));
    change(&mut cluster, DAY);
    assert!(!is_kept(&cluster, good_ms));
}

#[test]
fn a_lost_volume_without_backups_by_choice_starts_empty_beside_the_restored_one() {
    let mut cluster = Cluster::new("'data:/data', { name = 'cache', path = '/c', backup = false }");
    cluster.work();
    let lost = cluster.home("data");
    cluster.act(Action::SetNodeStatus { node: lost, status: NodeStatus::Down });

    let plan = cluster.plan_restore("data").unwrap();
    assert_eq!((plan.tasks.len(), plan.notes.len()), (1, 0), "{plan:?}");
    cluster.commit(plan);
    cluster.schedule();

    assert!(cluster.world.state.instances().any(|it| it.node != lost && it.is_ready()));
}

#[test]
fn a_removed_tenants_repository_without_a_record_is_found_and_expires() {
    let mut cluster = Cluster::new("");
    let labels = [("expires_ms".to_owned(), "1".to_owned())].into();
    let snapshot = v1::StoredSnapshot { id: "a".into(), labels, ..Default::default() };
    cluster.snapshots.insert(Subject::Cluster, vec![snapshot]);

    let discovery = cluster.begin(&[]).remove(0);
    let found =
        v1::BackupJobReply { repositories: vec!["volumes/gone.1/shop/data.1".into()], ..Default::default() };
    cluster.act(
        record::finish(&cluster.world.state, &discovery, &Ok(found), cluster.world.now.unix_ms).into_action(),
    );
    cluster.work();
    assert_eq!(cluster.world.state.repository_paths().count(), 1);

    cluster.world.advance(30 * DAY);
    assert_eq!(cluster.work(), ["prune"]);
    assert_eq!(cluster.world.state.repository_paths().count(), 0);
}

#[test]
fn a_restore_stops_the_writer_before_its_successor_starts_and_keeps_the_old_data() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let old = cluster.world.state.instances().next().unwrap().id;

    cluster.commit(cluster.plan_restore("data").unwrap());
    let plan = cluster.world.plan();
    cluster.world.apply(&plan);

    let instances: Vec<_> = cluster.world.state.instances().map(|it| (it.id, it.desired)).collect();
    assert_eq!(instances, [(old, Desired::Stop)]);
    assert_eq!(cluster.world.state.trash.len(), 1);
    cluster.schedule();
    assert!(cluster.world.state.instances().any(|it| it.id != old && it.is_ready()));
}

#[test]
fn lost_volumes_are_restored_on_one_node_and_stay_there_when_the_old_node_returns() {
    let mut cluster = Cluster::new("'data:/data', 'wal:/wal'");
    cluster.work();
    let lost = cluster.home("data");
    cluster.act(Action::SetNodeStatus { node: lost, status: NodeStatus::Down });
    cluster.world.advance(2 * DAY);
    assert!(cluster.work().is_empty());
    assert_eq!(cluster.series("data").status(), Status::Late);

    cluster.commit(cluster.plan_restore("data").unwrap());
    cluster.schedule();
    cluster.act(Action::SetNodeStatus { node: lost, status: NodeStatus::Up });
    cluster.schedule();

    let nodes: Vec<NodeId> = cluster.world.state.instances().map(|instance| instance.node).collect();
    assert_eq!((nodes, cluster.home("wal")), (vec![cluster.home("data")], cluster.home("data")));
    assert_ne!(cluster.home("data"), lost);
}

#[test]
fn a_restore_that_would_leave_the_instance_without_a_place_is_refused() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let node = cluster.home("data");
    let (cordoned, draining) = (Some(true), None);
    cluster.act(Action::SetNodeMode { node, cordoned, draining, drain_deadline: None, drain_parallel: None });

    assert!(cluster.plan_restore("data").unwrap_err().contains("cordoned"));
}

#[test]
fn a_removed_tenants_last_backup_expires_after_one_more_retention() {
    let mut cluster = Cluster::new("");
    cluster.work();
    let (path, state) = ("volumes/gone.1/shop/data.1", &cluster.world.state);
    let backups = [nodectl_model::backup::Backup { id: "a".into(), expires_at_ms: 1, ..Default::default() }];
    let mut changes = state.catalogue_changes(path, &backups);
    changes.push(
        nodectl_model::backup::Repository { count: 1, ..state.repository_at(&cluster.store, path) }.write(),
    );
    cluster.act(Action::ChangeSettings(changes));
    assert!(cluster.work().is_empty());

    cluster.world.advance(Duration::from_millis(cluster.store.retention_ms) - DAY);
    assert!(cluster.work().is_empty());

    cluster.world.advance(DAY);
    cluster.is_broken = true;
    assert_eq!(cluster.work(), ["prune"]);
    cluster.world.advance(DAY);
    cluster.is_broken = false;
    assert_eq!(cluster.work(), ["prune"]);
    assert_eq!(cluster.world.state.repository_paths().count(), 0);
}

#[test]
fn torn_backup_is_reported_and_passed_over_unless_pauses_are_ruled_out() {
    for (max_pause, status, age_ms) in [("1s", Status::Torn, 86_400_000), ("0s", Status::Ok, 0)] {
        let mut cluster = Cluster::new(&format!(
            "{{ name = 'data', path = '/data', backup = {{ max_pause = '{max_pause}' }} }}"
        ));
        cluster.work();
        cluster.consistency = v1::SnapshotConsistency::Live;
        cluster.world.advance(DAY);
        cluster.work();

        let (chosen_ms, notes) = cluster.choice();
        assert_eq!(cluster.series("data").status(), status);
        assert_eq!(cluster.world.now.unix_ms - chosen_ms, age_ms);
        assert_eq!(notes.contains("is torn"), status == Status::Torn, "{notes}");
        assert_eq!(cluster.world.state.latest_backup(&volume("data")).unwrap().at_ms, chosen_ms);
    }
}

#[test]
fn torn_backup_is_preferred_to_the_data_of_an_earlier_volume() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    cluster.world.advance(DAY);
    cluster.reset_data();
    cluster.work();

    cluster.consistency = v1::SnapshotConsistency::Live;
    cluster.world.advance(DAY);
    cluster.work();

    assert_eq!(cluster.choice().0, cluster.world.now.unix_ms);
}
