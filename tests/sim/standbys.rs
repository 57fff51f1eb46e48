//! The six invariants of standbys, in a small world of their own. The state machine, the scheduler, the leases and the
//! standby's decisions are real. A volume's content is the time of its last write, and commands can arrive late.

use crate::rng::Rng;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::standby::{Phase, SealedRound, Standby};
use nodectl_model::app::volume::trash::VolumeChange;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::inventory::Removal;
use nodectl_model::project::confirmed;
use nodectl_model::resources::Resources;
use nodectl_model::time::Timestamp;
use nodectl_scheduler::standby::{Step, is_promotable, missing_volume, plan_new, plan_step, promotion};
use nodectl_scheduler::testing::{World, key};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const MANIFEST: &str = "app = 'shop'\n[process.db]\nvolumes = ['data:/data', 'wal:/wal']
reschedule = '0s'\nstandby = { every = '10s', max_loss = '60s' }";
const MAX_LOSS: Duration = Duration::from_secs(60);
const LEASE: Duration = Duration::from_secs(15);
const TICK: Duration = Duration::from_secs(3);
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

struct Run {
    world: World,
    rng: Rng,
    full_disks: BTreeSet<NodeId>,
    /// The containers that run, each with the end of its lease. A node that is down is only cut off.
    leases: BTreeMap<InstanceId, Timestamp>,
    written_at: Timestamp,
    /// By standby: the volumes that it has copied, and the moment.
    copies: BTreeMap<u64, (Vec<VolumeRecord>, Timestamp)>,
    /// The command in flight for each standby.
    pending: BTreeMap<u64, Action>,
    replaced: Vec<VolumeRecord>,
}

impl Run {
    /// The app runs, and its standby has a round.
    fn new(seed: u64) -> Self {
        let mut world = World::unchecked();
        for name in ["a", "b", "c"] {
            world.add_node(
                name,
                name,
                Resources { cpu_milli: 4000, memory_bytes: 8 << 30, ..Default::default() },
            );
        }
        let spec = nodectl_model::manifest::parse("nodectl.toml", MANIFEST).unwrap().spec;
        world.deploy("shop", spec, false).into_result().unwrap();

        let mut run = Self {
            written_at: world.now,
            world,
            rng: Rng::new(seed),
            full_disks: BTreeSet::new(),
            leases: BTreeMap::new(),
            copies: BTreeMap::new(),
            pending: BTreeMap::new(),
            replaced: Vec::new(),
        };
        run.run_for(20);
        assert!(run.standby().sealed.is_some());
        run
    }

    fn volumes(&self) -> Vec<VolumeRecord> {
        self.world.state.volumes.values().map(|record| VolumeRecord::clone(record)).collect()
    }

    fn standby(&self) -> Standby {
        self.world.state.standby_of(&self.volumes()[0]).unwrap()
    }

    fn deploy(&mut self, manifest: &str) {
        let spec = nodectl_model::manifest::parse("nodectl.toml", manifest).unwrap().spec;
        self.world.deploy("shop", spec, false).into_result().unwrap();
    }

    /// No instance starts or stops meanwhile, as during a release command.
    fn run_only_standbys_for(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.world.advance(TICK);
            self.run_standbys();
            for action in std::mem::take(&mut self.pending).into_values() {
                self.world.act(action);
            }
        }
    }

    fn set(&mut self, node: NodeId, status: NodeStatus) {
        self.world.act(Action::SetNodeStatus { node, status });
    }

    fn run_for(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.world.advance(TICK);
            for (id, action) in std::mem::take(&mut self.pending) {
                if self.rng.chance(300) {
                    self.pending.insert(id, action);
                } else {
                    self.commit(id, action);
                }
            }
            self.run_containers();
            self.run_standbys();
        }
    }

    fn run_containers(&mut self) {
        let plan = self.world.plan();
        self.world.apply(&plan);
        let now = self.world.now;
        self.leases.retain(|_, end| *end > now);

        for node in NODES {
            for id in confirmed(&self.world.state, node, now) {
                if self.leases.insert(id, now.saturating_add(LEASE)).is_none() {
                    self.world.make_ready(id);
                }
            }
        }
        let state = self.world.state.clone();
        for instance in state.instances().filter(|it| state.outage_of(it.node).is_none()) {
            if instance.desired == nodectl_model::instance::Desired::Stop {
                self.leases.remove(&instance.id);
                self.world.make_gone(instance.id);
            }
        }

        assert!(self.leases.len() <= 1, "one writer");
        if !self.leases.is_empty() {
            self.written_at = now;
        }
    }

    fn run_standbys(&mut self) {
        let state = self.world.state.clone();
        let now = self.world.now;
        if let Some(standby) = plan_new(&state, self.rng.next()) {
            self.world.act(Action::ChangeSettings(vec![standby.write(&state)]));
        }

        for mut standby in state.volume_standbys() {
            let action = match plan_step(&state, &standby, now) {
                None => continue,
                Some(Step::Save(next)) => Action::ChangeSettings(vec![next.write(&state)]),
                Some(Step::Promote(records)) => promotion(&state, &standby, records, now),
                Some(Step::Trash(_)) => {
                    standby.phase = Phase::Retired;
                    Action::ChangeSettings(vec![standby.write(&state)])
                }
                Some(Step::Discard) => {
                    self.copies.remove(&standby.id);
                    Action::ChangeSettings(vec![SettingChange::remove(standby.key())])
                }
                Some(Step::Round(_)) => {
                    standby.attempted_at = now;
                    if !self.full_disks.contains(&standby.node) {
                        self.copies.insert(standby.id, (standby.originals(&state), now));
                        standby.sealed = Some(SealedRound { at: now, index: state.index });
                    }
                    Action::ChangeSettings(vec![standby.write(&state)])
                }
            };
            self.pending.entry(standby.id).or_insert(action);
        }
    }

    fn commit(&mut self, id: u64, action: Action) {
        let before = self.volumes();
        self.world.act(action);
        let after = self.volumes();
        if after == before {
            return;
        }

        let standby = self.world.state.volume_standbys().find(|it| it.id == id).unwrap();
        let (copied, moment) = self.copies.get(&id).expect("one moment: only a sealed round is promoted");
        assert!(after.iter().all(|record| record.node == standby.node), "one moment of all volumes");
        assert_eq!(*copied, before, "one history");
        assert!(self.world.state.outage_of(before[0].node).is_some(), "nothing fails back");

        let Phase::Promoted { lost_until, .. } = standby.phase else { panic!("the loss is not reported") };
        assert!(standby.sealed.unwrap().at <= *moment && self.written_at <= lost_until, "no silent loss");
        assert!(self.written_at.since(*moment) <= MAX_LOSS, "no loss above max_loss");
        self.replaced.extend(before);
    }

    fn inject_fault(&mut self) {
        let node = NODES[self.rng.below(3) as usize];
        match self.rng.below(8) {
            0..2 => self.set(node, NodeStatus::Down),
            2..6 => self.set(node, NodeStatus::Up),
            6 => self.full_disks = BTreeSet::from([node]),
            _ => self.full_disks.clear(),
        }
    }
}

#[test]
fn random_faults_keep_the_invariants() {
    let mut replaced_volumes = 0;
    for seed in 0..crate::seed_count(4) {
        println!("seed {seed}");
        let mut run = Run::new(seed);
        for _ in 0..200 {
            run.inject_fault();
            let ticks = run.rng.range(1, 12) as u32;
            run.run_for(ticks);
        }
        for node in NODES {
            run.set(node, NodeStatus::Up);
        }
        run.run_for(30);
        assert_eq!(run.leases.len(), 1, "the app runs again");

        let next_year = run.world.now.saturating_add(Duration::from_hours(365 * 24));
        for record in &run.replaced {
            let mut kept = run.world.state.deleted_volumes(next_year);
            assert!(
                kept.any(|it| it.record == *record && it.is_protected),
                "a returning node's data is kept"
            );
        }
        replaced_volumes += run.replaced.len();
    }
    assert!(replaced_volumes > 0);
}

#[test]
fn dead_standby_stops_no_writes_and_is_then_too_old_for_a_failover() {
    let mut run = Run::new(1);
    let standby = run.standby();
    run.set(standby.node, NodeStatus::Down);
    for _ in 0..30 {
        run.run_for(1);
        assert_eq!(run.written_at, run.world.now);
    }

    run.set(standby.source, NodeStatus::Down);
    run.set(standby.node, NodeStatus::Up);
    run.run_for(100);
    assert_eq!(run.volumes()[0].node, standby.source);
}

#[test]
fn standby_leaves_a_drained_node_without_a_time_with_no_copy() {
    let mut run = Run::new(1);
    let node = run.standby().node;
    run.world.act(Action::SetNodeMode {
        node,
        cordoned: None,
        draining: Some(true),
        drain_deadline: None,
        drain_parallel: None,
    });
    for _ in 0..30 {
        run.run_for(1);
        assert!(run.standby().sealed.is_some());
    }
    assert_ne!(run.standby().node, node);
}

#[test]
fn source_that_returns_during_a_promotion_keeps_its_volumes_and_a_standby() {
    let mut run = Run::new(1);
    let standby = run.standby();
    run.set(standby.source, NodeStatus::Down);
    assert!((0..30).any(|_| {
        run.run_for(1);
        matches!(run.pending.get(&standby.id), Some(Action::Transaction { .. }))
    }));

    run.full_disks = BTreeSet::from(NODES);
    run.set(standby.source, NodeStatus::Up);
    run.run_for(30);
    assert_eq!(run.volumes()[0].node, standby.source);
    assert!(run.copies.contains_key(&standby.id));

    run.full_disks.clear();
    run.run_for(30);
    assert!(!run.copies.contains_key(&standby.id) && run.standby().sealed.is_some());
}

#[test]
fn approved_standby_is_not_promoted_without_all_volumes_of_its_instance() {
    let mut run = Run::new(1);
    let mut standby = run.standby();
    run.set(standby.source, NodeStatus::Down);
    let state = &run.world.state;
    standby.approved_outage = state.outage_of(standby.source);
    assert!(plan_step(state, &standby, run.world.now).is_some());

    standby.volumes.remove("wal");
    assert_eq!(missing_volume(state, &standby).unwrap().key.name, "wal");
    assert!(plan_step(state, &standby, run.world.now).is_none());
}

#[test]
fn standby_is_deleted_only_once_a_release_without_it_serves() {
    let mut run = Run::new(1);
    let id = run.standby().id;
    run.deploy("app = 'shop'\n[process.db]\nvolumes = ['data:/data', 'wal:/wal']\nexclusive = true");
    run.run_only_standbys_for(10);
    assert!(run.copies.contains_key(&id));

    run.run_for(30);
    assert!(run.copies.is_empty());
}

#[test]
fn standby_of_a_removed_app_lasts_as_long_as_its_volumes() {
    for (removes_volumes, copies) in [(false, 1), (true, 0)] {
        let mut run = Run::new(1);
        run.world
            .act(Action::RemoveApp { app: key("shop"), volumes: removes_volumes })
            .into_result()
            .unwrap();
        for _ in 0..10 {
            run.run_containers();
        }
        assert!(run.world.state.app(&key("shop")).is_none());
        run.run_only_standbys_for(10);
        assert_eq!(run.copies.len(), copies);
    }
}

#[test]
fn rounds_continue_until_an_added_volume_exists() {
    let mut run = Run::new(1);
    let before = run.standby();
    run.deploy(&MANIFEST.replace("['data:", "['cache:/cache', 'data:"));
    run.run_only_standbys_for(10);

    let after = run.standby();
    assert_eq!(after.id, before.id);
    assert!(after.sealed.unwrap().at > before.sealed.unwrap().at);
}

#[test]
fn standby_is_not_promotable_if_one_of_its_volumes_has_a_newer_copy() {
    let mut run = Run::new(1);
    let older = run.standby();
    let sealed = SealedRound { at: run.world.now, index: run.world.state.index + 1 };
    let mut newer = Standby { id: older.id ^ 1, sealed: Some(sealed), ..older.clone() };
    newer.volumes.remove("wal");
    run.world.act(Action::ChangeSettings(vec![newer.write(&run.world.state)]));

    assert!(is_promotable(&run.world.state, &newer));
    assert!(!is_promotable(&run.world.state, &older));
}

#[test]
fn standby_of_a_lost_volume_goes_to_the_trash_when_a_backup_takes_its_place() {
    let mut run = Run::new(1);
    let standby = run.standby();
    run.set(standby.source, NodeStatus::Down);
    let restored = VolumeRecord { node: standby.node, created_at: run.world.now, ..run.volumes().remove(0) };
    let change = Maintenance::ChangeVolumes(VolumeChange::Restore(vec![restored]));
    run.world.act(Action::Maintain(change)).into_result().unwrap();

    let state = &run.world.state;
    let trashed = state.volume_standbys().next().unwrap();
    let Some(Step::Trash(entries)) = plan_step(state, &trashed, run.world.now) else {
        panic!("it is not kept")
    };
    let names: Vec<&str> = entries.iter().map(|it| it.record.key.name.as_str()).collect();
    assert_eq!(names, ["data", "wal"]);
    let losses = state.losses(&Removal::Node(standby.node), state.now);
    let ids: Vec<String> = losses.iter().map(|finding| finding.id()).collect();
    assert_eq!(
        ids,
        ["stranded-volume:shop/data.1", "lost-last-copy:shop/data.1", "lost-last-copy:shop/wal.1"]
    );
}

#[test]
fn standby_leaves_a_full_disk_without_a_time_with_no_copy() {
    let mut run = Run::new(1);
    let mut standby = run.standby();
    run.full_disks.insert(standby.node);
    standby.full_nodes.push((standby.node, run.world.now));
    run.world.act(Action::ChangeSettings(vec![standby.write(&run.world.state)]));
    for _ in 0..30 {
        run.run_for(1);
        assert!(run.standby().sealed.is_some());
    }
    assert_ne!(run.standby().node, standby.node);
}
