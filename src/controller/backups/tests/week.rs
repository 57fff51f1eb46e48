//! A week of the built-in store on small disks, with deploys, drains and leaving nodes. After every command, no
//! guaranteed copy may have ended before its expiry.

use super::*;
use nodectl_model::app::volume::trash::StagedCopy;
use nodectl_model::backup::project;
use nodectl_model::backup::restore_point::{Content, RestorePoint};
use nodectl_model::inventory::{DataCopy, Kind as CopyKind};
use nodectl_operations::node_leave;

const HOUR: Duration = Duration::from_secs(3600);
const DAY_MS: u64 = 86_400_000;
/// Every backup has this much data of its own.
const BACKUP_BYTES: u64 = 100;

struct Week {
    cluster: Cluster,
    /// The snapshots that each holder has written. They follow it to its keeper. A discovery has no holder.
    disks: BTreeMap<Option<NodeId>, BTreeMap<Subject, Vec<v1::StoredSnapshot>>>,
    share_bytes: u64,
    /// Another program has filled the disks down to the floor.
    is_at_floor: bool,
    refusals: u32,
}

#[test]
fn every_day_of_a_week_can_be_restored() {
    let week = Week::run(12 * BACKUP_BYTES);
    assert_eq!(week.restorable_days(), [0, 1, 2, 3, 4, 5, 6]);
}

#[test]
fn store_that_is_too_small_for_a_week_keeps_its_guarantees_and_the_last_day() {
    let week = Week::run(3 * BACKUP_BYTES);
    let days = week.restorable_days();
    assert!(week.refusals > 0 && days.len() < 7, "the store was never full: {days:?}");
    assert_eq!(days.last(), Some(&6));
}

impl Week {
    fn run(share_bytes: u64) -> Self {
        let mut cluster = Cluster::new("'data:/data'");
        let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 1 << 40 };
        for name in ["node-3", "node-4"] {
            cluster.world.add_node(name, "a", capacity);
        }
        cluster.size_bytes = BACKUP_BYTES;
        let to_midnight = DAY_MS - cluster.world.now.unix_ms % DAY_MS;
        cluster.world.advance(Duration::from_millis(to_midnight));
        cluster.change_store(Store::built_in("own".into()));
        let mut week = Self { cluster, disks: BTreeMap::new(), share_bytes, is_at_floor: false, refusals: 0 };

        for hour in 0..7 * 24 - 1 {
            week.is_at_floor = (46..52).contains(&hour);
            week.work();
            match (hour / 24, hour % 24) {
                (_, 10) => week.deploy(hour),
                (1 | 5, 14) => week.drain_home(),
                (2 | 3, 16) => week.remove_holder(),
                _ => {}
            }
            week.cluster.world.advance(HOUR);
        }
        week
    }

    /// Makes a change, and checks the inventory.
    fn checked(&mut self, change: impl FnOnce(&mut Cluster)) {
        let now = self.cluster.world.now;
        let before = self.cluster.world.state.inventory(now);
        change(&mut self.cluster);

        let after: Vec<String> = self.cluster.world.state.inventory(now).iter().filter_map(name).collect();
        for copy in before.iter().filter(|it| it.is_guaranteed && it.expires_at.is_none_or(|at| now < at)) {
            assert!(name(copy).is_none_or(|name| after.contains(&name)), "{now:?}: {copy:?} has ended");
        }
    }

    /// Runs the jobs that are due, each on the disk of its holder.
    fn work(&mut self) {
        for _ in 0..20 {
            let mut jobs = Vec::new();
            self.checked(|cluster| jobs = cluster.begin(&[]));
            if jobs.is_empty() {
                return;
            }

            for job in jobs {
                let holder = job.store.holder;
                self.cluster.snapshots = self.disks.remove(&holder).unwrap_or_default();
                self.cluster.refusal = self.refusal(&job);
                let outcome = self.cluster.execute(&job);
                self.disks.insert(holder, std::mem::take(&mut self.cluster.snapshots));
                self.checked(|cluster| {
                    let now_ms = cluster.world.now.unix_ms;
                    cluster.act(record::finish(&cluster.world.state, &job, &outcome, now_ms).into_action());
                });
            }
        }
        panic!("the loop does not come to rest");
    }

    fn refusal(&mut self, job: &Job) -> Option<v1::BackupJobFailure> {
        let failure = v1::BackupJobFailure::new(Kind::StoreFull, "the store is full");
        let used_bytes: u64 = self.cluster.snapshots.values().flatten().map(|it| it.size_bytes).sum();
        if self.is_at_floor {
            return Some(failure);
        }
        if job.work != Work::BackUp || used_bytes + BACKUP_BYTES <= self.share_bytes {
            return None;
        }

        self.refusals += 1;
        Some(v1::BackupJobFailure {
            exceeded_share_bytes: self.share_bytes,
            volume_bytes: BACKUP_BYTES,
            ..failure
        })
    }

    /// The release has a restore point, with the newest backup that the store has taken.
    fn deploy(&mut self, hour: u32) {
        self.cluster.queue(Task::BackUp(vec![Subject::Volume(volume("data"))]));
        self.work();
        self.checked(|cluster| {
            let text = format!("app = 'shop'\nenv.HOUR = '{hour}'\n[process.db]\nvolumes = ['data:/data']");
            cluster.world.deploy("shop", nodectl_model::manifest::parse("f", &text).unwrap().spec, false);
            cluster.schedule();

            let state = &cluster.world.state;
            let app = key("shop");
            let volumes = vec![project::Volume {
                service: "shop".into(),
                name: "data".into(),
                slot: 1,
                repository: "volumes/default/shop/data.1".into(),
                backup_id: state.latest_backup(&volume("data")).unwrap().id,
            }];
            let content = Ok(Content { databases: Vec::new(), volumes });
            let deployment = state.deployments_of(&app).last().unwrap();
            let point = RestorePoint::before_command(deployment, cluster.world.now.unix_ms, content);
            cluster.act(Action::ChangeSettings(vec![point.write(&app)]));
        });
    }

    /// Moves the volume off its node.
    fn drain_home(&mut self) {
        let home = self.cluster.home("data");
        self.set_draining(home, true);
        self.checked(|cluster| {
            cluster.act(Action::SetStopped { app: key("shop"), stopped: true });
            cluster.schedule();

            let state = &cluster.world.state;
            let node = *state.nodes.keys().find(|id| **id != home).unwrap();
            let original = VolumeRecord::clone(&state.volumes[&volume("data")]);
            let record = VolumeRecord { node, created_at: state.now, ..original };
            let copy = StagedCopy { record, app_modified: state.app(&key("shop")).unwrap().modified };
            cluster.act(Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::Move(vec![copy]))));
            cluster.act(Action::SetStopped { app: key("shop"), stopped: false });
            cluster.schedule();
        });
        self.set_draining(home, false);
    }

    /// The holder leaves without a consent.
    fn remove_holder(&mut self) {
        let holder = self.cluster.holder();
        self.set_draining(holder, true);

        let state = &self.cluster.world.state;
        let keeper = state.keeper_candidates(holder)[0].id;
        assert!(!state.awaits_backups_away_from(holder));
        let losses = node_leave::losses(state, &node_leave::plan(state, &state.nodes[&holder], false));
        assert!(losses.is_empty(), "{losses:?}");
        self.checked(|cluster| {
            cluster.act(Action::ChangeSettings(cluster.world.state.hand_over_backups(holder, keeper)));
            cluster.act(Action::RemoveNode { node: holder, leaving: true });
        });
    }

    fn set_draining(&mut self, node: NodeId, is_draining: bool) {
        self.cluster.edit_node(node, |node| node.draining = is_draining);
        self.work();
    }

    /// The days, from 0, for whose end a restore finds a backup of that day on the disk of a present node.
    fn restorable_days(&self) -> Vec<u64> {
        let state = &self.cluster.world.state;
        let first_ms = self.cluster.store.set_at_ms / DAY_MS * DAY_MS;
        let is_restorable = |day: &u64| {
            let start_ms = first_ms + day * DAY_MS;
            let at_ms = Some((start_ms + DAY_MS - 1).min(state.now.unix_ms));
            let request = restore::Request { sources: vec![volume("data")], at_ms, ..Default::default() };
            let Ok(plan) = restore::plan(state, &self.cluster.store, &request) else { return false };
            let [Task::Restore(replacements)] = &plan.tasks[..] else { panic!("{plan:?}") };

            let backup = &replacements[0].backup;
            let disks = self
                .disks
                .iter()
                .filter(|(holder, _)| holder.is_some_and(|id| state.keeper_of(id).is_some()));
            let mut snapshots = disks.flat_map(|(_, disk)| disk.values().flatten());
            backup.at_ms >= start_ms && snapshots.any(|snapshot| snapshot.id == backup.id)
        };
        (0..7).filter(is_restorable).collect()
    }
}

/// Identifies a copy wherever it is. `None` for a live volume.
fn name(copy: &DataCopy) -> Option<String> {
    match &copy.kind {
        CopyKind::Backup(backup) => Some(format!("backup {}", backup.id)),
        CopyKind::RestorePoint { id, .. } => Some(format!("point {id}")),
        CopyKind::Trash(deleted) => Some(format!("trash {}", deleted.id)),
        CopyKind::Volume(_) | CopyKind::Standby | CopyKind::Archive { .. } => None,
    }
}
