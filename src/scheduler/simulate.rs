//! Simulates node loss or addition: runs [`plan`] on a modified copy of the state, with instant
//! agents, until it converges. The result is exact for that state.

use super::impact::Impact;
use super::placement::unplaced::Unplaced;
use super::plan::{Plan, plan};
use super::work_queue::WorkQueue;
use crate::model::ClusterState;
use crate::model::app::Deployment;
use crate::model::cluster::node::{Node, NodeStatus};
use crate::model::command::{Action, ChangeKind, Command, NodeFacts, Rejection, Report, Touched};
use crate::model::ids::{AppKey, InstanceId, NodeId, NodeName, Zone};
use crate::model::instance::{Desired, Exit, Instance, Phase};
use crate::model::resources::Resources;
use crate::model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// What happens in a simulation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    LoseZone(Zone),
    LoseNode(NodeId),
    /// So many alike join.
    AddNodes {
        count: u32,
        each: Resources,
        /// `None`: spread over the zones that there are.
        zone: Option<Zone>,
    },
}

/// What would come of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Simulation {
    /// In the order of their names.
    pub moves: Vec<Move>,
    /// What would have no place, and had one before.
    pub unplaced: Vec<Unplaced>,
    /// What has no place as it is.
    pub unplaced_before: Vec<Unplaced>,
    /// What is unplaced takes together, beyond what was so before.
    pub short: Resources,
    /// How long until the last one is started, not counting what it takes to start.
    pub within: Duration,
    /// It did not come to rest within the bound: what is told is as far as it went.
    pub unsettled: bool,
    pub impact: Impact,
}

/// An instance that would run elsewhere, or had none before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub name: String,
    pub from: Option<NodeName>,
    pub to: NodeName,
}

/// Whether the loss of any one would leave everything a place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survival {
    /// Those whose loss would not be made up for, with what is missing then. Empty: any may go.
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

    /// The worst of them.
    pub fn worst(&self) -> Option<&(String, Resources)> {
        self.short_without
            .iter()
            .max_by_key(|(_, short)| (short.memory_bytes, short.cpu_milli, short.disk_bytes))
    }
}

/// What loss the cluster survives: nothing would be left without a place that has one now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survives {
    pub any_node: Survival,
    pub any_zone: Survival,
}

/// Plans and rounds of a simulation: each moves at least one instance; a rollout of some hundred
/// takes as many.
const ROUNDS_MAX: usize = 10_000;
/// How far time is taken when nothing but time is waited for: past any delay of an app.
const HORIZON: Duration = Duration::from_secs(2 * 24 * 3600);

pub fn simulate(state: &ClusterState, what: &[What]) -> Simulation {
    let before = settle_present(state);
    let mut world = Copy::of(&before.state);
    let start = world.state.now;
    let mut dirty = BTreeSet::new();
    for (n, what) in what.iter().enumerate() {
        world.happen(n, what, &mut dirty);
    }
    // What only nodes that joined could change is whatever waits.
    dirty.extend(before.unplaced.iter().map(|unplaced| unplaced.app.clone()));
    let everything = what.iter().any(|what| matches!(what, What::AddNodes { .. }));
    let after = world.settle((!everything).then_some(dirty));
    compare(&before, &after, start)
}

/// What would come of a change that somebody is about to make.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Foreseen {
    pub simulation: Simulation,
    /// Where the app's instances would be in the end, in the order of their names.
    pub places: Vec<(String, NodeName)>,
    /// Instances of now that would be stopped: of those that stay in their place, others take it.
    pub stopped: u32,
}

/// The same for a change to an app, of which it is taken that its instances become ready.
///
/// # Errors
/// It would be refused as it is.
pub fn foresee(state: &ClusterState, app: &AppKey, action: Action) -> Result<Foreseen, Rejection> {
    let before = settle_present(state);
    let mut world = Copy::of(&before.state);
    let start = world.state.now;
    let command = Command::new(start, "simulation", action);
    let outcome = world.state.apply(world.state.index + 1, &command).0;
    if let Some(refused) = outcome.result {
        return Err(refused);
    }
    // A deployment that it starts has all the time that it needs.
    let world = Copy::of(&world.state);
    let mut dirty = outcome.touched.apps.clone();
    dirty.extend(before.unplaced.iter().map(|unplaced| unplaced.app.clone()));
    let after = world.settle(Some(dirty));
    let places = places(&after.state).into_iter().filter(|((of, _), _)| of == app);
    let places = places.filter_map(|((_, name), node)| Some((name, node?)));
    let stays = |id: &InstanceId| after.state.instance(*id).is_some_and(|i| i.desired == Desired::Run);
    let ran = before.state.instances_of(app).filter(|i| i.desired == Desired::Run);
    let stopped = ran.filter(|instance| !stays(&instance.id)).count();
    Ok(Foreseen {
        places: places.collect(),
        stopped: u32::try_from(stopped).unwrap_or(u32::MAX),
        simulation: compare(&before, &after, start),
    })
}

/// As it would be with every node up that is down.
pub fn all_back(state: &ClusterState) -> ClusterState {
    let mut back = state.clone();
    for (id, node) in state.nodes.iter().filter(|(_, node)| node.status == NodeStatus::Down) {
        let up = Node { status: NodeStatus::Up, down_since: None, ..Node::clone(node) };
        back.nodes.insert(*id, Arc::new(up));
    }
    back
}

/// What a drained node keeps because no other takes it, once all that can move has moved.
pub fn stays_on(state: &ClusterState, node: NodeId) -> Vec<Unplaced> {
    let Some(drained) = state.nodes.get(&node) else { return Vec::new() };
    // At its deadline what is left is stopped; this is what would be left then.
    let patient = Node { drain_deadline: None, ..Node::clone(drained) };
    let name = patient.name.clone();
    let mut world = Copy::of(state);
    world.state.nodes.insert(node, Arc::new(patient));
    let mut stays = world.settle(None).unplaced;
    stays.retain(|unplaced| unplaced.leaving.contains(&name));
    stays
}

/// Whether any one node, and any one zone, may be lost.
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
    /// When the last change was made.
    last: Timestamp,
}

/// As it would be without anything happening: what is under way is finished first, so that it is
/// not taken for a consequence.
fn settle_present(state: &ClusterState) -> SettledState {
    let mut world = Copy::of(state);
    world.catch_up();
    world.settle(None)
}

struct Copy {
    state: ClusterState,
}

impl Copy {
    /// Deployments that run are given all the time that they need: what they wait for is told, and
    /// that they are given up in the end is not what was asked.
    fn of(state: &ClusterState) -> Self {
        let mut state = state.clone();
        let running: Vec<_> = state.deployments.values().filter(|d| !d.status.is_over()).cloned().collect();
        for deployment in running {
            let mut patient = Deployment::clone(&deployment);
            patient.deadline_at = Timestamp::from_unix_ms(u64::MAX);
            // No judge looks at a copy: what is on trial is taken to be good.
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
                // No random id is near the highest; and nothing of this copy is ever kept.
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

    /// Plans until nothing changes. `dirty`: what has to be planned at first; `None` is all.
    fn settle(mut self, dirty: Option<BTreeSet<AppKey>>) -> SettledState {
        let mut agenda = match dirty {
            Some(dirty) => WorkQueue::of(&self.state, dirty),
            None => WorkQueue::full(),
        };
        let end = self.state.now.saturating_add(HORIZON);
        let mut last = self.state.now;
        let mut unplaced: BTreeMap<AppKey, Vec<Unplaced>> = BTreeMap::new();
        for _ in 0..ROUNDS_MAX {
            agenda.wake(self.state.now);
            if !agenda.is_empty() {
                let planned = plan(&self.state, agenda.dirty(), self.state.now);
                match agenda.dirty() {
                    None => unplaced.clear(),
                    Some(keys) => keys.iter().for_each(|key| {
                        unplaced.remove(key);
                    }),
                }
                for one in &planned.report {
                    unplaced.entry(one.app.clone()).or_default().push(one.clone());
                }
                agenda.planned(&self.state, &planned);
                if !planned.changes.is_empty() {
                    last = self.state.now;
                    self.obey(&planned, &mut agenda);
                }
                continue;
            }
            match agenda.wake_at().filter(|at| *at <= end) {
                Some(at) => self.state.now = self.state.now.max(at),
                None => {
                    let unplaced = unplaced.into_values().flatten().collect();
                    return SettledState { state: self.state, unplaced, unsettled: false, last };
                }
            }
        }
        let unplaced = unplaced.into_values().flatten().collect();
        SettledState { state: self.state, unplaced, unsettled: true, last }
    }

    /// What was told to stop is gone, and what is being started for the first time is ready.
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

    /// Applies what was planned, and has every reachable agent do it at once.
    fn obey(&mut self, planned: &Plan, agenda: &mut WorkQueue) {
        let first = self.state.next_instance;
        let mut touched = self.act(Action::Apply { term: 0, changes: planned.changes.clone() });
        let placed = (first..self.state.next_instance).map(|n| InstanceId(n + 1));
        let stopped = planned.changes.iter().filter_map(|change| match &change.kind {
            ChangeKind::Stop { instance, .. } | ChangeKind::Evict { instance, .. } => Some(*instance),
            _ => None,
        });
        let all: Vec<InstanceId> = placed.chain(stopped).collect();
        for id in all {
            touched.merge(self.end(id));
        }
        agenda.touch(&self.state, &touched);
    }

    /// Has the instance's agent do at once what it was told, if it can hear it.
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
    fn runs_once(&self, instance: &Instance) -> bool {
        let release = self.state.release(&instance.app, instance.release);
        let process = release.and_then(|release| release.spec.processes.get(&instance.process));
        process.is_some_and(|process| process.once)
    }
}

type Placements = BTreeMap<(AppKey, String), Option<NodeName>>;

/// Where each slot is that runs on a node which is up.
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
    for one in &after.unplaced {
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
