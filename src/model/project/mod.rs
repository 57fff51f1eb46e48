//! Derives each consumer's projection from a state snapshot.

mod cache;
pub mod common;
mod databases;
pub mod instances;
pub(crate) mod outside;
pub(super) mod routing;
pub mod shared;

use super::app::canary::Weights;
use super::app::secret::SecretId;
use super::app::volume::VolumeRecord;
use super::app::volume::trash;
use super::app::{App, AppSpec, ProcessSpec, Release, Stage, Strategy};
use super::cluster::node::{Node, NodeStatus};
use super::ids::{AppKey, InstanceId, NodeId, ProcessKey, ProcessName, ReleaseNumber, ViewVersion};
use super::instance::{Desired, Instance, Phase};
use super::internal::tcp_services;
use super::routes::direct::DirectRules;
use super::routes::internal::Internal;
use super::routes::project::ProjectService;
use super::routes::{Backend, BackendLocation, Peer, RoutingTable, Rule, Service, pages};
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
    /// All volumes that the node must keep, including those that no instance has mounted. Those in the trash
    /// come last, under a marked name.
    pub volumes: Vec<Arc<VolumeRecord>>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Assignment {
    pub instance: Arc<Instance>,
    pub release: Arc<Release>,
    /// The volumes of the instance's slot and those that it shares, ordered by key.
    pub volumes: Vec<Arc<VolumeRecord>>,
    /// The incarnation of the cluster that made the assignment.
    pub incarnation: u64,
}

impl Assignments {
    /// The secrets of the processes that the node runs, and no others.
    pub fn secrets(&self) -> BTreeSet<(SecretId, u64)> {
        self.instances.iter().flat_map(Assignment::secrets).collect()
    }

    pub fn live_volumes(&self) -> impl Iterator<Item = &Arc<VolumeRecord>> {
        self.volumes.iter().filter(|record| trash::unmark(record).is_none())
    }

    /// The node's volumes in the trash, with the records that they had before.
    pub fn deleted_volumes(&self) -> impl Iterator<Item = VolumeRecord> {
        self.volumes.iter().filter_map(|record| trash::unmark(record))
    }

    /// The volumes in the trash that only a person may delete.
    pub fn protected_volumes(&self) -> impl Iterator<Item = VolumeRecord> {
        self.volumes.iter().filter_map(|record| trash::unmark_protected(record))
    }

    /// The volumes in the trash that expire, but that disk pressure may not delete.
    pub fn replaced_volumes(&self) -> impl Iterator<Item = VolumeRecord> {
        self.volumes.iter().filter_map(|record| trash::unmark_replaced(record))
    }

    /// The layers in the trash whose app was removed.
    pub fn orphaned_layers(&self) -> impl Iterator<Item = VolumeRecord> {
        self.volumes.iter().filter_map(|record| trash::unmark_orphaned(record))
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
        let process = assignment.process().filter(|process| process.has_volumes());
        let is_its = |record: &&Arc<VolumeRecord>| {
            process.is_some_and(|process| process.mounts_volume(&instance.app, instance.slot, &record.key))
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
    mut volumes: Vec<Arc<VolumeRecord>>,
) -> Assignments {
    let instances = state
        .instances_on(node)
        .filter_map(|instance| {
            let release = state.release(&instance.app, instance.release)?;
            let mut release = state.release_to_start(release).map_or_else(|| release.clone(), Arc::new);
            if let Some(access) = state.instance_access(instance) {
                let spec = Arc::make_mut(&mut Arc::make_mut(&mut release).spec);
                spec.processes.entry(instance.process.clone()).and_modify(|it| *it = access.apply_to(it));
            }
            Some(Assignment::new(instance.clone(), release, &volumes, state.incarnation))
        })
        .collect();

    let deleted = state.trash.values().filter(|deleted| deleted.record.node == node);
    volumes.extend(deleted.map(|deleted| Arc::new(deleted.marked_record())));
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
    host_process(spec).filter(|_| !spec.network.is_private)
}

/// [`public_process`], regardless of `public = false`.
pub(crate) fn host_process(spec: &AppSpec) -> Option<&ProcessName> {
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
        subnet: state.nodes.get(&node).map(|own| own.health.endpoints.subnet).unwrap_or_default(),
        peers: peers(state, node),
        ..RoutingTable::default()
    };
    let keys: BTreeSet<AppKey> = state.apps.keys().cloned().chain(state.declared_service_keys()).collect();
    for key in &keys {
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

/// `None`: the app or outside service is in no table.
pub(super) fn app_part(state: &ClusterState, key: &AppKey) -> Option<AppPart> {
    let Some(app) = state.apps.get(key).filter(|app| !app.removing) else { return outside::part(state, key) };
    // Use the serving release's rules, or the target's if no release has served yet.
    let release = state.release(key, app.serving.or(app.target)?)?;
    let spec = &release.spec;

    let shares = shares(state, app);
    let is_sticky = shares.len() > 1 && shares.keys().all(|number| has_sticky_sessions(state, key, *number));
    let mut services: BTreeMap<ProcessName, Standing> = BTreeMap::new();
    for (name, process) in spec.processes.iter().filter(|(_, p)| p.port.is_some()) {
        let mut standing = standing(state, key, name, &shares);
        // A slot has no instance between one stopping and its replacement being placed.
        let is_empty = standing.service.backends.is_empty() && !standing.is_stuck;
        let on_demand = state.autoscaled_processes(app).any(|of| of.name == name && of.is_on_demand());
        standing.service.expected |= is_empty && (on_demand || is_wanted(app, name, process));
        standing.service.on_demand = on_demand;
        let wake_timeout = process.autoscale.as_ref().and_then(|policy| policy.wake_timeout);
        standing.service.wake_timeout_ms = wake_timeout.map(|timeout| timeout.as_millis() as u64);
        standing.service.shares = shares.clone();
        standing.service.sticky = is_sticky;
        if on_demand || is_wanted(app, name, process) {
            standing.service.cached_release = cache::sole_release(state, app, release, process);
        }
        services.insert(name.clone(), standing);
    }

    let mut internal = Internal {
        number: app.number,
        main: main_process(spec).cloned(),
        tcp: tcp_services(app, spec),
        target_ports: spec.tcp.iter().filter_map(|tcp| tcp.port.zip(tcp.target_port)).collect(),
        project: project_service(state, app).map(Arc::new),
        callers: state.caller_policy(key),
        egress: state.egress_ranges(app),
        slots: instances::named_slots(state, app),
        direct: Some(direct_rules(spec)),
    };
    if let Some(database) = state.database_with_roles(key) {
        databases::route_by_role(state, database, &mut services, &mut internal.slots);
    }

    let routed = state.with_outside_restrictions(key, spec);
    let mut rules = rules(key, &routed);
    for route in state.routes_not_yet_taken(app, spec) {
        rules.retain(|rule| rule.host != route.host || rule.path != route.path);
    }
    rules.extend(state.domain_rules(key, &routed));
    outside::withhold_shared_rules(state, key, &mut rules);
    pages::mark_rules(spec, &mut rules);
    Some(AppPart { rules, internal, services })
}

fn direct_rules(spec: &AppSpec) -> DirectRules {
    let mut rules = DirectRules { guarded_udp: spec.metadata.guarded_udp.clone(), ..DirectRules::default() };
    for (name, process) in &spec.processes {
        for (port, target) in &process.container.public_udp {
            rules.public_udp.insert(*port, (name.clone(), *target));
        }
        let policy = process.autoscale.as_ref();
        if policy.is_some_and(|it| it.min == 0 || it.concurrency.is_some() || it.rate_milli.is_some()) {
            rules.proxied.insert(name.clone());
        }
    }
    rules
}

/// The target release comes first, because its instances may need their names to become ready.
fn project_service(state: &ClusterState, app: &App) -> Option<ProjectService> {
    let spec = &state.current_releases(app).find(|release| release.spec.network.project.is_some())?.spec;
    let (project, process) = spec.network.project.as_ref().zip(spec.named_process())?;

    // While a rollout changes the port, the backends do not all have the same one.
    let mut ports = state.current_releases(app).map(|release| release.spec.processes.get(process)?.port);
    let port = ports.next().flatten().filter(|first| ports.all(|other| other == Some(*first)));
    Some(ProjectService {
        project: project.name.clone(),
        names: project.names.clone(),
        process: process.clone(),
        port,
    })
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

fn has_sticky_sessions(state: &ClusterState, key: &AppKey, number: ReleaseNumber) -> bool {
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
    Peer {
        hops: node.hop_addresses(),
        zone: node.zone.clone(),
        up: node.status == NodeStatus::Up,
        endpoints: node.health.endpoints.for_peers(),
    }
}

/// After this many consecutive failures, the restart backoff is longer than a request waits.
const STUCK_AFTER: u32 = 4;

fn standing(state: &ClusterState, key: &AppKey, process: &ProcessName, shares: &Weights) -> Standing {
    let instances = || state.instances_of(key).filter(|i| i.process == *process);
    let has_traffic = |release| shares.is_empty() || shares.get(&release).is_some_and(|share| *share > 0);
    // A request is better off waiting at a busy instance than failing. A database's members are routed by role.
    let uses_busy = !instances().any(|i| i.is_ready() && has_traffic(i.release))
        && state.database_with_roles(key).is_none();
    // So it is at one that is loading, if the old release had to stop first: the proxy's own queue is short.
    let uses_loading = uses_busy && !instances().any(|i| i.desired == Desired::Run && i.observed.is_busy());

    let mut standing = Standing::default();
    for instance in instances() {
        let is_last_resort = instance.desired == Desired::Run
            && ((uses_busy && instance.observed.is_busy())
                || (uses_loading && instance.observed.is_loading()));
        match instance.observed.address {
            Some(address) if instance.is_ready() || is_last_resort => {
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
                let has_no_restart =
                    seen.phase == Phase::Backoff && seen.retry_at.is_none() && !seen.message.is_empty();
                let is_stuck = seen.phase == Phase::Running || has_no_restart || seen.failures >= STUCK_AFTER;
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
