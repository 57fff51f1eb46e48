//! Drives the pure parts of the loop against the real state machine and scheduler, with a store in memory.

mod built_in;
mod images;
mod losses;
mod restores;
mod retention;
mod schedule;
mod selection;
mod store;
mod week;

use super::operation::{Operation, Task, enqueue};
use super::plan::{Job, Work, plan};
use super::series::{Series, Status};
use super::{Outcome, record, restore};
use nodectl_model::app::volume::trash::{Selection, VolumeChange};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::{STORE_KEY, Store, Subject};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::records::BACKUP_STORE;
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
    /// Fails every backup, and no other job.
    refusal: Option<v1::BackupJobFailure>,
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

        let text = format!("app = 'shop'\n[process.db]\nvolumes = [{volumes}]");
        world.deploy("shop", nodectl_model::manifest::parse("nodectl.toml", &text).unwrap().spec, false);
        let store = Store {
            url: "/backups".into(),
            owner: "own".into(),
            is_on: true,
            set_at_ms: world.now.unix_ms,
            ..Store::default()
        };
        world.act(Action::ChangeSettings(vec![BACKUP_STORE.set(STORE_KEY, &store)]));

        let mut cluster = Self {
            world,
            store,
            snapshots: BTreeMap::new(),
            is_broken: false,
            refusal: None,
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
        if let Some(refusal) = self.refusal.clone().filter(|_| job.work == Work::BackUp) {
            return Err(refusal);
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
                uploaded_bytes: self.size_bytes,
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
