//! Simulates node loss or addition: runs [`plan`] on a modified copy of the state, with instant
//! agents, until it converges. The result is exact for that state.

mod restart;

pub use restart::blocked_restarts;

use super::impact::Impact;
use super::placement::unplaced::Unplaced;
use super::plan::{Plan, plan_with};
use super::volume_drain::{moving_instances, take_moving};
use super::work_queue::WorkQueue;
use nodectl_model::ClusterState;
use nodectl_model::app::{Deployment, DeploymentStatus};
use nodectl_model::backup::restore_point::{Content, RestorePoint};
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::{Action, ChangeKind, Command, NodeFacts, Rejection, Report, Touched};
use nodectl_model::ids::{AppKey, InstanceId, NodeId, NodeName, ProcessKey, Zone};
use nodectl_model::instance::{Desired, Exit, Instance, Phase};
use nodectl_model::reason::{Reason, SHORTFALL_SEPARATOR};
use nodectl_model::resources::Resources;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// An event to simulate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    LoseZone(Zone),
    LoseNode(NodeId),
    /// Add `count` identical nodes.
    AddNodes {
        count: u32,
        each: Resources,
        /// `None` spreads them over the existing zones.
        zone: Option<Zone>,
    },
}

/// The result of a simulation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Simulation {
    /// Sorted by name.
    pub moves: Vec<Move>,
    /// Instances that would become unplaced.
    pub unplaced: Vec<Unplaced>,
    /// Instances that are already unplaced.
    pub unplaced_before: Vec<Unplaced>,
    /// The total resources needed by the newly unplaced instances.
    pub short: Resources,
    /// The time until the last instance is placed, excluding its startup time.
    pub within: Duration,
    /// The simulation did not converge within `ROUNDS_MAX`, so the result is partial.
    pub unsettled: bool,
    pub impact: Impact,
}

/// An instance that would move to another node, or be placed for the first time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub name: String,
    pub from: Option<NodeName>,
    pub to: NodeName,
}

/// Whether all instances can still be placed after the loss of any single node or zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survival {
    /// The nodes or zones whose loss is not survived, each with the resource shortfall. Empty if any may
    /// fail.
    pub short_without: Vec<(String, Resources)>,
    /// The lost node or zone, a process that goes down with it, and its delay as in [`Impact`].
    pub interrupted: Vec<(String, String, Duration)>,
}

impl Survival {
    fn of(losses: impl Iterator<Item = (String, Simulation)>) -> Self {
        let mut survival = Self::default();
        for (name, Simulation { unplaced, short, impact, .. }) in losses {
            survival.interrupted.extend(
                impact.interrupted.into_iter().map(|(process, delay)| (name.clone(), process, delay)),
            );
            if !unplaced.is_empty() || !impact.without_image.is_empty() {
                survival.short_without.push((name, short));
            }
        }

        survival
    }

    pub fn is_given(&self) -> bool {
        self.short_without.is_empty()
    }

    /// The loss with the largest shortfall.
    pub fn worst(&self) -> Option<&(String, Resources)> {
        self.short_without
            .iter()
            .max_by_key(|(_, short)| (short.memory_bytes, short.cpu_milli, short.disk_bytes))
    }
}

/// The losses that the cluster survives, meaning that no placed instance would become unplaced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survives {
    pub any_node: Survival,
    pub any_zone: Survival,
}

/// The limit on planning rounds. Each moves at least one instance, and a rollout of several hundred instances
/// can take as many rounds.
const ROUNDS_MAX: usize = 10_000;
/// How far simulated time may advance while only timers are pending. Longer than any app's delay.
const HORIZON: Duration = Duration::from_secs(2 * 24 * 3600);

pub fn simulate(state: &ClusterState, what: &[What]) -> Simulation {
    simulate_with_victims(state, what).0
}

/// As [`simulate`], and also describes each instance and job run that would be preempted.
pub fn simulate_with_victims(state: &ClusterState, what: &[What]) -> (Simulation, Vec<String>) {
    let mut before = settle_present(state);
    let mut world = Copy::of(&before.state);
    let start = world.state.now;

    let mut dirty = BTreeSet::new();
    for (n, what) in what.iter().enumerate() {
        world.happen(n, what, &mut dirty);
    }

    // Apps that were already unplaced are replanned too.
    dirty.extend(before.unplaced.iter().map(|unplaced| unplaced.app.clone()));
    let everything = what.iter().any(|what| matches!(what, What::AddNodes { .. }));
    let mut after = world.settle((!everything).then_some(dirty));

    let planned_moves = before.take_volume_moves();
    let mut volume_moves = after.take_volume_moves();
    volume_moves.retain(|moved| !planned_moves.contains(moved));
    let mut simulation = compare(&before, &after, start);
    for moved in volume_moves {
        let position = simulation.moves.partition_point(|other| other.name < moved.name);
        simulation.moves.insert(position, moved);
    }

    let instances = after.state.preemptions_since(&before.state).into_iter();
    let instances = instances.map(|it| format!("{} by {}", it.victim_name(), it.preemptor_name()));
    let runs = crate::jobs::pending_victims(&after.state).into_iter();
    let runs = runs.map(|it| format!("{} by {}/{}", it.name(), it.by.app.qualified(), it.by.process));
    (simulation, instances.chain(runs).collect())
}

/// The predicted result of a proposed change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Foreseen {
    pub simulation: Simulation,
    /// The final node of each of the app's instances, sorted by instance name.
    pub places: Vec<(String, NodeName)>,
    /// The number of existing instances that would stop, including those that are replaced in place.
    pub stopped: u32,
}

/// Simulates a change to an app, assuming that its instances become ready.
///
/// # Errors
/// The state machine would reject the action.
pub fn foresee(state: &ClusterState, app: &AppKey, action: Action) -> Result<Foreseen, Rejection> {
    foresee_state(state, app, action).map(|(foreseen, _)| foreseen)
}

/// As [`foresee`], and also returns the state after the change, in which further changes can be simulated.
pub fn foresee_state(
    state: &ClusterState,
    app: &AppKey,
    action: Action,
) -> Result<(Foreseen, ClusterState), Rejection> {
    foresee_with_warnings(state, app, action).map(|(foreseen, after, _)| (foreseen, after))
}

/// As [`foresee_state`], and also warns of a rollout that finishes but runs fewer instances than wanted.
pub fn foresee_with_warnings(
    state: &ClusterState,
    app: &AppKey,
    action: Action,
) -> Result<(Foreseen, ClusterState, Vec<String>), Rejection> {
    let before = settle_present(state);
    let mut world = Copy::of(&before.state);
    let start = world.state.now;
    let command = Command::new(start, "simulation", action);
    let outcome = world.state.apply(world.state.index + 1, &command).0;
    if let Some(refused) = outcome.result {
        return Err(refused);
    }

    // Copy again to remove the deadline of any deployment that the action started.
    let world = Copy::of(&world.state);
    let mut dirty = outcome.touched.apps.clone();
    dirty.extend(before.unplaced.iter().map(|unplaced| unplaced.app.clone()));

    let deployment = world.state.app(app).and_then(|app| app.deployment);
    let after = world.settle(Some(dirty));
    let places = places(&after.state).into_iter().filter(|((of, _), _)| of == app);
    let places = places.filter_map(|((_, name), node)| Some((name, node?)));

    let stays = |id: &InstanceId| after.state.instance(*id).is_some_and(|i| i.desired == Desired::Run);
    let ran = before.state.instances_of(app).filter(|i| i.desired == Desired::Run);
    let stopped = ran.filter(|instance| !stays(&instance.id)).count();

    // The change fits if only its victims are left waiting.
    let mut simulation = compare(&before, &after, start);
    for victim in after.state.preemptions_since(&before.state) {
        let own =
            simulation.unplaced.iter_mut().filter(|it| it.app == victim.app && it.process == victim.process);
        own.for_each(|unplaced| unplaced.slots.retain(|slot| *slot != victim.slot));
    }
    simulation.unplaced.retain(|unplaced| !unplaced.slots.is_empty());

    let in_place = after.replaced_in_place.iter().filter(|key| key.app == *app);
    let mut warnings: Vec<String> = in_place.map(|key| describe_in_place(&before.state, key)).collect();
    let deployment = deployment.and_then(|id| after.state.deployments.get(&(app.clone(), id)));
    let done = deployment.filter(|deployment| deployment.status == DeploymentStatus::Done);
    if let Some((_, shortfall)) = done.and_then(|done| done.message.split_once(SHORTFALL_SEPARATOR)) {
        warnings.push(format!("warning: {shortfall}"));
        simulation.unplaced.retain(|unplaced| unplaced.app != *app);
    }

    let foreseen = Foreseen {
        places: places.collect(),
        stopped: u32::try_from(stopped).unwrap_or(u32::MAX),
        simulation,
    };
    Ok((foreseen, after.state, warnings))
}

fn describe_in_place(state: &ClusterState, key: &ProcessKey) -> String {
    let serving = state.instances_of(&key.app).filter(|it| it.process == key.process && state.serves(it));
    let effect = match serving.count() {
        0 | 1 => "it is unavailable until its new instance is ready",
        _ => "its instances are stopped and replaced one at a time",
    };
    format!("warning: no node can take an extra instance of {}, so {effect}", key.process)
}

/// The state once the scheduler has finished its work, if all instances become ready.
pub fn settled(state: &ClusterState) -> ClusterState {
    settle_present(state).state
}

/// Returns a copy of the state with all down nodes marked up.
pub fn all_back(state: &ClusterState) -> ClusterState {
    let mut back = state.clone();
    for (id, node) in state.nodes.iter().filter(|(_, node)| node.status == NodeStatus::Down) {
        let up = Node { status: NodeStatus::Up, down_since: None, ..Node::clone(node) };
        back.nodes.insert(*id, Arc::new(up));
    }
    back
}

/// The instances that remain on a draining node because no other node can take them.
pub fn stays_on(state: &ClusterState, node: NodeId) -> Vec<Unplaced> {
    let Some(drained) = state.nodes.get(&node) else { return Vec::new() };
    let mut settled = settle_drain(state, drained);
    settled.take_volume_moves();
    let mut stays = settled.unplaced;
    stays.retain(|unplaced| unplaced.leaving.contains(&drained.name));
    stays
}

/// The state once the scheduler has finished its work, without the deadline of the node's drain.
pub(crate) fn after_drain(state: &ClusterState, node: &Node) -> ClusterState {
    settle_drain(state, node).state
}

fn settle_drain(state: &ClusterState, node: &Node) -> SettledState {
    let mut world = Copy::of(state);
    // The deadline would stop the instances that the callers report.
    world.state.nodes.insert(node.id, Arc::new(Node { drain_deadline: None, ..node.clone() }));
    world.settle(None)
}

/// Checks whether the cluster survives the loss of any one node, and of any one zone.
pub fn survives(state: &ClusterState) -> Survives {
    let before = settle_present(state);
    let without = |name: String, what: What| {
        let mut world = Copy::of(&before.state);
        let start = world.state.now;
        let mut dirty = BTreeSet::new();
        world.happen(0, &what, &mut dirty);
        dirty.extend(before.unplaced.iter().map(|unplaced| unplaced.app.clone()));
        (name, compare(&before, &world.settle(Some(dirty)), start))
    };

    let up = || before.state.nodes.values().filter(|node| node.status == NodeStatus::Up);
    let zones: BTreeSet<&Zone> = up().map(|node| &node.zone).collect();
    Survives {
        any_node: Survival::of(up().map(|node| without(node.name.to_string(), What::LoseNode(node.id)))),
        any_zone: Survival::of(
            zones.into_iter().map(|zone| without(zone.to_string(), What::LoseZone(zone.clone()))),
        ),
    }
}

/// A converged state, and the instances that it could not place.
struct SettledState {
    state: ClusterState,
    unplaced: Vec<Unplaced>,
    unsettled: bool,
    /// The time of the last change.
    last: Timestamp,
    /// The processes of which an instance stopped to make room for its successor.
    replaced_in_place: BTreeSet<ProcessKey>,
}

impl SettledState {
    /// Removes the instances that a drain moves with their volumes from `unplaced`. They keep their place in the state:
    /// a copy can take hours, and the loss of their node meanwhile loses them.
    fn take_volume_moves(&mut self) -> Vec<Move> {
        let moving = moving_instances(&self.state);
        let mut moves = Vec::new();
        for unplaced in &mut self.unplaced {
            for (instance, to) in take_moving(unplaced, &moving) {
                let from = self.state.nodes.get(&instance.node).map(|node| node.name.clone());
                moves.push(Move { name: instance.qualified_name(), from, to });
            }
        }
        self.unplaced.retain(|unplaced| !unplaced.slots.is_empty());
        moves
    }
}

/// Computes the baseline: completes work in progress, so that it is not attributed to the simulated event.
fn settle_present(state: &ClusterState) -> SettledState {
    let mut world = Copy::of(state);
    world.catch_up();
    world.settle(None)
}

struct Copy {
    state: ClusterState,
}

impl Copy {
    /// Copies the state and removes the deadlines of running deployments, so that the result shows what
    /// blocks them instead of their eventual timeout.
    fn of(state: &ClusterState) -> Self {
        let mut state = state.clone();
        let running: Vec<_> = state.deployments.values().filter(|d| !d.status.is_over()).cloned().collect();
        for deployment in running {
            let mut patient = Deployment::clone(&deployment);
            patient.deadline_at = Timestamp::from_unix_ms(u64::MAX);
            // Canary analysis does not run in a simulation, so assume that canaries pass.
            patient.promoted = true;
            state.deployments.insert((patient.app.clone(), patient.id), Arc::new(patient));
        }

        Self { state }
    }

    fn act(&mut self, action: Action) -> Touched {
        let command = Command::new(self.state.now, "simulation", action);
        let index = self.state.index + 1;
        self.state.apply(index, &command).0.touched
    }

    fn happen(&mut self, n: usize, what: &What, dirty: &mut BTreeSet<AppKey>) {
        match what {
            What::LoseNode(node) => self.lose(*node, dirty),
            What::LoseZone(zone) => {
                let nodes: Vec<NodeId> =
                    self.state.nodes.values().filter(|node| node.zone == *zone).map(|node| node.id).collect();
                nodes.into_iter().for_each(|node| self.lose(node, dirty));
            }
            What::AddNodes { count, each, zone } => self.add(n, *count, *each, zone.as_ref()),
        }
    }

    fn lose(&mut self, node: NodeId, dirty: &mut BTreeSet<AppKey>) {
        dirty.extend(self.state.instances_on(node).map(|i| i.app.clone()));
        self.act(Action::SetNodeStatus { node, status: NodeStatus::Down });
    }

    fn add(&mut self, n: usize, count: u32, each: Resources, zone: Option<&Zone>) {
        let zones: BTreeSet<Zone> = self.state.nodes.values().map(|node| node.zone.clone()).collect();
        let zones: Vec<Zone> = match zone {
            Some(zone) => vec![zone.clone()],
            None => zones.into_iter().collect(),
        };

        let platform =
            self.state.nodes.values().next().map_or("linux/amd64", |node| &node.platform).to_owned();
        for i in 0..count {
            let Ok(name) = NodeName::new(&format!("new-{}-{}", n + 1, i + 1)) else { return };
            let first = Zone::new("new").ok();
            let Some(zone) = zones.get(i as usize % zones.len().max(1)).cloned().or(first) else { return };

            self.act(Action::RegisterNode(NodeFacts {
                // Random ids will not be this close to the maximum, and the copy is never stored.
                id: NodeId(u128::MAX - (n as u128) * 1_000_000 - u128::from(i)),
                name,
                zone,
                pool: String::new(),
                labels: BTreeMap::new(),
                capacity: each,
                platform: platform.clone(),
                version: String::new(),
                addresses: Vec::new(),
                hops: Vec::new(),
                witness: false,
                raft_id: None,
            }));
        }
    }

    /// Plans until nothing changes. `dirty` holds the apps to plan first; `None` means all.
    fn settle(mut self, dirty: Option<BTreeSet<AppKey>>) -> SettledState {
        let mut queue = match dirty {
            Some(dirty) => WorkQueue::of(&self.state, dirty),
            None => WorkQueue::full(),
        };

        let end = self.state.now.saturating_add(HORIZON);
        let mut last = self.state.now;
        // The question is about the present counts, however far the timers advance the time.
        let schedule_time = Some(self.state.now);
        let mut unplaced: BTreeMap<AppKey, Vec<Unplaced>> = BTreeMap::new();
        let mut replaced_in_place = BTreeSet::new();
        for _ in 0..ROUNDS_MAX {
            queue.wake(self.state.now);
            if !queue.is_empty() {
                let planned = plan_with(&self.state, queue.dirty(), self.state.now, schedule_time);
                match queue.dirty() {
                    None => unplaced.clear(),
                    Some(keys) => keys.iter().for_each(|key| {
                        unplaced.remove(key);
                    }),
                }

                for one in &planned.report {
                    unplaced.entry(one.app.clone()).or_default().push(one.clone());
                }

                queue.planned(&self.state, &planned);
                if !planned.changes.is_empty() {
                    last = self.state.now;
                    replaced_in_place
                        .extend(planned.changes.iter().filter_map(|it| self.makes_room(&it.kind)));
                    self.obey(&planned, &mut queue);
                }
                continue;
            }

            self.record_restore_points();
            match queue.wake_at().filter(|at| *at <= end) {
                Some(at) => self.state.now = self.state.now.max(at),
                None => {
                    let unplaced = unplaced.into_values().flatten().collect();
                    return SettledState {
                        state: self.state,
                        unplaced,
                        unsettled: false,
                        last,
                        replaced_in_place,
                    };
                }
            }
        }

        let unplaced = unplaced.into_values().flatten().collect();
        SettledState { state: self.state, unplaced, unsettled: true, last, replaced_in_place }
    }

    /// Simulates the leader, without whose restore point a release command would be polled for ever.
    fn record_restore_points(&mut self) {
        let mut changes = Vec::new();
        for deployment in self.state.deployments_awaiting_points() {
            let point =
                RestorePoint::before_command(deployment, self.state.now.unix_ms, Ok(Content::default()));
            changes.push(point.write(&deployment.app));
        }
        if !changes.is_empty() {
            self.act(Action::ChangeSettings(changes));
        }
    }

    /// Completes pending stops, and marks instances on their first start as ready.
    fn catch_up(&mut self) {
        let is_under_way = |instance: &&Arc<Instance>| match (instance.desired, instance.observed.phase) {
            (Desired::Stop, phase) => phase != Phase::Stopped,
            (Desired::Run, Phase::Pending | Phase::Preparing | Phase::Starting) => {
                instance.observed.failures == 0
            }
            (Desired::Run, _) => false,
        };
        let under_way: Vec<InstanceId> = self.state.instances().filter(is_under_way).map(|i| i.id).collect();
        under_way.into_iter().for_each(|id| drop(self.end(id)));
    }

    /// Applies the plan, and simulates every reachable agent carrying it out instantly.
    fn obey(&mut self, planned: &Plan, queue: &mut WorkQueue) {
        let first = self.state.next_instance;
        let mut touched = self.act(Action::Apply { term: 0, changes: planned.changes.clone() });
        // Each stage gets a new deadline, which would end the deployment and hide what blocks it.
        if planned.changes.iter().any(|change| matches!(change.kind, ChangeKind::Advance { .. })) {
            *self = Self::of(&self.state);
        }

        let placed = (first..self.state.next_instance).map(|n| InstanceId(n + 1));
        let stopped = planned.changes.iter().filter_map(|change| match &change.kind {
            ChangeKind::Stop { instance, .. }
            | ChangeKind::Evict { instance, .. }
            | ChangeKind::Preempt { instance, .. } => Some(*instance),
            _ => None,
        });
        let all: Vec<InstanceId> = placed.chain(stopped).collect();
        for id in all {
            touched.merge(self.end(id));
        }
        queue.touch(&self.state, &touched);
    }

    /// Simulates the agent bringing the instance to its desired state instantly, if its node is up.
    fn end(&mut self, id: InstanceId) -> Touched {
        let Some(instance) = self.state.instance(id).cloned() else { return Touched::default() };
        if self.state.nodes.get(&instance.node).is_none_or(|node| node.status != NodeStatus::Up) {
            return Touched::default();
        }

        let mut observed = instance.observed.clone();
        observed.step += 1;
        observed.attempt = observed.attempt.max(1);
        observed.ready = instance.desired == Desired::Run;
        observed.phase = if observed.ready { Phase::Running } else { Phase::Stopped };
        if self.runs_once(&instance) {
            (observed.phase, observed.ready) = (Phase::Stopped, false);
            observed.last_exit = Some(Exit::Code(0));
        }

        self.act(Action::Observe { node: instance.node, reports: vec![Report { instance: id, observed }] })
    }
}

impl Copy {
    fn makes_room(&self, change: &ChangeKind) -> Option<ProcessKey> {
        let ChangeKind::Stop { instance, reason } = change else { return None };
        self.state.instance(*instance).filter(|_| reason.has(Reason::MakesRoom)).map(|it| it.process_key())
    }

    fn runs_once(&self, instance: &Instance) -> bool {
        let release = self.state.release(&instance.app, instance.release);
        let process = release.and_then(|release| release.spec.processes.get(&instance.process));
        process.is_some_and(|process| process.once)
    }
}

type Placements = BTreeMap<(AppKey, String), Option<NodeName>>;

/// Maps each running slot to its node, or to `None` if that node is not up.
fn places(state: &ClusterState) -> Placements {
    let mut places = Placements::new();
    for instance in state.instances().filter(|i| i.desired == Desired::Run) {
        let node = state.nodes.get(&instance.node);
        let up = node.filter(|node| node.status == NodeStatus::Up).map(|node| node.name.clone());
        let place = places.entry((instance.app.clone(), instance.name())).or_default();
        *place = up.or(place.take());
    }
    places
}

fn compare(before: &SettledState, after: &SettledState, start: Timestamp) -> Simulation {
    let (was, is) = (places(&before.state), places(&after.state));
    let moves = is.iter().filter_map(|((app, name), to)| {
        let to = to.clone()?;
        let from = was.get(&(app.clone(), name.clone())).cloned().flatten();
        let name = if app.tenant.is_default() { name.clone() } else { format!("{}/{name}", app.tenant) };
        (from.as_ref() != Some(&to)).then_some(Move { name, from, to })
    });

    let known: BTreeSet<(&AppKey, &str, u32)> = before
        .unplaced
        .iter()
        .flat_map(|u| u.slots.iter().map(move |slot| (&u.app, u.process.as_str(), *slot)))
        .collect();

    let mut unplaced = Vec::new();
    let mut short = Resources::default();
    let is_down = |node: &Node| node.status == NodeStatus::Down;
    // The leader replaces a lost member of a database, which serves meanwhile.
    for one in after.unplaced.iter().filter(|one| !after.state.survives_loss(&one.app, is_down)) {
        let mut new = one.clone();
        new.slots.retain(|slot| !known.contains(&(&one.app, one.process.as_str(), *slot)));
        if new.refusal.wants_room() {
            for _ in &new.slots {
                short = short.saturating_add(new.refusal.need);
            }
        }
        if !new.slots.is_empty() {
            unplaced.push(new);
        }
    }

    let impact = Impact::between(&before.state, &after.state);
    Simulation {
        moves: moves.filter(|moved| !impact.without_image.contains_key(&moved.name)).collect(),
        impact,
        unplaced,
        unplaced_before: before.unplaced.clone(),
        short,
        within: after.last.since(start),
        unsettled: before.unsettled || after.unsettled,
    }
}
