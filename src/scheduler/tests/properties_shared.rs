//! Checks that the incrementally updated shared projection equals a full projection of the state for each
//! node. Uses the random histories of the other property tests, plus routes, ports, addresses and nodes that
//! join, leave and change. Streams poll at arbitrary times.

use super::properties::{self, name, step};
use super::properties_placement as placement;
use crate::testing::World;
use nodectl_model::app::{AppSpec, RouteSpec, TcpSpec};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{NodeId, ViewVersion, Zone};
use nodectl_model::instance::Desired;
use nodectl_model::project::shared::Shared;
use nodectl_model::project::{self, Assignments};
use nodectl_model::resources::Resources;
use nodectl_model::routes::RoutingTable;
use proptest::prelude::*;

/// The test clusters' nodes, plus two that join and leave.
const NODES: u128 = 8;

#[derive(Clone, Debug)]
enum Op {
    Common(Box<properties::Op>),
    Placed(Box<placement::Op>),
    /// An instance reports its listen address.
    Address {
        pick: usize,
        port: u16,
    },
    Register {
        node: u128,
        zone: usize,
        hop: u16,
    },
    Remove {
        node: u128,
    },
    Reincarnate,
}

/// The state at the receiving end of a stream.
struct Follower {
    node: NodeId,
    last: Shared,
    held: RoutingTable,
    assigned: Assignments,
}

impl Follower {
    fn begin(node: NodeId, now: &Shared) -> Self {
        let held = now.table().table(node, now.version());
        let assigned = now.assigned(node).map(|assigned| Assignments::clone(assigned)).unwrap_or_default();
        Follower { node, last: now.clone(), held, assigned }
    }

    /// Updates the follower in the same way as the API's stream.
    fn follow(&mut self, now: &Shared) {
        if self.last.version().incarnation != now.version().incarnation {
            *self = Self::begin(self.node, now);
            return;
        }

        let delta = self.last.table().difference(now.table(), self.node, self.held.version, now.version());
        if let Some(delta) = delta {
            self.held.apply(delta).expect("made against what is held");
        }
        self.assigned = now.assigned(self.node).map(|new| Assignments::clone(new)).unwrap_or_default();
        self.last = now.clone();
    }

    fn check(&self, world: &World) {
        let mut table = project::routing_table(&world.state, self.node);
        assert_eq!(self.last.table().table(self.node, table.version), table, "the table in one piece");
        table.version = self.held.version;
        assert_eq!(self.held, table, "the table by its differences");
        let mut assigned = project::assignments(&world.state, self.node);
        assigned.version = self.assigned.version;
        assert_eq!(self.assigned, assigned);
    }
}

/// Adds routes to the spec. Some apps get no port at all.
fn with_routes(mut spec: AppSpec, app: &str, version: u32) -> AppSpec {
    for process in spec.processes.values_mut() {
        process.port = (version != 3).then_some(8080);
    }

    let route = |path: &str| RouteSpec {
        host: version.is_multiple_of(2).then(|| format!("{app}.example")),
        path: path.to_owned(),
        process: name("web"),
        options: Default::default(),
    };
    if version > 0 {
        spec.routes = vec![route(&format!("/{app}")), route(&format!("/{app}/{version}"))];
    }
    if version == 2 {
        spec.tcp = vec![TcpSpec { process: name("web"), port: None, public_port: None, target_port: None }];
    }

    spec
}

fn act(world: &mut World, truth: &mut placement::Truth, op: &Op) {
    match op {
        Op::Common(op) => match &**op {
            properties::Op::Deploy { app, spec, force } => {
                let app = properties::APPS[*app];
                world.deploy(app, with_routes(spec.app_spec(), app, spec.version), *force);
            }
            properties::Op::Step => drop(step(world)),
            op => properties::act(world, op),
        },
        Op::Placed(op) => match &**op {
            placement::Op::Step => drop(step(world)),
            op => placement::act(world, truth, op),
        },
        Op::Address { pick, port } => {
            let runs: Vec<_> = world.state.instances().filter(|i| i.desired == Desired::Run).collect();
            let Some(id) = runs.get(pick % runs.len().max(1)).map(|instance| instance.id) else { return };
            world.make_ready(id);
            world.report(id, |seen| seen.address = Some(([10, 0, 0, 1], *port).into()));
        }
        Op::Register { node, zone, hop } => {
            let old = world.state.nodes.get(&NodeId(*node));
            let capacity = Resources { cpu_milli: 100_000, memory_bytes: 1_500_000_000, disk_bytes: 0 };
            let name = old.map_or_else(|| format!("late-{node}"), |old| old.name.to_string());
            let facts = NodeFacts {
                zone: Zone::new(["a", "b"][*zone]).expect("a zone"),
                capacity: old.map_or(capacity, |old| old.capacity),
                platform: "linux/amd64".into(),
                version: "0.1.0".into(),
                hops: vec![format!("10.0.0.{node}:{hop}")],
                ..NodeFacts::plain(NodeId(*node), &name)
            };
            world.act(Action::RegisterNode(facts));
        }
        Op::Remove { node } => {
            let node = NodeId(*node);
            world.act(Action::SetNodeStatus { node, status: NodeStatus::Down });
            world.act(Action::RemoveNode { node, leaving: false });
        }
        Op::Reincarnate => {
            world.act(Action::Reincarnate { survivor: None });
        }
    }
}

fn also(others: impl Strategy<Value = Op>) -> impl Strategy<Value = (Op, u8)> {
    let node = 1..=NODES;
    let op = prop_oneof![
        12 => others,
        4 => (any::<usize>(), 1..9u16).prop_map(|(pick, port)| Op::Address { pick, port }),
        1 => (node, 0..2usize, 1..3u16).prop_map(|(node, zone, hop)| Op::Register { node, zone, hop }),
        1 => (7..=NODES).prop_map(|node| Op::Remove { node }),
    ];
    (op, any::<u8>())
}

/// `looks`: one bit for each node that polls for updates after the operation.
fn run(mut world: World, history: Vec<(Op, u8)>) {
    let mut truth = placement::Truth::default();
    let mut shared = Shared::of(&world.state);
    let mut followers: Vec<_> = (1..=NODES).map(|node| Follower::begin(NodeId(node), &shared)).collect();
    for (op, looks) in &history {
        act(&mut world, &mut truth, op);
        // A server also processes several commands at once.
        if *looks == 0 {
            continue;
        }

        shared.follow(&world.state);
        assert_eq!(shared.table(), Shared::of(&world.state).table());

        for (at, follower) in followers.iter_mut().enumerate().filter(|(at, _)| looks >> at & 1 == 1) {
            let before = follower.held.version;
            follower.follow(&shared);
            follower.check(&world);
            assert!(follower.held.version >= before, "node {at} went back");
        }
    }

    shared.follow(&world.state);
    for follower in &mut followers {
        follower.follow(&shared);
        follower.check(&world);
        let (held, version) = (follower.held.version, ViewVersion::default());
        let nothing = shared.table().difference(shared.table(), follower.node, held, version);
        assert_eq!(nothing, None, "nothing is no news");
    }
}

proptest! {
    #![proptest_config(super::proptest_config())]

    #[test]
    fn incremental_shared_projection_matches_per_node_projection(
        history in prop::collection::vec(also(properties::ops().prop_map(|op| Op::Common(op.into()))), 1..80),
    ) {
        run(properties::world(2_000_000_000), history);
    }

    #[test]
    fn incremental_projection_tracks_volumes_and_constraints(
        history in prop::collection::vec(also(placement::ops().prop_map(|op| Op::Placed(op.into()))), 1..80),
        again in any::<bool>(),
    ) {
        let mut history = history;
        if again {
            history.insert(history.len() / 2, (Op::Reincarnate, 0x55));
        }
        run(placement::world(), history);
    }
}
