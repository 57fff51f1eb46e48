//! The last phase of some runs: a node or a zone goes down for good, and an app that needs every node is deployed,
//! reverted, rolled back, scaled and restarted. Each change must end with one release on all the nodes that are
//! left, and the app's job must keep running.
//!
//! These runs have seeds of their own, so that the other seeds keep their histories.

use crate::invariants::Invariant;
use crate::log::ReplyTo;
use crate::operator::{app_key, process};
use crate::run::{Failure, fails, step};
use crate::sweep::Sweep;
use crate::world::World;
use nodectl_model::app::DeploymentStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, Digest, ReleaseNumber};
use nodectl_model::instance::Desired;
use nodectl_model::manifest;
use nodectl_model::task::job::{ACTIVE_PREFIX, HISTORY_PREFIX, JobKey};
use nodectl_model::task::{Outcome, State};
use nodectl_scheduler::jobs;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// The first phases of these seeds have stateless apps, volumes and priorities, in that order.
const SEEDS: [Range<u64>; 3] = [1_500_000..1_600_000, 2_300_000..2_400_000, 3_300_000..3_400_000];
const DEFAULT_SEEDS: u64 = 12;

const CHANGES: usize = 6;
/// Longer than the app's deadline and a revert.
const SETTLE_MS: u64 = 400_000;
const FULL_NODE_INSTANCE_MB: u64 = 900;

impl World {
    pub fn has_outage(&self) -> bool {
        SEEDS.iter().any(|seeds| seeds.contains(&self.seed))
    }
}

/// The reason that the app cannot move its instances to the remaining nodes.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    OnePerNode,
    OnePerZone,
    Volumes,
    FullNodes,
}

struct Outage<'w> {
    world: &'w mut World,
    invariants: &'w mut [Box<dyn Invariant>],
    jobs: jobs::Planner,
    app: AppKey,
    shape: Shape,
    strategy: &'static str,
    /// The count in the manifest, and the one after `scale`.
    full_count: u32,
    count: u32,
    /// The releases that have served, oldest first. The last one must serve now.
    served: Vec<ReleaseNumber>,
}

pub fn run(world: &mut World, invariants: &mut [Box<dyn Invariant>]) -> Result<(), Failure> {
    if world.servers().count() < 3 {
        return Ok(());
    }

    let shape =
        [Shape::OnePerNode, Shape::OnePerZone, Shape::Volumes, Shape::FullNodes][world.seed as usize % 4];
    let has_room_for_both = matches!(shape, Shape::OnePerNode | Shape::OnePerZone);
    let choice = world.rng.below(3 + u64::from(has_room_for_both));
    let strategy = ["rolling", "rolling", "recreate", "bluegreen"][choice as usize];
    let mut outage = Outage {
        world,
        invariants,
        jobs: jobs::Planner::default(),
        app: app_key("spread"),
        shape,
        strategy,
        full_count: 0,
        count: 0,
        served: Vec::new(),
    };

    outage.empty_the_cluster()?;
    outage.full_count = outage.places();
    outage.count = outage.full_count;
    outage.deploy_good()?;
    outage.deploy_good()?;

    outage.lose_a_minority()?;
    for _ in 0..CHANGES {
        outage.change()?;
    }
    outage.check_job()
}

impl Outage<'_> {
    fn empty_the_cluster(&mut self) -> Result<(), Failure> {
        self.world.open_all_nodes(self.world.log.leader.expect("the cluster has converged"));
        for app in self.world.operator.apps.clone() {
            self.propose(Action::RemoveApp { app, volumes: true });
        }
        self.wait_until("the removal of all apps", |outage| outage.world.log.truth.apps.is_empty())
    }

    fn lose_a_minority(&mut self) -> Result<(), Failure> {
        let world = &mut *self.world;
        let first = world.rng.below(world.nodes.len() as u64) as usize;
        let zone: Vec<usize> =
            (0..world.nodes.len()).filter(|n| world.nodes[*n].zone == world.nodes[first].zone).collect();
        let is_minority = world.servers().filter(|n| zone.contains(n)).count() * 2 < world.servers().count();
        world.cover(if is_minority { "a zone stayed down" } else { "a node stayed down" });
        for node in if is_minority { zone } else { vec![first] } {
            world.cut_power(node);
        }

        // The first change may come before the loss is noticed.
        let until = world.now + [0, 5000, 40_000][world.rng.below(3) as usize];
        self.wait_until("an election", |outage| {
            let world = &outage.world;
            world.now >= until && world.log.leader.is_some_and(|leader| world.nodes[leader].is_powered)
        })
    }

    fn change(&mut self) -> Result<(), Failure> {
        let app = self.app.clone();
        match self.world.rng.below(6) {
            0 => {
                self.world.cover("a bad release was deployed in an outage");
                self.deploy("Exits");
                self.settle("a bad deploy")
            }
            1 => {
                let release = self.deploy("Slow");
                self.wait_until("a new instance", |outage| {
                    outage.world.log.truth.instances_of(&app).any(|it| it.release == release && it.is_ready())
                })?;
                self.propose(Action::CancelDeployment { app: app.clone() });
                self.tick()?;
                match self.world.log.truth.deployments_of(&app).max_by_key(|it| it.id).map(|it| it.status) {
                    Some(DeploymentStatus::Done) => self.served.push(release),
                    _ => self.world.cover("a rollout was aborted in an outage"),
                }
                self.settle("an abort")
            }
            2 => {
                self.world.cover("a release was rolled back in an outage");
                let release = self.served[self.served.len() - 2];
                self.served.push(release);
                self.propose(Action::Rollback { app, release, force: false });
                self.settle("a rollback")
            }
            // With volumes, a lower count could leave only slots whose nodes are down.
            3 if self.shape != Shape::Volumes => {
                self.world.cover("an app was scaled in an outage");
                self.count = self.world.rng.range(1, self.full_count.into()) as u32;
                self.propose(Action::Scale { app, counts: BTreeMap::from([(process("web"), self.count)]) });
                self.settle("scaling")
            }
            // The API refuses a restart on full nodes.
            4 if self.shape != Shape::FullNodes => {
                self.propose(Action::Restart { app, process: None, slot: None });
                self.settle("a restart")
            }
            _ => self.deploy_good(),
        }
    }

    fn deploy_good(&mut self) -> Result<(), Failure> {
        let release = self.deploy("Good");
        self.served.push(release);
        self.settle("a deploy")
    }

    fn deploy(&mut self, behaviour: &str) -> ReleaseNumber {
        let placement = match self.shape {
            Shape::OnePerNode => "memory = '64MB'\nunique = 'node'".to_owned(),
            Shape::OnePerZone => "memory = '64MB'\nunique = 'zone'".to_owned(),
            Shape::Volumes => "memory = '64MB'\nunique = 'node'\nvolumes = ['data:/data']".to_owned(),
            Shape::FullNodes => format!("memory = '{FULL_NODE_INSTANCE_MB}MB'"),
        };
        let text = format!(
            "app = 'spread'
             env = {{ BEHAVES = '{behaviour}', VERSION = '{}' }}
             deploy = {{ strategy = '{}', deadline = '300s' }}
             [process.web]\nport = 8080\ncount = {}\n{placement}
             [[job]]\nname = 'report'\ncommand = 'report'\nschedule = '@every 5s'\nmemory = '32MB'",
            self.world.now, self.strategy, self.full_count
        );

        let newest = self.world.log.truth.releases_of(&self.app).map(|release| release.number.0).max();
        self.propose(Action::Deploy {
            app: self.app.clone(),
            image: Digest::new(&format!("sha256:{}", "a".repeat(64))).expect("a digest"),
            image_name: "image".into(),
            spec: Arc::new(manifest::parse("outage", &text).expect("a manifest").spec),
            hash: text,
            force: false,
            reset_scale: false,
            reads: Default::default(),
        });
        ReleaseNumber(newest.unwrap_or(0) + 1)
    }

    /// The number of instances that the machines with power can run.
    fn places(&self) -> u32 {
        let live = self.world.nodes.iter().filter(|node| node.is_powered && !node.is_retired);
        match self.shape {
            Shape::OnePerNode | Shape::Volumes => live.count() as u32,
            Shape::OnePerZone => live.map(|node| &node.zone).collect::<BTreeSet<_>>().len() as u32,
            Shape::FullNodes => {
                let memory = live.map(|node| self.world.log.truth.nodes[&node.id].capacity.memory_bytes);
                memory.map(|bytes| (bytes / 1_000_000 / FULL_NODE_INSTANCE_MB) as u32).sum()
            }
        }
    }

    /// Waits until the machines run the expected release alone, with as many instances as they can.
    fn settle(&mut self, change: &str) -> Result<(), Failure> {
        self.wait_until(change, |outage| {
            let truth = &outage.world.log.truth;
            let Some(app) = truth.app(&outage.app) else { return false };
            let containers: Vec<_> =
                outage.world.nodes.iter().flat_map(|node| node.containers.keys()).collect();
            let is_current = |id| {
                truth.instance(id).is_some_and(|it| {
                    it.is_ready() && Some(it.release) == app.serving && it.generation == app.generation
                })
            };

            app.deployment.is_none()
                && app.serving == outage.served.last().copied()
                && containers.len() as u32 == outage.count.min(outage.places())
                && containers.iter().all(|key| is_current(key.0))
        })
    }

    fn check_job(&mut self) -> Result<(), Failure> {
        let job = JobKey { app: self.app.clone(), name: process("report") };
        let since_ms = self.world.cluster_now().unix_ms;
        self.wait_until("a run of the job", |outage| {
            let runs = |prefix| outage.world.log.truth.job_runs(prefix, &job);
            runs(HISTORY_PREFIX)
                .iter()
                .any(|run| run.request.due_ms > since_ms && run.state == State::Succeeded)
                && runs(ACTIVE_PREFIX).iter().all(|run| run.request.due_ms > since_ms)
        })
    }

    fn wait_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Result<(), Failure> {
        let deadline = self.world.now + SETTLE_MS;
        while self.world.now < deadline {
            self.tick()?;
            if is_done(self) {
                return Ok(());
            }
        }

        let truth = &self.world.log.truth;
        let running = truth.instances_of(&self.app).filter(|it| it.desired == Desired::Run);
        let running: Vec<_> =
            running.map(|it| (it.slot, it.release.0, it.node.0, truth.serves(it))).collect();
        let message = format!(
            "{what} did not end ({:?}, {}): wanted {} of {:?}; slot, release, node and serving are {running:?}; {:?}",
            self.shape,
            self.strategy,
            self.count.min(self.places()),
            self.served.last(),
            truth.deployments_of(&self.app).max_by_key(|it| it.id).map(|it| &it.message),
        );
        Err(fails(self.world, "outage", message))
    }

    /// Half a second, and one step of the jobs. A task succeeds at once if its machine has power.
    fn tick(&mut self) -> Result<(), Failure> {
        let until = self.world.now + 500;
        while self.world.now < until {
            step(self.world, self.invariants)?;
        }

        for assigned in self.jobs.assigned().cloned().collect::<Vec<_>>() {
            if self.world.nodes.iter().any(|node| node.id.0 == assigned.task.node && node.is_powered) {
                self.jobs.handle_outcome(assigned.job, assigned.task.id, Outcome::new(State::Succeeded, ""));
            }
        }
        for decision in self.jobs.step(&self.world.log.truth, self.world.cluster_now()) {
            self.propose(decision.action);
        }
        Ok(())
    }

    fn propose(&mut self, action: Action) {
        if let Some(leader) = self.world.log.leader {
            self.world.propose(leader, None, "operator", action, ReplyTo::Nobody);
        }
    }
}

#[test]
fn changes_finish_while_a_minority_stays_down() {
    let sweep = Sweep {
        first_seeds: &SEEDS.map(|seeds| seeds.start),
        covering_count: DEFAULT_SEEDS,
        pinned_seeds: &[1_500_002, 2_300_002, 3_300_002],
        has_large_worlds: false,
        events: &[
            "a node stayed down",
            "a zone stayed down",
            "a bad release was deployed in an outage",
            "a rollout was aborted in an outage",
            "a release was rolled back in an outage",
            "an app was scaled in an outage",
        ],
    };
    sweep.check();
}

#[test]
#[cfg(debug_assertions)]
fn rollout_that_waits_for_a_down_node_is_noticed() {
    if !crate::skipped::runs_slow_tests() {
        return;
    }

    // Every fourth seed has one instance on each node.
    nodectl_model::planted::plant(Some(nodectl_model::planted::Bug::WaitsForDownNodes));
    let failure = SEEDS[0].clone().step_by(4).take(5).find_map(|seed| crate::run::run(seed, false).err());
    nodectl_model::planted::plant(None);

    let failure = failure.expect("a failure");
    println!("{}", failure.message);
    assert_eq!(failure.invariant, "outage");
}
