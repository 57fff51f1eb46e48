//! A world from a seed: mostly some nodes and a few apps, now and then hundreds; every fifth
//! without faults, where people alone make trouble.

use crate::node::Node;
use crate::operator::app_key;
use crate::rng::Rng;
use crate::scenarios::lost_servers;
use crate::server::Server;
use crate::world::{World, WorldEvent};
use nodectl_model::cluster::features::NEWEST;
use nodectl_model::command::Action;
use nodectl_model::ids::Zone;
use nodectl_model::resources::Resources;

pub fn world(seed: u64) -> World {
    let mut rng = Rng::new(seed);
    let nodes = match seed % 100 {
        _ if lost_servers::has_seed(seed) => lost_servers::NODES,
        99 => rng.range(200, 300),
        49 => rng.range(40, 80),
        n if n % 10 == 0 => rng.range(1, 2),
        _ => rng.range(3, 9),
    } as usize;

    let is_large = nodes > 20;
    let zones = rng.range(1, 3);
    let servers = if nodes >= 5 && rng.chance(400) { 5 } else { nodes.min(3) };
    // Two have no majority without both; a single one leads alone.
    let servers = if servers == 2 { 1 } else { servers };
    let apps = if is_large { nodes / 10 } else { rng.range(1, 4) as usize };

    let mut world = World::empty(seed, rng);
    for at in 0..nodes {
        let zone = Zone::new(&format!("zone-{}", at as u64 % zones + 1)).expect("a zone's name");
        let memory_bytes = world.rng.range(1, 4) * 1_000_000_000;
        let capacity = Resources { cpu_milli: 4000, memory_bytes, disk_bytes: 0 };
        let mut node = Node::new(at, zone, capacity, at < 8);
        node.clock_off_ms = world.rng.range(0, 400) as i64 - 200;
        if at < servers {
            node.server = Some(Server::default());
        }
        world.nodes.push(node);
    }

    world.operator.apps = (0..apps).map(|n| app_key(&format!("app-{}", n + 1))).collect();
    world.operator.most = if is_large { 20 } else { 6 };
    world.operator.pace_ms = if is_large { 800 } else { world.rng.range(1500, 5000) };
    world.traffic.every_ms = 120;

    if world.has_operations() {
        // Operations bring apps of their own, and need time more than requests.
        world.operator.apps.truncate(1);
        world.traffic.every_ms = 1000;
    }

    let lasts = world.rng.range(40_000, 110_000);
    world.operator.ends_at = lasts;
    world.faults.end_at = lasts;
    world.faults.are_on = !seed.is_multiple_of(5);
    world.faults.pace_ms = world.rng.range(1500, 7000);
    world.log.term = 1;
    world.log.leader = Some(0);
    world.append("node-1", Action::InitCluster { cluster_id: 1, timing: Default::default() });
    world.append("node-1", Action::RaiseFeatureLevel { level: NEWEST });

    if world.has_operations() {
        world.set_up_operations();
    }
    for node in 0..nodes {
        world.later(node as u64, WorldEvent::StartProcess { node });
    }

    world.later(20, WorldEvent::Elect);
    world.later(1000, WorldEvent::Operate);
    world.later(1200, WorldEvent::Client);
    world.later(1000, WorldEvent::Look);

    let first = world.rng.range(4000, 9000);
    world.later(first, WorldEvent::Fault);
    world
}
