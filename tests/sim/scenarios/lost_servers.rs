//! Runs whose workers use the real chooser. After the random faults, each server in turn suffers each [`Fault`].
//! The workers must stay up, deploy without waiting for that server, and return to their own zone afterwards.
//!
//! These runs have seeds of their own, so that the other seeds keep their histories.

use crate::invariants::Invariant;
use crate::operator::app_key;
use crate::run::{Failure, fails, step};
use crate::world::World;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::Digest;
use nodectl_model::{manifest, project};
use std::ops::Range;
use std::sync::Arc;

const SEEDS: Range<u64> = 900_000..1_000_000;
/// In this run the leader does not tell the workers which servers are cut off.
const UNINFORMED_SEED: u64 = SEEDS.end - 5;
const DEFAULT_SEEDS: u64 = 4;
/// Three or five of them are servers.
pub const NODES: u64 = 8;

/// An election, a heartbeat and the move of a stream.
const NOTICE_MS: u64 = 4000;
/// Longer than the detector's silence, so that a worker that has lost the leader is marked down.
const FAULT_MS: u64 = 8000;
/// Longer than the chooser's longest backoff.
const DEADLINE_MS: u64 = 90_000;

impl World {
    pub fn chooses_servers(&self) -> bool {
        has_seed(self.seed)
    }

    pub fn leader_names_cut_off_servers(&self) -> bool {
        self.seed != UNINFORMED_SEED
    }
}

pub fn has_seed(seed: u64) -> bool {
    SEEDS.contains(&seed)
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerOff,
    Crash,
    Pause,
    /// From the other servers, but not from the workers.
    CutOff,
    /// The same, together with as many others as the quorum can spare.
    Minority,
    /// To the leader, or to a follower if the server leads.
    BrokenLink,
}

const FAULTS: [Fault; 6] =
    [Fault::CutOff, Fault::Minority, Fault::BrokenLink, Fault::PowerOff, Fault::Crash, Fault::Pause];

struct Scenario<'w> {
    world: &'w mut World,
    invariants: &'w mut [Box<dyn Invariant>],
    /// The current fault, for messages.
    phase: String,
}

pub fn run(world: &mut World, invariants: &mut [Box<dyn Invariant>]) -> Result<(), Failure> {
    let mut scenario = Scenario { world, invariants, phase: "without a fault".into() };
    scenario.prepare()?;
    for fault in FAULTS {
        for server in 0..scenario.world.servers().count() {
            scenario.phase = format!("{fault:?} on node-{}", server + 1);
            scenario.survive(fault, server)?;
        }
    }
    Ok(())
}

impl Scenario<'_> {
    fn prepare(&mut self) -> Result<(), Failure> {
        self.world.open_all_nodes(self.world.log.leader.expect("the cluster has converged"));
        for app in self.world.operator.apps.clone() {
            self.world.append("operator", Action::RemoveApp { app, volumes: true });
        }
        for worker in workers(self.world) {
            let node = self.world.nodes[worker].id;
            let set = [("kind".to_owned(), "worker".to_owned())].into();
            self.world.append("operator", Action::LabelNode { node, set, remove: Vec::new() });
        }
        self.wait_until("the removal of all apps", |world| world.log.truth.apps.is_empty())?;
        self.deploy()
    }

    fn survive(&mut self, fault: Fault, server: usize) -> Result<(), Failure> {
        let began = self.world.now;
        inject(self.world, fault, server);
        self.wait_until("the detection", |world| world.now >= began + NOTICE_MS)?;

        let delayed_before = delayed_calls(self.world);
        self.deploy()?;
        if delayed_calls(self.world) > delayed_before {
            return Err(self.failure("a worker waited for the faulty server"));
        }
        self.wait_until("the fault", |world| world.now >= began + FAULT_MS)?;

        self.world.heal();
        self.wait_until("the return to the workers' own zones", |world| {
            workers(world).all(|worker| follows_nearest_server(world, worker)) && world.unmet().is_none()
        })
    }

    /// Returns when the rollout has ended and every worker routes to the new instances.
    fn deploy(&mut self) -> Result<(), Failure> {
        let app = app_key("shop");
        let text = format!(
            "app = 'shop'\nenv = {{ BEHAVES = 'Good', VERSION = '{}' }}
             [process.web]\nport = 8080\ncount = 3\nmemory = '64MB'\nwhere.kind = 'worker'",
            self.world.now
        );
        let action = Action::Deploy {
            app: app.clone(),
            image: Digest::new(&format!("sha256:{}", "a".repeat(64))).expect("a digest"),
            image_name: "image".into(),
            spec: Arc::new(manifest::parse("shop", &text).expect("a manifest").spec),
            hash: text,
            force: false,
            reset_scale: false,
            reads: Default::default(),
        };
        self.world.append("operator", action).into_result().expect("no other rollout runs");

        let target = self.world.log.truth.app(&app).and_then(|app| app.target);
        self.wait_until("a deploy", |world| {
            world.log.truth.app(&app).is_some_and(|app| app.deployment.is_none() && app.serving == target)
                && workers(world).all(|worker| has_current_routes(world, worker))
        })
    }

    fn wait_until(&mut self, subject: &str, is_done: impl Fn(&World) -> bool) -> Result<(), Failure> {
        let deadline = self.world.now + DEADLINE_MS;
        while !is_done(self.world) {
            let until = self.world.now + 250;
            while self.world.now < until {
                step(self.world, self.invariants)?;
            }

            let world = &*self.world;
            if workers(world).any(|at| world.log.truth.nodes[&world.nodes[at].id].status == NodeStatus::Down)
            {
                return Err(self.failure("a healthy worker was marked down"));
            }
            if world.now > deadline {
                return Err(self.failure(&format!("{subject} did not end")));
            }
        }
        Ok(())
    }

    fn failure(&self, message: &str) -> Failure {
        fails(self.world, "any server can be lost", format!("{}: {message}", self.phase))
    }
}

fn inject(world: &mut World, fault: Fault, server: usize) {
    let count = world.servers().count();
    let ring: Vec<usize> = (0..count).map(|offset| (server + offset) % count).collect();
    match fault {
        Fault::PowerOff => world.cut_power(server),
        Fault::Crash => world.kill_process(server),
        Fault::Pause => world.nodes[server].is_paused = true,
        Fault::CutOff => cut(world, &ring[..1], &ring[1..]),
        Fault::Minority => cut(world, &ring[..count / 2], &ring[count / 2..]),
        Fault::BrokenLink => {
            let other = world.log.leader.filter(|leader| *leader != server).unwrap_or(ring[1]);
            cut(world, &[server], &[other]);
        }
    }
}

fn cut(world: &mut World, side: &[usize], other_side: &[usize]) {
    for &one in side {
        world.faults.cut.extend(other_side.iter().flat_map(|&other| [(one, other), (other, one)]));
    }
}

fn workers(world: &World) -> Range<usize> {
    world.servers().count()..world.nodes.len()
}

fn delayed_calls(world: &World) -> u64 {
    world.nodes.iter().map(|node| node.delayed_calls).sum()
}

/// Every zone has a server.
fn follows_nearest_server(world: &World, worker: usize) -> bool {
    let worker = &world.nodes[worker];
    worker.follows.is_some_and(|(server, _)| world.nodes[server].zone == worker.zone)
}

fn has_current_routes(world: &World, worker: usize) -> bool {
    let worker = &world.nodes[worker];
    let current = project::routing_table(&world.log.truth, worker.id);
    worker.proxy.as_ref().is_some_and(|proxy| proxy.table.services == current.services)
}

#[test]
fn workers_survive_each_fault_on_each_server() {
    if crate::number_from_environment("NODECTL_SIM_SEED").is_some() {
        return;
    }
    let seeds: Vec<u64> = SEEDS.take(crate::seed_count(DEFAULT_SEEDS) as usize).collect();
    let results = crate::run_in_parallel(&seeds).into_iter();
    let failed: Vec<String> =
        results.filter_map(|(seed, result)| Some(crate::tell(seed, &result.err()?))).collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn worker_that_stays_with_a_cut_off_server_is_noticed() {
    let failure = crate::run::run(UNINFORMED_SEED, false).err().expect("a failure");
    assert!(failure.message.starts_with("CutOff on "), "{}", failure.message);
}
