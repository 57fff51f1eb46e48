//! Derives each consumer's projection from a state snapshot.

pub mod common;
pub(super) mod routing;
pub mod shared;

use super::app::canary::Weights;
use super::app::secret::SecretId;
use super::app::volume::VolumeRecord;
use super::app::{App, AppSpec, ProcessSpec, Release, Stage, Strategy};
use super::cluster::node::{Node, NodeStatus};
use super::ids::{AppKey, InstanceId, NodeId, ProcessKey, ProcessName, ReleaseNumber, ViewVersion};
use super::instance::{Desired, Instance, Phase};
use super::internal::tcp_services;
use super::routes::internal::Internal;
use super::routes::{Backend, BackendLocation, Peer, RoutingTable, Rule, Service};
use super::state::ClusterState;
use super::time::Timestamp;
use routing::{in_order, rules};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// The instances assigned to a node, with everything needed to run them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Assignments {
    pub version: ViewVersion,
    /// In the order of their ids.
    pub instances: Vec<Assignment>,
    /// All volumes that the node must keep, including those that no instance has mounted.
    pub volumes: Vec<Arc<VolumeRecord>>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Assignment {
    pub instance: Arc<Instance>,
    pub release: Arc<Release>,
    /// The volumes of the instance's slot, ordered by name.
    pub volumes: Vec<Arc<VolumeRecord>>,
    /// The incarnation of the cluster that made the assignment.
    pub incarnation: u64,
}

impl Assignments {
    /// The secrets of the processes that the node runs, and no others.
    pub fn secrets(&self) -> BTreeSet<(SecretId, u64)> {
        self.instances.iter().flat_map(Assignment::secrets).collect()
    }

    pub fn is_nothing(&self) -> bool {
        self.instances.is_empty() && self.volumes.is_empty()
    }
}

impl Assignment {
    /// `kept` lists the volumes on the instance's node.
    pub fn new(
        instance: Arc<Instance>,
        release: Arc<Release>,
        kept: &[Arc<VolumeRecord>],
        incarnation: u64,
    ) -> Self {
        let mut assignment = Assignment { instance, release, volumes: Vec::new(), incarnation };
        let instance = &assignment.instance;
        let names: Vec<&str> = assignment.process().into_iter().flat_map(ProcessSpec::volumes).collect();
        let is_its = |record: &&Arc<VolumeRecord>| {
            let key = &record.key;
            key.app == instance.app && key.slot == instance.slot && names.contains(&key.name.as_str())
        };
        let volumes = kept.iter().filter(is_its).cloned().collect();
        assignment.volumes = volumes;
        assignment
    }

    pub fn secrets(&self) -> impl Iterator<Item = (SecretId, u64)> {
        let tenant = &self.instance.app.tenant;
        let of_process = self.release.spec.secrets_of(&self.instance.process).into_iter();
        of_process
            .map(|secret| (SecretId { tenant: tenant.clone(), name: secret.name.clone() }, secret.version))
    }

    /// The process as the release describes it. A release is checked when it is made, so
    /// an instance's process is always in it.
    pub fn process(&self) -> Option<&ProcessSpec> {
        self.release.spec.processes.get(&self.instance.process)
    }
}

/// The view version of a state.
pub fn view_version(state: &ClusterState) -> ViewVersion {
    ViewVersion { incarnation: state.incarnation, index: state.index, own: 0 }
}

/// State -> one node's assignments.
pub fn assignments(state: &ClusterState, node: NodeId) -> Assignments {
    assignments_with(state, node, state.volumes_on(node).cloned().collect())
}

/// Like [`assignments`], for a caller that already has the node's volumes, ordered by key.
pub(super) fn assignments_with(
    state: &ClusterState,
    node: NodeId,
    volumes: Vec<Arc<VolumeRecord>>,
) -> Assignments {
    let instances = state
        .instances_on(node)
        .filter_map(|instance| {
            let release = state.release(&instance.app, instance.release)?.clone();
            Some(Assignment::new(instance.clone(), release, &volumes, state.incarnation))
        })
        .collect();
    Assignments { version: view_version(state), instances, volumes }
}

/// The instances of exclusive processes that may run on the node. A quorum must have confirmed that `state`
/// is the latest. Empty for a node considered down, since its instances may soon be replaced.
pub fn confirmed(state: &ClusterState, node: NodeId, now: Timestamp) -> BTreeSet<InstanceId> {
    let is_up = state.nodes.get(&node).is_some_and(|node| node.status == NodeStatus::Up);
    if !is_up {
        return BTreeSet::new();
    }
    let may_run = |instance: &&Arc<Instance>| {
        let release = state.release(&instance.app, instance.release);
        let spec = release.and_then(|release| release.spec.processes.get(&instance.process));
        // Another copy may be running while the process is fenced, as after a recovery.
        let is_fenced = state.fences.get(&instance.process_key()).is_some_and(|until| *until > now);
        instance.desired == Desired::Run && !is_fenced && spec.is_some_and(|spec| spec.placement.exclusive)
    };
    state.instances_on(node).filter(may_run).map(|instance| instance.id).collect()
}

/// The process that an app is reached at: `web`, else the first that has a port.
pub fn main_process(spec: &AppSpec) -> Option<&ProcessName> {
    main_of(serving(spec))
}

/// The process that external clients reach at the app's own host. A TCP service is internal, so it is
/// excluded unless it is named `web`.
pub fn public_process(spec: &AppSpec) -> Option<&ProcessName> {
    let is_inside = |name: &&ProcessName| spec.tcp.iter().any(|tcp| tcp.process == **name);
    main_of(serving(spec).filter(|name| name.as_str() == "web" || !is_inside(name)))
}

fn serving(spec: &AppSpec) -> impl Iterator<Item = &ProcessName> + Clone {
    spec.processes.iter().filter(|(_, process)| process.port.is_some()).map(|(name, _)| name)
}

fn main_of<'a>(mut serving: impl Iterator<Item = &'a ProcessName> + Clone) -> Option<&'a ProcessName> {
    let first = serving.clone().next();
    serving.find(|name| name.as_str() == "web").or(first)
}

/// Computes one node's routing table from the whole state; this is the reference implementation.
/// `common::CommonTable` produces the same result incrementally.
pub fn routing_table(state: &ClusterState, node: NodeId) -> RoutingTable {
    let mut table = RoutingTable {
        version: view_version(state),
        node: Some(node),
        zone: state.nodes.get(&node).map(|own| own.zone.clone()),
        peers: peers(state, node),
        ..RoutingTable::default()
    };
    for key in state.apps.keys() {
        let Some(part) = app_part(state, key) else { continue };
        table.rules.extend(part.rules);
        table.internal.insert(key.clone(), part.internal);
        for (process, standing) in part.services {
            table.services.insert(ProcessKey { app: key.clone(), process }, standing.seen_from(node));
        }
    }
    table.rules = in_order(table.rules);
    table
}

/// One app's part of the routing tables, independent of any node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AppPart {
    pub rules: Vec<Rule>,
    pub internal: Internal,
    pub services: BTreeMap<ProcessName, Standing>,
}

/// A node-independent service: every backend is remote, and its node-local address is stored separately.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Standing {
    service: Service,
    /// One per backend, in the same order.
    addresses: Vec<SocketAddr>,
    /// An instance is running but not ready, or is crash-looping, so requests should not wait for it.
    is_stuck: bool,
}

impl Standing {
    /// The service as `node` sees it. An address is only valid on its own node.
    pub fn seen_from(&self, node: NodeId) -> Service {
        let mut service = self.service.clone();
        for (backend, address) in service.backends.iter_mut().zip(&self.addresses) {
            if backend.place == BackendLocation::On(node) {
                backend.place = BackendLocation::Here(*address);
            }
        }
        service
    }
}

/// `None`: the app is in no table.
pub(super) fn app_part(state: &ClusterState, key: &AppKey) -> Option<AppPart> {
    let app = state.apps.get(key).filter(|app| !app.removing)?;
    // Use the serving release's rules, or the target's if no release has served yet.
    let release = state.release(key, app.serving.or(app.target)?)?;
    let spec = &release.spec;
    let shares = shares(state, app);
    let is_sticky = shares.len() > 1 && shares.keys().all(|number| keeps_people(state, key, *number));
    let mut services: BTreeMap<ProcessName, Standing> = BTreeMap::new();
    for (name, process) in spec.processes.iter().filter(|(_, p)| p.port.is_some()) {
        let mut standing = standing(state, key, name);
        // A slot has no instance between one stopping and its replacement being placed.
        let is_empty = standing.service.backends.is_empty() && !standing.is_stuck;
        let on_demand = state.autoscaled_processes(app).any(|of| of.name == name && of.is_on_demand());
        standing.service.expected |= is_empty && (on_demand || is_wanted(app, name, process));
        standing.service.on_demand = on_demand;
        standing.service.shares = shares.clone();
        standing.service.sticky = is_sticky;
        services.insert(name.clone(), standing);
    }
    let internal = Internal {
        number: app.number,
        main: main_process(spec).cloned(),
        tcp: tcp_services(app, spec),
        callers: state.caller_policy(key),
        egress: state.egress_ranges(app),
    };
    let mut rules = rules(key, spec);
    rules.extend(state.domain_rules(key, spec));
    Some(AppPart { rules, internal, services })
}

/// The traffic weight of each release; empty if all ready instances are treated equally.
pub fn shares(state: &ClusterState, app: &App) -> Weights {
    if let Some(split) = &app.split {
        return split.live.clone();
    }
    let running = app.deployment.and_then(|id| state.deployments.get(&(app.key.clone(), id)));
    let Some(running) = running else { return Weights::new() };
    let strategy = state.release(&app.key, running.release).map(|release| release.spec.deploy.strategy);
    match running.stage {
        Stage::Trial => running.previous.into_iter().map(|previous| (previous, 1)).collect(),
        // Switch all traffic at once, rather than gradually as old instances stop.
        Stage::Rollout if strategy == Some(Strategy::BlueGreen) && running.is_replacing() => {
            [(running.release, 1)].into()
        }
        Stage::Rollout | Stage::Preparing => Weights::new(),
    }
}

fn keeps_people(state: &ClusterState, key: &AppKey, number: ReleaseNumber) -> bool {
    let release = state.release(key, number);
    release.and_then(|release| release.spec.deploy.canary.as_ref()).is_none_or(|canary| canary.sticky)
}

/// Whether the app is running and should have an instance of the process.
fn is_wanted(app: &App, process: &ProcessName, spec: &ProcessSpec) -> bool {
    app.target.is_some() && !app.stopped && app.count(process, spec) > 0
}

fn peers(state: &ClusterState, own: NodeId) -> BTreeMap<NodeId, Peer> {
    let others = state.nodes.iter().filter(|(id, _)| **id != own);
    others.map(|(id, node)| (*id, peer(node))).collect()
}

/// A node as the others' tables list it.
pub(super) fn peer(node: &Node) -> Peer {
    Peer { hops: node.hops.clone(), zone: node.zone.clone(), up: node.status == NodeStatus::Up }
}

/// After this many consecutive failures, the restart backoff is longer than a request waits.
const STUCK_AFTER: u32 = 4;

fn standing(state: &ClusterState, key: &AppKey, process: &ProcessName) -> Standing {
    let mut standing = Standing::default();
    for instance in state.instances_of(key).filter(|i| i.process == *process) {
        match instance.observed.address {
            Some(address) if instance.is_ready() => {
                standing.addresses.push(address);
                standing.service.backends.push(Backend {
                    instance: instance.id,
                    attempt: instance.observed.attempt,
                    place: BackendLocation::On(instance.node),
                    release: instance.release,
                });
            }
            _ if instance.desired == Desired::Run => {
                let seen = &instance.observed;
                let is_stuck = seen.phase == Phase::Running || seen.failures >= STUCK_AFTER;
                standing.is_stuck |= is_stuck;
                standing.service.expected |= !is_stuck;
            }
            _ => {
                let is_up = state.nodes.get(&instance.node).is_some_and(|node| node.status == NodeStatus::Up);
                standing.service.leaving |= is_up && instance.observed.phase != Phase::Stopped;
            }
        }
    }
    standing.service.leaving &= standing.service.backends.is_empty();
    standing
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::app::{ProcessSpec, TcpSpec};
    use crate::model::command::{Action, NodeFacts};
    use crate::model::ids::Zone;
    use crate::model::resources::Resources;
    use crate::scheduler::tests::world::{World, key};

    /// Two nodes in two zones, and an instance of an app on each.
    fn world() -> (World, [NodeId; 2]) {
        let mut world = World::new();
        let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
        let nodes = [("one", "a"), ("two", "b")].map(|(name, zone)| world.add_node(name, zone, capacity));
        let web = ProcessSpec { count: 2, port: Some(8080), ..ProcessSpec::default() };
        let processes = BTreeMap::from([(ProcessName::new("web").unwrap(), web)]);
        world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, false);
        for _ in 0..5 {
            let plan = world.plan();
            world.apply(&plan);
        }
        (world, nodes)
    }

    fn make_ready(world: &mut World) {
        let ids: Vec<InstanceId> = world.state.instances().map(|instance| instance.id).collect();
        for id in ids {
            world.report(id, |seen| {
                (seen.attempt, seen.phase, seen.ready) = (1, Phase::Running, true);
                seen.address = Some(([10, 0, 0, id.0 as u8], 8080).into());
            });
        }
    }

    /// Checks which process is public. Each case lists processes; those after `|` have a TCP service.
    #[test]
    fn a_port_that_is_for_containers_is_not_everybodys() {
        let public = |processes: &str| {
            let name = |text: &str| ProcessName::new(text).unwrap();
            let (plain, tcp) = processes.split_once('|').unwrap();
            let serving = ProcessSpec { port: Some(80), ..ProcessSpec::default() };
            let all = plain.split_whitespace().chain(tcp.split_whitespace());
            let spec = AppSpec {
                processes: all.map(|text| (name(text), serving.clone())).collect(),
                tcp: tcp
                    .split_whitespace()
                    .map(|text| TcpSpec { process: name(text), port: None, public_port: None })
                    .collect(),
                ..AppSpec::default()
            };
            let rules = rules(&key("shop"), &spec);
            rules.into_iter().map(|rule| rule.to.process.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(public("| db"), [""; 0]);
        assert_eq!(public("front | db"), ["front"]);
        assert_eq!(public("api front | db"), ["api"]);
        assert_eq!(public("api | web"), ["web"]);
    }

    #[test]
    fn nobody_waits_for_what_runs_and_does_not_serve_or_fails_again_and_again() {
        let is_expected = |phase, failures| {
            let (mut world, [one, _]) = world();
            for id in world.state.instances().map(|instance| instance.id).collect::<Vec<_>>() {
                world.report(id, |seen| (seen.attempt, seen.phase, seen.failures) = (1, phase, failures));
            }
            let table = routing_table(&world.state, one);
            table.services.values().any(|service| service.expected)
        };
        assert!(is_expected(Phase::Starting, 0) && is_expected(Phase::Backoff, 1));
        assert!(!is_expected(Phase::Running, 0), "it is in maintenance, or ill");
        assert!(!is_expected(Phase::Backoff, 4) && !is_expected(Phase::Starting, 4));
    }

    #[test]
    fn who_leaves_is_waited_for_only_while_nobody_else_is_ready() {
        let (mut world, [one, _]) = world();
        make_ready(&mut world);
        let told = |world: &World| {
            let table = routing_table(&world.state, one);
            table
                .services
                .values()
                .map(|service| (service.backends.len(), service.leaving))
                .collect::<Vec<_>>()
        };
        let stop = |world: &mut World, count: usize| {
            let ids: Vec<InstanceId> = world.state.instances().map(|instance| instance.id).collect();
            for id in ids.into_iter().take(count) {
                let mut instance = world.state.instance(id).unwrap().as_ref().clone();
                instance.desired = Desired::Stop;
                world.state.put_instance(instance);
            }
        };
        assert_eq!(told(&world), [(2, false)]);
        stop(&mut world, 1);
        assert_eq!(told(&world), [(1, false)]);
        stop(&mut world, 2);
        assert_eq!(told(&world), [(0, true)]);
        for id in world.state.instances().map(|instance| instance.id).collect::<Vec<_>>() {
            world.report(id, |seen| seen.phase = Phase::Stopped);
        }
        assert_eq!(told(&world), [(0, false)]);
    }

    #[test]
    fn each_nodes_table_has_addresses_of_its_own_instances_alone() {
        let (mut world, nodes) = world();
        let of = |world: &World, node| {
            let table = routing_table(&world.state, node);
            let web = ProcessKey { app: key("shop"), process: ProcessName::new("web").unwrap() };
            (table.services[&web].clone(), table)
        };
        let (service, _) = of(&world, nodes[0]);
        assert!(service.backends.is_empty() && service.expected);
        make_ready(&mut world);
        for (own, other) in [(nodes[0], nodes[1]), (nodes[1], nodes[0])] {
            let (service, table) = of(&world, own);
            assert_eq!(service.backends.len(), 2);
            for backend in &service.backends {
                let instance = world.state.instance(backend.instance).unwrap();
                let expected = match instance.node == own {
                    true => BackendLocation::Here(instance.observed.address.unwrap()),
                    false => BackendLocation::On(other),
                };
                assert_eq!((backend.place, backend.attempt), (expected, 1));
                let zone = &world.state.nodes[&instance.node].zone;
                assert_eq!(table.zone_of(backend), Some(zone));
            }
            assert_eq!((table.node, table.peers.keys().collect::<Vec<_>>()), (Some(own), vec![&other]));
        }
    }

    #[test]
    fn only_a_node_that_is_up_is_confirmed_what_it_is_to_run_of_exclusive_processes() {
        let (mut world, nodes) = world();
        let placement = crate::model::app::placement::Placement { exclusive: true, ..Default::default() };
        let solo = ProcessSpec { placement, ..ProcessSpec::default() };
        let processes = BTreeMap::from([(ProcessName::new("solo").unwrap(), solo)]);
        world.deploy("db", AppSpec { processes, ..AppSpec::default() }, false);
        let plan = world.plan();
        world.apply(&plan);
        let one = world.state.instances_of(&key("db")).next().expect("placed").clone();
        let other = if one.node == nodes[0] { nodes[1] } else { nodes[0] };
        let of = |world: &World, node| confirmed(&world.state, node, world.state.now);
        assert_eq!(of(&world, one.node), [one.id].into(), "and nothing of what may run twice");
        assert_eq!(of(&world, other), [].into());
        let mut again = world.state.clone();
        let mut server = crate::model::cluster::node::Node::clone(&again.nodes[&one.node]);
        server.raft_id = Some(crate::model::ids::RaftId(1));
        again.nodes.insert(one.node, server.into());
        let survivor = one.node;
        let action = Action::Reincarnate { survivor: Some(survivor) };
        let command = crate::model::command::Command::new(again.now, "test", action);
        again.apply(again.index + 1, &command);
        let later = again.now.saturating_add(crate::model::app::placement::EXCLUSIVE_DEADLINE);
        assert_eq!(confirmed(&again, one.node, again.now), [].into(), "another copy may live");
        assert_eq!(confirmed(&again, one.node, later), [one.id].into());
        world.act(Action::SetNodeStatus { node: one.node, status: NodeStatus::Down });
        assert_eq!(of(&world, one.node), [].into());
        world.act(Action::SetNodeStatus { node: one.node, status: NodeStatus::Up });
        assert_eq!(of(&world, one.node), [one.id].into());
        world.act(Action::SetStopped { app: key("db"), stopped: true });
        let plan = world.plan();
        world.apply(&plan);
        assert_eq!(of(&world, one.node), [].into(), "it is to stop");
    }

    #[test]
    fn peers_follow_what_the_state_says_of_the_other_nodes() {
        let (mut world, nodes) = world();
        let seen = |world: &World| routing_table(&world.state, nodes[0]).peers.get(&nodes[1]).cloned();
        let zone = Zone::new("b").unwrap();
        assert_eq!(seen(&world), Some(Peer { hops: vec![], zone: zone.clone(), up: true }));
        let node = world.state.nodes[&nodes[1]].clone();
        let hops = vec!["10.0.0.2:7443".to_owned()];
        world.act(Action::RegisterNode(NodeFacts {
            zone: zone.clone(),
            capacity: node.capacity,
            hops: hops.clone(),
            ..NodeFacts::plain(node.id, node.name.as_str())
        }));
        world.act(Action::SetNodeStatus { node: nodes[1], status: NodeStatus::Down });
        let expected = Some(Peer { hops, zone, up: false });
        assert_eq!(seen(&world), expected);
    }
}
