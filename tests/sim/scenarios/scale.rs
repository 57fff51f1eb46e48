//! Thousands of apps with running instances: they start, and survive the loss of a machine.
//! `bench/all.py` runs this optimised; `NODECTL_SIM_APPS` changes the size.

use crate::container::Behaviour;
use crate::invariants::{self, Invariant};
use crate::node::Node;
use crate::operator::{app_key, process};
use crate::rng::Rng;
use crate::server::Server;
use crate::world::{World, WorldEvent};
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::command::Action;
use nodectl_model::ids::{Digest, Zone};
use nodectl_model::resources::Resources;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

const INSTANCES_PER_APP: usize = 2;
const APPS_PER_NODE: usize = 30;
const SERVERS: usize = 3;
const LIMIT_MS: u64 = 300_000;

fn cluster(nodes: usize) -> World {
    let mut world = World::empty(0, Rng::new(0));
    for at in 0..nodes {
        let zone = Zone::new(&format!("zone-{}", at % 3 + 1)).unwrap();
        let capacity = Resources { cpu_milli: 16_000, memory_bytes: 32_000_000_000, disk_bytes: 0 };
        let mut node = Node::new(at, zone, capacity, at < SERVERS);
        node.server = (at < SERVERS).then(Server::default);
        world.nodes.push(node);
        world.later(at as u64, WorldEvent::StartProcess { node: at });
    }

    world.log.term = 1;
    world.log.leader = Some(0);
    world.append("node-1", Action::InitCluster { cluster_id: 1, timing: Default::default() });
    world.append("node-1", Action::RaiseFeatureLevel { level: nodectl_model::cluster::features::NEWEST });
    world.later(20, WorldEvent::Elect);
    world
}

fn deploy(number: usize) -> Action {
    let web = ProcessSpec { count: INSTANCES_PER_APP as u32, port: Some(8080), ..ProcessSpec::default() };
    let spec = AppSpec {
        processes: BTreeMap::from([(process("web"), web)]),
        env: BTreeMap::from([("BEHAVES".to_owned(), format!("{:?}", Behaviour::Good))]),
        ..AppSpec::default()
    };

    Action::Deploy {
        app: app_key(&format!("app-{number}")),
        image: Digest::new(&format!("sha256:{}", "a".repeat(64))).unwrap(),
        image_name: "image".into(),
        spec: Arc::new(spec),
        hash: number.to_string(),
        force: false,
        reset_scale: false,
        reads: Default::default(),
    }
}

struct Run {
    world: World,
    invariants: Vec<Box<dyn Invariant>>,
}

impl Run {
    fn advance(&mut self, ms: u64) {
        let end = self.world.now + ms;
        while self.world.now < end {
            self.world.step();
            for fact in std::mem::take(&mut self.world.facts) {
                for invariant in &mut self.invariants {
                    if let Err(message) = invariant.check(&self.world, &fact) {
                        panic!("{} ms: {}: {message}", self.world.now, invariant.name());
                    }
                }
            }
        }
    }

    /// Returns the simulated seconds until `condition` held.
    fn until(&mut self, what: &str, condition: impl Fn(&World) -> bool) -> f64 {
        let start = self.world.now;
        while !condition(&self.world) {
            assert!(self.world.now - start < LIMIT_MS, "timed out: {what}: {:?}", self.world.unmet());
            self.advance(100);
        }
        (self.world.now - start) as f64 / 1000.0
    }
}

/// The instances that the state calls ready and that really run.
fn running(world: &World) -> usize {
    let on_node = |node: &Node| {
        let ready = world.log.truth.instances_on(node.id).filter(|instance| instance.is_ready());
        ready
            .filter(|i| node.containers.get(&(i.id, i.observed.attempt)).is_some_and(|c| c.exit.is_none()))
            .count()
    };
    world.nodes.iter().filter(|node| node.is_powered).map(on_node).sum()
}

fn start_apps_and_lose_a_node(apps: usize) {
    let nodes = (apps / APPS_PER_NODE).max(SERVERS + 1);
    let instances = apps * INSTANCES_PER_APP;
    let mut run = Run { world: cluster(nodes), invariants: invariants::all() };
    run.until("nodes register", |world| world.log.truth.nodes.len() == nodes);

    let begun = Instant::now();
    for number in 1..=apps {
        run.world.append("operator", deploy(number));
        if number % 100 == 0 {
            run.advance(100);
        }
    }
    let seconds = run.until("apps start", |world| running(world) == instances && world.unmet().is_none());
    println!(
        "{apps} apps on {nodes} nodes: {instances} instances ready {seconds:.1} simulated s after the last \
         deploy; {} commands, {:.1} s to simulate",
        run.world.log.entries.len(),
        begun.elapsed().as_secs_f64()
    );

    run.world.cut_power(nodes - 1);
    let lost = instances - running(&run.world);
    assert!(lost > 0, "the lost node ran nothing");
    let seconds = run.until("instances are replaced", |world| running(world) == instances);
    println!("a lost node's {lost} instances were ready elsewhere after {seconds:.1} simulated s");

    run.world.log.truth.check_indexes().unwrap();
}

#[test]
fn a_hundred_apps_start_and_survive_a_lost_node() {
    if crate::skipped::runs_slow_tests() {
        start_apps_and_lose_a_node(100);
    }
}

#[test]
#[ignore = "long: just test-full"]
fn thousands_of_apps_start_and_survive_a_lost_node() {
    start_apps_and_lose_a_node(crate::number_from_environment("NODECTL_SIM_APPS").unwrap_or(3000) as usize);
}
