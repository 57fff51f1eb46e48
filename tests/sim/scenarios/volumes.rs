//! Runs at feature level 3 in which apps have volumes. Processes and volumes are renamed, volumes pass
//! between processes and nodes, releases are rolled back, and nodes are removed. They have seeds of their
//! own, so that the other seeds keep their histories.

use crate::log::ReplyTo;
use crate::operator::process;
use crate::sweep::Sweep;
use crate::world::World;
use nodectl_model::app::placement::{Extent, Placement};
use nodectl_model::app::volume::{Mount, Source, VolumeRecord};
use nodectl_model::app::{ProcessSpec, StopPolicy};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, ProcessName, ReleaseNumber};
use std::collections::BTreeMap;
use std::time::Duration;

pub const FIRST_SEED: u64 = 2_000_000;
pub const DEFAULT_SEEDS: u64 = 40;
/// From here on, some releases share a volume.
const FIRST_SHARING_SEED: u64 = 2_500_000;

const PROCESSES: [&str; 3] = ["db", "pg", "queue"];
const VOLUMES: [&str; 3] = ["data", "wal", "pgdata"];

impl World {
    pub fn has_volumes(&self) -> bool {
        self.seed >= FIRST_SEED
    }

    /// Adds processes with volumes. The names are drawn anew for each release, which renames processes and
    /// volumes, and splits, merges and swaps the volumes of processes.
    pub fn add_stateful_processes(&mut self, processes: &mut BTreeMap<ProcessName, ProcessSpec>) {
        let rng = &mut self.rng;
        // A release without volumes may use a strategy that runs beside the previous one.
        if rng.chance(120) {
            return;
        }

        let first = rng.below(3) as usize;
        let names: Vec<&str> = (0..rng.range(1, 2) as usize).map(|n| PROCESSES[(first + n) % 3]).collect();
        for name in &names {
            let placement = match rng.below(10) {
                0..2 => Placement { extent: Extent::Everywhere, ..Placement::default() },
                2 => Placement { exclusive: true, ..Placement::default() },
                _ => Placement::default(),
            };
            let spec = ProcessSpec {
                count: if placement.exclusive { 1 } else { rng.range(1, 3) as u32 },
                memory_bytes: [64, 64, 256, 700][rng.below(4) as usize] * 1_000_000,
                stop: StopPolicy {
                    signal: None,
                    grace: Duration::from_secs(rng.range(1, 4)),
                    pre_stop: None,
                },
                placement,
                ..ProcessSpec::default()
            };
            processes.insert(process(name), spec);
        }

        for (volume, chance) in VOLUMES.into_iter().zip([900, 400, 150]) {
            let owner = process(names[rng.below(names.len() as u64) as usize]);
            if let Some(owner) = processes.get_mut(&owner).filter(|_| rng.chance(chance)) {
                let source = Source::Volume { name: volume.into(), size_bytes: None, is_separate: false };
                owner.mounts.push(Mount { path: format!("/{volume}"), read_only: false, source });
            }
        }
        if self.seed >= FIRST_SHARING_SEED && rng.chance(700) {
            share(processes, &names, VOLUMES[rng.below(2) as usize]);
        }
        // A process without volumes is an ordinary one, which the other invariants expect to have a count.
        for spec in processes.values_mut().filter(|spec| spec.mounts.is_empty()) {
            spec.placement.extent = Extent::Count;
        }
    }

    pub fn choose_volume_operation(&mut self, app: AppKey) -> Option<Action> {
        let truth = &self.log.truth;
        let records: Vec<_> = truth.volumes_of(&app).cloned().collect();
        Some(match self.rng.below(100) {
            0..25 => {
                let newest = truth.app(&app)?.next_release;
                let release = ReleaseNumber(self.rng.range(newest.saturating_sub(4).max(1), newest.max(1)));
                Action::Rollback { app, release, force: self.rng.chance(500) }
            }
            25..40 => {
                let name = process(self.rng.pick(&PROCESSES)?);
                Action::Scale { app, counts: BTreeMap::from([(name, self.rng.range(0, 3) as u32)]) }
            }
            40..55 => Action::Restart { app, process: None, slot: None },
            55..68 => {
                let node = self.rng.pick(&self.nodes)?.id;
                let record = VolumeRecord { node, ..VolumeRecord::clone(self.rng.pick(&records)?) };
                let app_modified = truth.app(&app).map_or(0, |app| app.modified);
                Action::Maintain(Maintenance::BindVolume { record, app_modified })
            }
            68..78 => {
                let key = self.rng.pick(&records)?.key.clone();
                Action::RemoveVolume { app, name: key.name, slot: Some(key.slot) }
            }
            78..80 => Action::RemoveApp { app, volumes: true },
            _ => {
                // `node rm` for a worker that is down, or `leave` for an empty one.
                let workers = self.nodes.iter().filter(|node| node.server.is_none());
                let known = workers.filter_map(|node| truth.nodes.get(&node.id));
                let removable: Vec<_> = known
                    .filter(|node| {
                        node.status == NodeStatus::Down || truth.instances_on(node.id).next().is_none()
                    })
                    .collect();
                let node = self.rng.pick(&removable)?;
                Action::RemoveNode { node: node.id, leaving: node.status == NodeStatus::Up }
            }
        })
    }

    /// Switches off for good the machines that were removed from the cluster. Until then, one that is only
    /// cut off keeps running its containers.
    pub fn retire_removed_nodes(&mut self) {
        for at in 0..self.nodes.len() {
            let id = self.nodes[at].id;
            if !self.log.truth.removed_nodes.contains(&id) {
                continue;
            }
            self.cut_power(at);
            (self.nodes[at].is_retired, self.nodes[at].proxy) = (true, None);
            self.cover("a node was removed");
            if self.log.truth.volumes_on(id).next().is_some() {
                self.cover("a volume was stranded");
            }

            // The real API refuses a removed node's certificate; here a late registration can bring it back.
            if let Some(leader) = self.log.leader.filter(|_| self.log.truth.nodes.contains_key(&id)) {
                let action = Action::RemoveNode { node: id, leaving: false };
                self.propose(leader, None, "operator", action, ReplyTo::Nobody);
            }
        }
    }

    /// Counts the situations that the rules for volumes are about, for coverage.
    pub fn count_volume_events(&mut self) {
        let truth = self.log.truth.clone();
        for record in truth.volumes.values() {
            if truth.user_of(record).is_some_and(|user| user.process != record.process) {
                self.cover("a volume passed to another process");
            }
        }
        if truth.apps.keys().any(|app| !nodectl_scheduler::explain::postponed(&truth, app).is_empty()) {
            self.cover("an instance was kept for lack of a place");
        }
    }
}

/// Mounts the volume in all these processes.
fn share(processes: &mut BTreeMap<ProcessName, ProcessSpec>, names: &[&str], volume: &str) {
    for (_, spec) in processes.iter_mut().filter(|(name, _)| names.contains(&name.as_str())) {
        let source = Source::Shared { name: volume.into(), owner: None };
        spec.mounts.retain(|mount| mount.volume() != Some(volume));
        spec.mounts.push(Mount { path: format!("/{volume}"), read_only: false, source });
        spec.placement.extent = Extent::Count;
    }
}

#[test]
fn volumes_keep_the_invariants_and_converge() {
    check_seeds(FIRST_SEED, &[2_000_009, 2_000_022]);
}

#[test]
fn shared_volumes_keep_the_invariants_and_converge() {
    check_seeds(FIRST_SHARING_SEED, &[2_500_007, 2_500_008, 2_500_009]);
}

fn check_seeds(first: u64, pinned_seeds: &[u64]) {
    let sweep = Sweep {
        first_seeds: &[first],
        covering_count: DEFAULT_SEEDS,
        pinned_seeds,
        has_large_worlds: false,
        events: &[
            "a volume passed to another process",
            "an instance was kept for lack of a place",
            "a node was removed",
            "a volume was stranded",
        ],
    };
    sweep.check();
}
