//! Decides where the volumes of a draining node go. Postgres members are left out: they move by replication.

use crate::Unplaced;
use crate::placement::destination::{self, Purpose};
use crate::volume_move::{companions, group_obstacle, is_wanted, tie_to_node};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{NodeId, NodeName, TenantName};
use nodectl_model::instance::Instance;
use nodectl_model::operation::{Operation, Plan, Status, VolumeMove};
use nodectl_model::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// The wait after the first failed move to a destination. It doubles, because each attempt may restart the app.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const RETRY_DELAY_MAX: Duration = Duration::from_hours(1);
/// After this many failed moves to a destination, a leave no longer waits for it.
const AWAITED_FAILURES_MAX: usize = 3;

/// Volumes that must move together.
pub struct Group<'a> {
    /// At least one.
    pub volumes: Vec<VolumeRecord>,
    pub outlook: Outlook<'a>,
}

pub enum Outlook<'a> {
    /// With the destination.
    Moving(NodeName),
    MovesTo(&'a Node),
    /// A move has failed, and is retried soon. With the reason.
    AwaitsRetry(String),
    /// With the reason.
    Stays(String),
}

impl Group<'_> {
    /// Whether a started app mounts them. A drain moves only those, and a leave moves all.
    pub fn is_wanted(&self, state: &ClusterState) -> bool {
        self.volumes.iter().any(|record| is_wanted(state, &record.key))
    }

    /// Says why they cannot move; `None` if they can.
    pub fn obstacle(&self) -> Option<String> {
        let (Outlook::Stays(reason) | Outlook::AwaitsRetry(reason)) = &self.outlook else { return None };
        let key = &self.volumes[0].key;
        Some(format!("volume {}/{}.{} cannot move: {reason}", key.app.qualified(), key.name, key.slot))
    }
}

/// The node's volumes, with the effect that a drain has on them.
pub fn groups_on<'a>(state: &'a ClusterState, node: &Node) -> Vec<Group<'a>> {
    groups_at(state, node, state.now)
}

fn groups_at<'a>(state: &'a ClusterState, node: &Node, now: Timestamp) -> Vec<Group<'a>> {
    let operations = state.operations();
    let mut seen = BTreeSet::new();
    let mut groups = Vec::new();
    for record in state.volumes_on(node.id) {
        if seen.contains(&record.key) || state.database_with_roles(&record.key.app).is_some() {
            continue;
        }
        let mut volumes = vec![VolumeRecord::clone(record)];
        volumes.extend(companions(state, &record.key));
        seen.extend(volumes.iter().map(|volume| volume.key.clone()));
        groups.push(Group { outlook: outlook(state, node, &volumes, &operations, now), volumes });
    }
    groups
}

/// The move that a drain starts now. Drains make one move at a time, so that no two count on the same capacity.
pub fn next_move(state: &ClusterState, now: Timestamp) -> Option<(TenantName, VolumeMove)> {
    let is_of_drain = |it: Operation| matches!(it.plan, Plan::VolumeMove(plan) if plan.drain.is_some());
    if state.active_operations().any(is_of_drain) {
        return None;
    }

    for node in state.nodes.values().filter(|node| node.draining) {
        let is_leaving =
            state.operation_on_node(&node.name).is_some_and(|it| matches!(it.plan, Plan::NodeLeave(_)));
        for group in groups_at(state, node, now) {
            let Outlook::MovesTo(destination) = group.outlook else { continue };
            let tenant = &group.volumes[0].key.app.tenant;
            let mut plan = VolumeMove::new(state, &group.volumes, destination, now);
            plan.drain = Some((node.id, node.modified));

            let mut busy_apps = state.active_operations().flat_map(|operation| operation.apps());
            let is_busy = busy_apps.any(|key| key.tenant == *tenant && plan.apps.contains(&key.app))
                || state.require_readable_operations(Some(tenant)).is_err();
            if !is_busy && (is_leaving || group.is_wanted(state)) {
                return Some((tenant.clone(), plan));
            }
        }
    }
    None
}

/// The instances that leave a draining node with their volumes, each with its destination.
pub(crate) fn moving_instances(state: &ClusterState) -> Vec<(&Instance, NodeName)> {
    let mut moving = Vec::new();
    for node in state.nodes.values().filter(|node| node.draining && node.status == NodeStatus::Up) {
        for group in groups_on(state, node) {
            let destination = match &group.outlook {
                Outlook::Moving(name) => name,
                Outlook::MovesTo(other) => &other.name,
                Outlook::Stays(_) | Outlook::AwaitsRetry(_) => continue,
            };
            for user in state.users_of_any(group.volumes.iter().map(|record| &record.key)) {
                moving.push((user, destination.clone()));
            }
        }
    }
    moving
}

/// Removes the instances of `moving` from a report, and returns them. A plan reports them as staying on their node,
/// because an operation moves them.
pub(crate) fn take_moving<'a>(
    unplaced: &mut Unplaced,
    moving: &[(&'a Instance, NodeName)],
) -> Vec<(&'a Instance, NodeName)> {
    let mut taken = Vec::new();
    for (instance, destination) in moving {
        let is_of_process = instance.app == unplaced.app && instance.process == unplaced.process;
        if is_of_process && !unplaced.leaving.is_empty() && unplaced.slots.contains(&instance.slot) {
            unplaced.slots.retain(|slot| *slot != instance.slot);
            taken.push((*instance, destination.clone()));
        }
    }
    taken
}

/// The other nodes that accept instances, the best for `volumes` first.
pub fn candidates<'a>(state: &'a ClusterState, node: &Node, volumes: &[VolumeRecord]) -> Vec<&'a Node> {
    destination::rank(state, &volumes[0].key, Purpose::Move(node))
}

fn outlook<'a>(
    state: &'a ClusterState,
    node: &Node,
    volumes: &[VolumeRecord],
    operations: &[Operation],
    now: Timestamp,
) -> Outlook<'a> {
    let key = &volumes[0].key;
    let mut candidates = candidates(state, node, volumes);

    let mut failures = Vec::new();
    let mut problem = None;
    for operation in operations {
        let Plan::VolumeMove(plan) = &operation.plan else { continue };
        if !plan.contains(key) {
            continue;
        }
        if operation.finished_at.is_none() {
            return Outlook::Moving(plan.destination_name.clone());
        }
        if operation.status != Status::Done && plan.drain == Some((node.id, node.modified)) {
            let cause = format!("{operation}: {}", operation.error());
            if operation.was_cancelled() {
                candidates.clear();
                problem = Some(cause);
            } else {
                failures.extend(operation.finished_at.map(|at| (plan.destination, at)));
                problem.get_or_insert_with(|| format!("a drain retries later, because {cause}"));
            }
        }
    }

    let failures_on =
        |id: NodeId| Vec::from_iter(failures.iter().filter(|(to, _)| *to == id).map(|(_, at)| *at));
    candidates.sort_by_key(|other| failures_on(other.id).len());
    let (due, delayed): (Vec<&Node>, Vec<&Node>) =
        candidates.into_iter().partition(|other| is_retry_due(&failures_on(other.id), now));

    if node.status != NodeStatus::Up {
        return Outlook::Stays(format!("{} is down", node.name));
    }
    if let Some(apart) = volumes.iter().find(|record| record.node != node.id) {
        return Outlook::Stays(format!("its instance also needs volume {}, on another node", apart.key));
    }
    if let Some(tie) = volumes.iter().find_map(|record| tie_to_node(state, &record.key)) {
        return Outlook::Stays(tie);
    }

    for candidate in due {
        let Some(obstacle) = group_obstacle(state, volumes, candidate) else {
            return Outlook::MovesTo(candidate);
        };
        problem.get_or_insert(obstacle);
    }

    let problem = problem.unwrap_or_else(|| "no other node accepts instances".to_owned());
    let is_retried_soon = delayed.into_iter().any(|other| {
        failures_on(other.id).len() < AWAITED_FAILURES_MAX && group_obstacle(state, volumes, other).is_none()
    });
    if is_retried_soon { Outlook::AwaitsRetry(problem) } else { Outlook::Stays(problem) }
}

/// Whether a destination may be tried, given the times at which moves to it have failed.
fn is_retry_due(failures: &[Timestamp], now: Timestamp) -> bool {
    let Some(latest) = failures.iter().max() else { return true };
    let delay = RETRY_DELAY.saturating_mul(2_u32.saturating_pow(failures.len() as u32 - 1));
    now.since(*latest) >= delay.min(RETRY_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::explain::{Subject, why};
    use crate::simulate::{What, simulate, stays_on};
    use crate::testing::{World, key};
    use nodectl_model::app::volume::{Mount, Source};
    use nodectl_model::app::{AppSpec, ProcessSpec};
    use nodectl_model::command::{Action, Change, ChangeKind};
    use nodectl_model::ids::ProcessName;
    use nodectl_model::operation::{Author, Step};
    use nodectl_model::resources::Resources;
    use nodectl_model::tenant::credential::Credential;
    use nodectl_model::tenant::rights::Rights;

    /// An instance with two volumes runs on the returned node, which drains. Of the others, node-3 is in its zone.
    fn draining_world() -> (World, NodeId) {
        let mut world = World::new();
        let capacity = Resources { cpu_milli: 64_000, memory_bytes: 64 << 30, disk_bytes: 64 << 30 };
        let node = world.add_node("node-1", "a", capacity);

        let mut process = ProcessSpec { count: 1, ..ProcessSpec::default() };
        for name in ["data", "media"] {
            let source = Source::Volume { name: name.into(), size_bytes: None, is_separate: false };
            process.mounts.push(Mount { path: format!("/{name}"), read_only: false, source });
        }
        let processes = [(ProcessName::new("main").unwrap(), process)].into();
        world.deploy("db", AppSpec { processes, ..AppSpec::default() }, false);
        settle(&mut world);

        world.add_node("node-2", "b", capacity);
        world.add_node("node-3", "a", capacity);
        set_draining(&mut world, node, true);
        (world, node)
    }

    fn set_draining(world: &mut World, node: NodeId, is_draining: bool) {
        let draining = Some(is_draining);
        world.act(Action::SetNodeMode {
            node,
            cordoned: None,
            draining,
            drain_deadline: None,
            drain_parallel: None,
        });
    }

    fn settle(world: &mut World) {
        for _ in 0..3 {
            let plan = world.plan();
            world.apply(&plan);
            world.all_ready();
        }
    }

    fn start_next_move(world: &mut World) -> (Operation, VolumeMove) {
        let (tenant, plan) = next_move(&world.state, world.now).unwrap();
        let author =
            Author { name: "drain".into(), credential: Credential::Local, rights: Rights::Administrator };
        let id = world.state.index.to_string();
        let operation = Operation::new(
            id,
            Some(tenant),
            Plan::VolumeMove(plan.clone()),
            vec![Step::CopyVolumes],
            author,
            1,
            world.now,
        );
        world.act(Action::ChangeSettings(operation.write(&world.state)));
        (world.state.operation(&operation.id).unwrap(), plan)
    }

    fn abandon(world: &mut World, mut operation: Operation) {
        operation.abandon("disk full", world.now);
        world.act(Action::ChangeSettings(operation.write(&world.state)));
    }

    #[test]
    fn drain_tries_its_own_zone_first_and_retries_after_a_growing_delay() {
        let (mut world, node) = draining_world();
        for expected in ["node-3", "node-2"] {
            let (operation, plan) = start_next_move(&mut world);
            assert_eq!(plan.destination_name.as_str(), expected);
            assert_eq!(plan.volumes.len(), 2);
            assert!(next_move(&world.state, world.now).is_none());
            abandon(&mut world, operation);
        }

        let groups = groups_on(&world.state, world.state.nodes.get(&node).unwrap());
        assert!(groups[0].obstacle().unwrap().ends_with("disk full"));

        for seconds in [30, 60, 120] {
            world.advance(Duration::from_secs(seconds - 1));
            assert!(next_move(&world.state, world.now).is_none());

            world.advance(Duration::from_secs(1));
            for expected in ["node-3", "node-2"] {
                let (operation, plan) = start_next_move(&mut world);
                assert_eq!(plan.destination_name.as_str(), expected);
                abandon(&mut world, operation);
            }
        }
    }

    #[test]
    fn instance_that_moves_with_its_volumes_is_not_reported_as_staying() {
        let (world, node) = draining_world();
        for subject in [Subject::App(key("db")), Subject::Node(NodeName::new("node-1").unwrap())] {
            let text = why(&world.state, &subject, world.now).to_string();
            assert!(text.contains("db/main.1 moves to node-3 with its volumes"), "{text}");
            assert!(!text.contains("stays there"), "{text}");
        }
        assert!(stays_on(&world.state, node).is_empty());

        // Its data is on the node until the move ends.
        let simulation = simulate(&world.state, &[What::LoseNode(node)]);
        assert!(simulation.unplaced_before.is_empty());
        assert!(simulation.moves.is_empty());
    }

    #[test]
    fn simulated_node_takes_an_instance_that_had_nowhere_to_go() {
        let (mut world, node) = draining_world();
        let each = world.state.nodes.get(&node).unwrap().capacity;
        for id in Vec::from_iter(world.state.nodes.values().map(|node| node.id)) {
            set_draining(&mut world, id, true);
        }

        let simulation = simulate(&world.state, &[What::AddNodes { count: 1, each, zone: None }]);
        assert_eq!(simulation.unplaced_before.len(), 1);
        assert_eq!(simulation.moves[0].name, "db/main.1");
        assert_eq!(simulation.moves[0].to.as_str(), "new-1-1");
    }

    #[test]
    fn held_volume_gets_no_instance_until_its_move_ends() {
        let (mut world, node) = draining_world();
        let (operation, plan) = start_next_move(&mut world);
        set_draining(&mut world, node, false);

        let instance = world.state.users_of_any(plan.keys())[0].id;
        let stop = Change { expects: Vec::new(), kind: ChangeKind::Stop { instance, reason: "move".into() } };
        world.act(Action::Apply { term: 1, changes: vec![stop] });
        world.all_gone();
        let outdated = world.plan();

        world.act(Action::ChangeSettings(vec![plan.hold(&operation)]));
        world.apply(&outdated);
        settle(&mut world);
        assert!(world.plan().changes.is_empty());
        assert!(world.state.users_of_any(plan.keys()).is_empty());

        abandon(&mut world, operation);
        settle(&mut world);
        assert_eq!(world.state.users_of_any(plan.keys()).len(), 1);
    }
}
