//! Tests replication planning: the copies made, the records dropped, and convergence.

use super::*;
use nodectl_model::command::{Action, Command, ImageRecord, NodeFacts};
use nodectl_model::ids::{RaftId, TenantName};
use proptest::prelude::*;

struct World {
    state: ClusterState,
    now: Timestamp,
    avoid: Avoid,
}

fn image(n: u8) -> Digest {
    Digest::new(&format!("sha256:{}", hex::encode([n; 32]))).unwrap()
}

impl World {
    /// Servers 1, 2, … in these zones.
    fn of(zones: &[&str]) -> Self {
        let now = Timestamp::from_unix_ms(1_000_000);
        let mut world = World { state: ClusterState::default(), now, avoid: Avoid::new() };
        for (n, zone) in (1..).zip(zones) {
            let facts = NodeFacts {
                zone: Zone::new(zone).unwrap(),
                raft_id: Some(RaftId(n as u64)),
                ..NodeFacts::plain(NodeId(n), &format!("node-{n}"))
            };
            world.act(Action::RegisterNode(facts));
        }

        world
    }

    fn act(&mut self, action: Action) {
        let command = Command::new(self.now, "test", action);
        let (outcome, _) = self.state.apply(self.state.index + 1, &command);
        assert_eq!(outcome.result, None);
    }

    fn load(&mut self, n: u8, on: &[u128]) {
        let record = ImageRecord {
            digest: image(n),
            size_bytes: 1,
            platform: String::new(),
            loaded_at: self.now,
            provenance: None,
            variants: Default::default(),
        };
        let tenant = TenantName::default_tenant();
        self.act(Action::SetImage { tenant, name: format!("image-{n}"), image: record });
        let add = on.iter().copied().map(NodeId).collect();
        let change = HolderChange { image: image(n), add, remove: BTreeSet::new() };
        self.act(Action::SetHolders { changes: vec![change] });
    }

    fn set(&mut self, node: u128, status: NodeStatus) {
        self.act(Action::SetNodeStatus { node: NodeId(node), status });
    }

    fn drain(&mut self, node: u128) {
        self.act(Action::SetNodeMode {
            node: NodeId(node),
            cordoned: None,
            draining: Some(true),
            drain_deadline: None,
            drain_parallel: None,
        });
    }

    fn pass(&mut self, seconds: u64) {
        self.now = self.now.saturating_add(Duration::from_secs(seconds));
    }

    fn next(&self) -> Vec<Step> {
        steps(&self.state, self.now, &self.avoid)
    }

    fn copies(&self) -> Vec<(u128, u128)> {
        let copy = |step: &Step| match step {
            Step::Copy { from, to, .. } => Some((from[0].0, to.0)),
            _ => None,
        };
        self.next().iter().filter_map(copy).collect()
    }

    fn holders(&self, n: u8) -> Vec<u128> {
        self.state.holders_of(&image(n)).map(|node| node.id.0).collect()
    }

    /// Applies the planned steps until there are none. All copies succeed.
    fn settle(&mut self) {
        for _ in 0..40 {
            let steps = self.next();
            let mut changes = Vec::new();
            for step in steps {
                match step {
                    Step::Copy { image, to, from } => {
                        assert!(!from.is_empty() && !from.contains(&to));
                        changes.push(HolderChange { image, add: [to].into(), remove: BTreeSet::new() });
                    }
                    Step::Record(change) => changes.push(change),
                    Step::Find { .. } => {}
                }
            }

            if changes.is_empty() {
                return;
            }
            self.act(Action::SetHolders { changes });
        }
        panic!("never at rest: {:?}", self.next());
    }
}

#[test]
fn second_replica_goes_to_another_zone() {
    let mut world = World::of(&["a", "a", "b"]);
    world.load(1, &[1]);
    assert_eq!(world.copies(), [(1, 3)]);
    world.settle();
    assert_eq!(world.holders(1), [1, 3]);
}

#[test]
fn single_zone_replicates_to_another_node_if_one_exists() {
    let mut world = World::of(&["a", "a"]);
    world.load(1, &[2]);
    assert_eq!(world.copies(), [(2, 1)]);
    let mut alone = World::of(&["a"]);
    alone.load(1, &[1]);
    assert_eq!(alone.next(), []);
}

#[test]
fn replicas_are_respread_when_another_zone_becomes_available() {
    let mut world = World::of(&["a", "a", "b"]);
    world.set(3, NodeStatus::Down);
    world.load(1, &[1, 2]);
    assert_eq!(world.next(), []);
    world.set(3, NodeStatus::Up);
    assert_eq!(world.copies(), [(1, 3)]);
    world.settle();
    assert_eq!(world.holders(1), [1, 3], "and one of the two is let go");
}

#[test]
fn replica_on_a_down_node_is_replaced_after_a_delay() {
    let mut world = World::of(&["a", "b", "c"]);
    world.load(1, &[1, 2]);
    world.set(2, NodeStatus::Down);
    world.pass(59);
    assert_eq!(world.next(), [], "it may only reboot");

    world.pass(1);
    assert_eq!(world.copies(), [(1, 3)]);
    world.settle();
    assert_eq!(world.holders(1), [1, 3]);

    world.set(2, NodeStatus::Up);
    assert_eq!(world.next(), []);
}

#[test]
fn replica_on_a_draining_node_is_replaced_immediately() {
    let mut world = World::of(&["a", "b", "c"]);
    world.load(1, &[1, 2]);
    world.drain(2);
    assert_eq!(world.copies(), [(1, 3)]);

    world.settle();
    assert_eq!(world.holders(1), [1, 3]);

    let mut two = World::of(&["a", "b"]);
    two.load(1, &[1, 2]);
    two.drain(2);
    assert_eq!(two.next(), [], "nobody can take its place: the record stays");
}

#[test]
fn image_without_a_live_holder_triggers_a_search() {
    let mut world = World::of(&["a", "b"]);
    world.load(1, &[]);
    world.load(2, &[2]);
    world.set(2, NodeStatus::Down);
    assert_eq!(world.next(), [Step::Find { image: image(1) }, Step::Find { image: image(2) }]);
    world.pass(3600);
    assert_eq!(world.holders(2), [2], "the only one known is not forgotten");
}

#[test]
fn unreferenced_image_loses_its_holder_records() {
    let mut world = World::of(&["a", "b"]);
    world.load(1, &[1, 2]);
    let tenant = TenantName::default_tenant();
    world.act(Action::RemoveImage { tenant, name: "image-1".into() });
    world.settle();
    assert!(world.state.holders.is_empty());
}

#[test]
fn failed_copy_is_retried_on_another_node() {
    let mut world = World::of(&["a", "b", "b", "a"]);
    world.load(1, &[1]);
    assert_eq!(world.copies(), [(1, 2)]);
    world.avoid.insert((image(1), NodeId(2)));
    assert_eq!(world.copies(), [(1, 3)]);
    world.avoid.insert((image(1), NodeId(3)));
    assert_eq!(world.copies(), [(1, 4)], "better in the same zone than nowhere");
    world.avoid.insert((image(1), NodeId(4)));
    assert_eq!(world.next(), []);
}

#[test]
fn copies_are_spread_over_the_nodes() {
    let mut world = World::of(&["a", "b", "b", "b"]);
    for n in 1..=6 {
        world.load(n, &[1]);
    }
    world.settle();

    let mut load: BTreeMap<u128, usize> = BTreeMap::new();
    for n in 1..=6 {
        let holders = world.holders(n);
        assert_eq!((holders.len(), holders[0]), (2, 1));
        *load.entry(holders[1]).or_default() += 1;
    }
    assert_eq!(load.into_values().collect::<Vec<_>>(), [2, 2, 2]);
}

proptest! {
    #[test]
    fn replication_converges_to_the_achievable_replica_and_zone_count(
        nodes in proptest::collection::vec((0..3u8, 0..4u8), 1..7),
        held in proptest::collection::vec(proptest::collection::btree_set(1..7u128, 0..5), 0..5),
        later in 0..120u64,
    ) {
        let zones: Vec<String> = nodes.iter().map(|(zone, _)| format!("z{zone}")).collect();
        let mut world = World::of(&zones.iter().map(String::as_str).collect::<Vec<_>>());
        for (n, holders) in (1..).zip(&held) {
            let on: Vec<u128> = holders.iter().copied().filter(|id| *id <= nodes.len() as u128).collect();
            world.load(n, &on);
        }
        for (id, (_, how)) in (1..).zip(&nodes) {
            match how {
                0 => world.set(id, NodeStatus::Down),
                1 => world.drain(id),
                _ => {}
            }
        }
        world.pass(later);
        let before = world.state.clone();
        world.settle();
        let usable = |id: &u128| {
            let node = &world.state.nodes[&NodeId(*id)];
            is_up(node) && !node.draining
        };
        let zones_of = |ids: &[u128]| -> BTreeSet<Zone> {
            ids.iter().map(|id| world.state.nodes[&NodeId(*id)].zone.clone()).collect()
        };
        let all: Vec<u128> = (1..=nodes.len() as u128).collect();
        let could: Vec<u128> = all.iter().copied().filter(usable).collect();
        for n in 1..=held.len() as u8 {
            let was_up = before.holders_of(&image(n)).any(|node| is_up(node));
            let now = world.holders(n);
            if !was_up {
                let was: Vec<u128> = before.holders_of(&image(n)).map(|node| node.id.0).collect();
                prop_assert_eq!(now, was, "nothing can be made of it, nothing is dropped");
                continue;
            }
            // A node that is briefly down also counts.
            let counting: Vec<u128> = now.iter().copied().filter(|id| {
                let node = &world.state.nodes[&NodeId(*id)];
                !node.draining && (is_up(node) || later < 60)
            }).collect();
            prop_assert!(counting.len() >= COPIES.min(could.len()), "{n}: {now:?}");
            prop_assert!(zones_of(&counting).len() >= COPIES.min(zones_of(&could).len()), "{n}: {now:?}");
            prop_assert!(now.iter().any(|id| is_up(&world.state.nodes[&NodeId(*id)])));
        }
    }
}

#[test]
fn images_of_old_releases_give_way_to_disk_pressure_and_are_not_copied_back() {
    use nodectl_model::app::{AppSpec, ProcessSpec};
    use nodectl_model::ids::{AppKey, AppName, ProcessName};
    use std::sync::Arc;

    let mut world = World::of(&["a", "b"]);
    let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
    let processes = [(ProcessName::new("web").unwrap(), ProcessSpec::default())].into();
    let spec = Arc::new(AppSpec { processes, ..Default::default() });
    for n in 1..=7 {
        world.act(Action::Deploy {
            app: app.clone(),
            image: image(n),
            image_name: "shop".into(),
            spec: spec.clone(),
            hash: n.to_string(),
            force: true,
            reset_scale: false,
            reads: Default::default(),
        });
        let change = HolderChange { image: image(n), add: [NodeId(1), NodeId(2)].into(), remove: [].into() };
        world.act(Action::SetHolders { changes: vec![change] });
    }
    // A name protects an image.
    world.load(2, &[1, 2]);
    assert_eq!(world.next(), []);
    assert_eq!(world.state.images_to_keep_under_pressure(NodeId(1)), (2..=7).map(image).collect());

    let without_pressure = world.state.nodes.clone();
    let node = Arc::make_mut(world.state.nodes.get_mut(&NodeId(1)).unwrap());
    node.health.findings.insert(Kind::DiskPressure, "is low on disk space".into());
    let change = HolderChange { image: image(1), add: [].into(), remove: [NodeId(1)].into() };
    assert_eq!(world.next(), [Step::Record(change.clone())]);

    world.act(Action::SetHolders { changes: vec![change] });
    world.state.nodes = without_pressure;
    assert_eq!(world.next(), []);

    world.drain(2);
    assert_eq!(world.copies(), [(2, 1)], "the last copy is kept");
}
