//! Builds `why` explanations from one snapshot: current state, blockers and remedies. It calls
//! `plan`, so the result matches the scheduler's decisions.

mod display;
mod history;
mod scheduling;

pub use scheduling::scheduling;

use super::context::Context;
use super::extent;
use super::placement::cordon::Occupant;
use super::placement::forecast::pool_with_reservations;
use super::placement::pool::Pool;
use super::placement::refusal::Refusal;
use super::placement::unplaced::Unplaced;
use super::plan::plan;
use super::rollout::goal::Goal;
use super::rollout::process::Process;
use super::rollout::stage::Deploying;
use super::rollout::succession::Succession;
use super::rollout::successor::Successor;
use super::rollout::verdict::tell_awaited;
use super::volume_drain::{moving_instances, take_moving};
use nodectl_model::ClusterState;
use nodectl_model::app::{App, DeploymentStatus};
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{
    AppKey, DeploymentId, InstanceId, NodeName, ProcessKey, ProcessName, ReleaseNumber,
};
use nodectl_model::instance::{Desired, Exit, Instance, Phase};
use nodectl_model::reason::Message;
use nodectl_model::resources::Resources;
use nodectl_model::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// The desired instance count of a process, summed over all releases that run side by side.
pub fn wanted(state: &ClusterState, app: &App, process: &ProcessName) -> u32 {
    let of = |goal: Goal<'_>| {
        let spec = goal.place?.spec.processes.get(process)?;
        Some(goal.part_of(process, extent::wanted_of(state, app, process, spec, goal.place)))
    };
    Goal::all_of(state, app).into_iter().filter_map(of).sum()
}

/// The desired and serving instance counts over all apps. Excludes processes that run once.
pub fn totals(state: &ClusterState) -> (u32, u32) {
    let (mut all, mut ready) = (0, 0);
    for app in state.apps.values().filter(|app| !app.stopped && !app.removing) {
        let releases = Goal::all_of(state, app).into_iter().filter_map(|goal| goal.place);
        let processes = releases.flat_map(|release| release.spec.processes.iter());
        let lasting: BTreeSet<&ProcessName> =
            processes.filter(|(_, spec)| !spec.once).map(|(name, _)| name).collect();
        for process in lasting {
            let wanted = wanted(state, app, process);
            let is_well = |i: &Instance| state.counts_as_ready(i) || i.observed.has_completed();
            let serving =
                state.instances_of(&app.key).filter(|i| i.process == *process && is_well(i)).count();
            all += wanted;
            ready += wanted.min(serving as u32);
        }
    }

    (all, ready)
}

/// The successors without a place, for whose sake outdated instances of the app keep running.
pub fn postponed(state: &ClusterState, app: &AppKey) -> Vec<Unplaced> {
    let ctx = Context::new(state, state.now);
    let goals = state.app(app).map(|app| Goal::all_of(state, app)).unwrap_or_default();
    let processes = goals.iter().map(|goal| Process::all_of(&ctx, goal));
    let waiting = processes.filter(|processes| Succession::is_needed(processes));
    waiting
        .flat_map(|processes| Succession::plan(&ctx, &processes, &pool_with_reservations(&ctx)).unplaced)
        .collect()
}

/// The subject of a `why` query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    App(AppKey),
    Process(ProcessKey),
    /// `shop/web.3`. During a replacement, covers both instances of the slot.
    Instance {
        process: ProcessKey,
        slot: u32,
    },
    Node(NodeName),
}

/// The result of a `why` query: a sentence or two per finding, the most important first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub subject: String,
    pub findings: Vec<Finding>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The subject does not exist. The text suggests what to try.
    Unknown(String),
    /// The app should have no instances, for this reason.
    NothingWanted {
        app: AppKey,
        why: String,
    },
    Deploying {
        release: ReleaseNumber,
        waits_for: String,
        /// Set while it waits for a node with capacity.
        refusal: Option<Refusal>,
        /// `None` while the deployment, and so its deadline, is paused.
        gives_up_in: Option<Duration>,
    },
    /// How the last deployment ended.
    LastDeployment {
        id: DeploymentId,
        release: ReleaseNumber,
        status: DeploymentStatus,
        message: String,
        ago: Duration,
    },
    /// A deployment without auto-revert failed, so both releases are left unchanged.
    Held {
        failed: ReleaseNumber,
        serving: ReleaseNumber,
    },
    Counts {
        process: ProcessName,
        ready: u32,
        wanted: u32,
    },
    /// A delayed replacement: for instances on down nodes, or (`alone`) for an exclusive process.
    Later {
        process: ProcessName,
        alone: bool,
        left: Duration,
    },
    Unplaced(Unplaced),
    /// The nodes that could take another instance, and why the others cannot.
    Choice(Candidates),
    Instance(Standing),
    Node(NodeStanding),
    /// A recorded failure that still matters: an avoided node, or a failed uptest.
    History(String),
}

/// An instance's node, status and placement reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    pub id: InstanceId,
    pub name: String,
    pub release: ReleaseNumber,
    pub node: String,
    pub node_is_down: bool,
    pub desired: Desired,
    pub phase: Phase,
    pub ready: bool,
    /// The agent's latest status message.
    pub message: Message,
    /// The time since the attempt started running, or since the instance was placed.
    pub since: Duration,
    pub cause: String,
    /// The log index of the decision.
    pub cause_index: u64,
    pub failures: u32,
    pub last_exit: Option<Exit>,
    pub retry_in: Option<Duration>,
    pub log_tail: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStanding {
    pub name: NodeName,
    pub status: NodeStatus,
    pub cordoned: bool,
    pub draining: bool,
    pub witness: bool,
    pub free: Resources,
    pub capacity: Resources,
    pub instances: u32,
}

/// Explains the state of `subject` at `now`.
pub fn why(state: &ClusterState, subject: &Subject, now: Timestamp) -> Explanation {
    let asker = Explainer { state, now };
    let mut explanation = match subject {
        Subject::App(key) => asker.app(key),
        Subject::Process(key) => asker.process(key, None),
        Subject::Instance { process, slot } => asker.process(process, Some(*slot)),
        Subject::Node(name) => asker.node(name),
    };
    explanation.findings = with_volume_moves(state, explanation.findings);
    explanation.findings.extend(history::findings(state, subject, now));
    explanation
}

/// Names the destination of each instance that a drain moves with its volumes, instead of saying that it stays.
fn with_volume_moves(state: &ClusterState, findings: Vec<Finding>) -> Vec<Finding> {
    let moving = moving_instances(state);
    let mut corrected = Vec::new();
    for mut finding in findings {
        if let Finding::Unplaced(unplaced) = &mut finding {
            let taken = take_moving(unplaced, &moving);
            for (instance, destination) in &taken {
                let name = instance.name();
                corrected.push(Finding::History(format!("{name} moves to {destination} with its volumes")));
            }
            if !taken.is_empty() && unplaced.slots.is_empty() {
                continue;
            }
        }
        corrected.push(finding);
    }
    corrected
}

/// The nodes that could take another instance of a process, and why the others cannot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidates {
    /// The eligible nodes, sorted by name.
    pub open: Vec<NodeName>,
    /// The rejections of all other nodes, and the smallest change that would make one of them eligible.
    pub refused: Refusal,
}

/// Returns `None` if the process should not run. With `slot`, applies that slot's volume binding.
pub fn candidates(
    state: &ClusterState,
    process: &ProcessKey,
    slot: Option<u32>,
    now: Timestamp,
) -> Option<Candidates> {
    let ctx = Context::new(state, now);
    let goal = Goal::of(state, state.app(&process.app)?);
    let processes = Process::all_of(&ctx, &goal);
    let process = processes.iter().find(|p| *p.name == process.process)?;
    let pool = Pool::of(state);
    let mut requirements = process.requirements(&ctx, &process.current, &pool.placed)?;
    requirements.bound = slot.map(|slot| process.data_of(&ctx, slot)).unwrap_or_default();
    requirements.returns_to = slot.and_then(|slot| process.returns_to(&ctx, slot, Occupant::UpToDate));

    let mut open = pool.open(&requirements);
    open.sort();
    Some(Candidates { open, refused: pool.refusal(&requirements) })
}

struct Explainer<'a> {
    state: &'a ClusterState,
    now: Timestamp,
}

impl<'a> Explainer<'a> {
    fn context(&self) -> Context<'a> {
        Context::new(self.state, self.now)
    }

    fn app(&self, key: &AppKey) -> Explanation {
        let mut findings = Vec::new();
        let Some(app) = self.state.app(key) else { return self.unknown_app(key) };
        self.deployment(app, &mut findings);
        findings.extend(self.unplaced(key).into_iter().map(Finding::Unplaced));

        let goal = Goal::of(self.state, app);
        let stays = |process: &&Process<'_>| process.spec.is_some_and(|spec| !spec.once);
        let processes = Process::all_of(&self.context(), &goal);
        for process in processes.iter().filter(stays) {
            findings.push(self.counts(app, process));
            findings.extend(self.later(process));
        }

        let blocked =
            Successor::all_of(&self.context(), &processes).into_iter().filter(|s| s.blocker.is_some());
        findings.extend(
            blocked.filter_map(|successor| tell_awaited(self.state, &successor)).map(Finding::History),
        );

        // Serving instances are already covered by the counts.
        let quiet = |i: &Instance| self.state.counts_as_ready(i);
        findings.extend(self.standings(key, |i| !quiet(i)));
        Explanation { subject: key.to_string(), findings }
    }

    fn process(&self, key: &ProcessKey, slot: Option<u32>) -> Explanation {
        let Some(app) = self.state.app(&key.app) else { return self.unknown_app(&key.app) };
        let mut findings = Vec::new();
        self.deployment(app, &mut findings);

        let mut unplaced = self.unplaced(&key.app);
        unplaced.retain(|u| u.process == key.process && slot.is_none_or(|slot| u.slots.contains(&slot)));
        if let Some(slot) = slot {
            unplaced.iter_mut().for_each(|u| u.slots = vec![slot]);
        }
        findings.extend(unplaced.into_iter().map(Finding::Unplaced));

        let goal = Goal::of(self.state, app);
        let processes = Process::all_of(&self.context(), &goal);
        let process = processes.iter().find(|p| *p.name == key.process);
        match process {
            Some(process) if slot.is_none() && process.spec.is_some() => {
                findings.push(self.counts(app, process));
                findings.extend(self.later(process));
            }
            None if goal.place.is_some() => {
                let names: Vec<&str> = processes.iter().map(|p| p.name.as_str()).collect();
                findings.push(Finding::Unknown(format!(
                    "app {} has no process {}: it has {}",
                    key.app,
                    key.process,
                    names.join(", ")
                )));
            }
            _ => {}
        }

        let is_selected = |i: &Instance| i.process == key.process && slot.is_none_or(|slot| i.slot == slot);
        let standings: Vec<Finding> = self.standings(&key.app, is_selected).collect();
        let is_explained = findings.iter().any(|f| matches!(f, Finding::Unplaced(_)));
        if let Some(slot) = slot.filter(|_| standings.is_empty() && !is_explained) {
            let wanted = process.map_or(0, |p| p.wanted);
            let reason = if slot > wanted {
                format!("there is no {key}.{slot}: the count of {} is {wanted}", key.process)
            } else {
                format!("{key}.{slot} is about to be placed")
            };
            findings.push(Finding::Unknown(reason));
        }

        let is_placed = !standings.is_empty();
        findings.extend(standings);
        if is_placed && !is_explained && process.is_some_and(|process| process.spec.is_some()) {
            findings.extend(candidates(self.state, key, slot, self.now).map(Finding::Choice));
        }

        let subject = slot.map_or_else(|| key.to_string(), |slot| format!("{key}.{slot}"));
        Explanation { subject, findings }
    }

    fn node(&self, name: &NodeName) -> Explanation {
        let subject = name.to_string();
        let Some(node) = self.state.nodes.values().find(|n| n.name == *name) else {
            let text = format!("there is no node {name}: see `nodectl node ls`");
            return Explanation { subject, findings: vec![Finding::Unknown(text)] };
        };

        let used = self.state.used_on(node.id);
        let mut findings = vec![Finding::Node(NodeStanding {
            name: name.clone(),
            status: node.status,
            cordoned: node.cordoned,
            draining: node.draining,
            witness: node.witness,
            free: node.capacity.saturating_sub(used),
            capacity: node.capacity,
            instances: self.state.instances_on(node.id).count() as u32,
        })];

        if node.draining {
            let apps: BTreeSet<AppKey> = self.state.instances_on(node.id).map(|i| i.app.clone()).collect();
            let stuck = plan(self.state, Some(&apps), self.now).report;
            let stuck = stuck.into_iter().filter(|u| u.leaving.contains(name));
            findings.extend(stuck.map(Finding::Unplaced));
        }

        let standing = |i: &Instance| Standing { name: i.qualified_name(), ..self.standing(i) };
        findings.extend(self.state.instances_on(node.id).map(|i| Finding::Instance(standing(i))));
        Explanation { subject, findings }
    }

    fn unknown_app(&self, key: &AppKey) -> Explanation {
        let text = format!("there is no app {key}: see `nodectl app ls`");
        Explanation { subject: key.to_string(), findings: vec![Finding::Unknown(text)] }
    }

    fn deployment(&self, app: &'a App, findings: &mut Vec<Finding>) {
        let goal = Goal::of(self.state, app);
        if let Some(running) = goal.deployment {
            let ctx = self.context();
            let sorted = |goal: Goal<'a>| {
                let processes = Process::all_of(&ctx, &goal);
                (goal, processes)
            };
            let goals: Vec<_> = Goal::all_of(self.state, app).into_iter().map(sorted).collect();
            let deploying = Deploying::of(&goals);
            let deadline_at = deploying.as_ref().map_or(running.deadline_at, |it| it.deadline(&ctx));
            let (waits_for, refusal) = deploying
                .map(|deploying| deploying.waits_for(&ctx, &pool_with_reservations(&ctx), false))
                .unzip();
            findings.push(Finding::Deploying {
                release: running.release,
                refusal: refusal.flatten(),
                waits_for: waits_for.unwrap_or_else(|| {
                    format!("it is paused: continue with `nodectl rollout resume {}`", app.key)
                }),
                gives_up_in: running.paused_at.is_none().then_some(deadline_at.since(self.now)),
            });

            return;
        }

        if goal.place.is_none() {
            findings.push(Finding::NothingWanted { app: app.key.clone(), why: goal.why_nothing().into() });
        }
        if let (Some(failed), Some(serving)) = (goal.held, app.serving) {
            findings.push(Finding::Held { failed: failed.number, serving });
        }

        let last = self.state.deployments_of(&app.key).filter(|d| d.status.is_over()).last();
        if let Some(last) = last {
            findings.push(Finding::LastDeployment {
                id: last.id,
                release: last.release,
                status: last.status,
                message: last.message.to_string(),
                ago: self.now.since(last.finished_at.unwrap_or(last.started_at)),
            });
        }
    }

    fn unplaced(&self, key: &AppKey) -> Vec<Unplaced> {
        // A plan after the deadline ends the deployment and reports nothing as unplaced. Plan from just
        // before the deadline, so that `why` still shows the cause until the deployment has ended.
        let running = self.state.app(key).and_then(|app| app.deployment);
        let running = running.and_then(|id| self.state.deployments.get(&(key.clone(), id)));
        let last = running.map_or(u64::MAX, |d| d.deadline_at.unix_ms.saturating_sub(1));
        let now = Timestamp::from_unix_ms(self.now.unix_ms.min(last));
        plan(self.state, Some(&BTreeSet::from([key.clone()])), now).report
    }

    fn counts(&self, app: &App, process: &Process<'_>) -> Finding {
        let of_process = self.state.instances_of(&app.key).filter(|i| i.process == *process.name);
        let ready = of_process.filter(|i| self.state.counts_as_ready(i)).count() as u32;
        Finding::Counts {
            process: process.name.clone(),
            ready,
            wanted: wanted(self.state, app, process.name),
        }
    }

    fn later(&self, process: &Process<'_>) -> Option<Finding> {
        let alone = process.exclusive && process.wanted > 0 && process.current.is_empty();
        let at = if alone { process.wakes(&self.context()).max() } else { process.due };
        let left = at.filter(|at| *at > self.now)?.since(self.now);
        Some(Finding::Later { process: process.name.clone(), alone, left })
    }

    fn node_of(&self, instance: &Instance) -> Option<&'a Node> {
        self.state.nodes.get(&instance.node).map(|n| &**n)
    }

    fn standings(
        &self,
        key: &AppKey,
        is_selected: impl Fn(&Instance) -> bool,
    ) -> impl Iterator<Item = Finding> {
        let chosen = self.state.instances_of(key).filter(move |i| is_selected(i));
        chosen.map(|i| Finding::Instance(self.standing(i)))
    }

    fn standing(&self, instance: &Instance) -> Standing {
        let node = self.node_of(instance);
        let seen = &instance.observed;
        let since = seen.started_at.filter(|_| seen.phase == Phase::Running).unwrap_or(instance.created_at);
        Standing {
            id: instance.id,
            name: instance.name(),
            release: instance.release,
            node: node.map_or_else(|| instance.node.to_string(), |n| n.name.to_string()),
            node_is_down: node.is_none_or(|n| n.status == NodeStatus::Down),
            desired: instance.desired,
            phase: seen.phase,
            ready: seen.ready,
            message: seen.message.clone(),
            since: self.now.since(since),
            cause: instance.cause.reason.to_string(),
            cause_index: instance.cause.index,
            failures: seen.failures,
            last_exit: seen.last_exit.clone(),
            retry_in: seen.retry_at.filter(|_| seen.phase == Phase::Backoff).map(|at| at.since(self.now)),
            log_tail: seen.log_tail.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;
    use nodectl_model::app::{AppSpec, ProcessSpec};
    use nodectl_model::command::Action;

    #[test]
    fn instance_on_a_down_node_counts_as_desired_but_not_ready() {
        let mut world = World::new();
        let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
        let [one, _] = [("one", "a"), ("two", "b")].map(|(name, zone)| world.add_node(name, zone, capacity));
        let web = ProcessSpec { count: 2, ..ProcessSpec::default() };
        let processes = [(ProcessName::new("web").unwrap(), web)].into();
        world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, false);

        let plan = world.plan();
        world.apply(&plan);
        let ids: Vec<InstanceId> = world.state.instances().map(|instance| instance.id).collect();
        assert_eq!(totals(&world.state), (2, 0));

        for id in ids {
            world.report(id, |seen| (seen.attempt, seen.phase, seen.ready) = (1, Phase::Running, true));
        }

        assert_eq!(totals(&world.state), (2, 2));
        world.act(Action::SetNodeStatus { node: one, status: NodeStatus::Down });
        assert_eq!(totals(&world.state), (2, 1));

        let later = why(&world.state, &Subject::App(crate::testing::key("shop")), world.state.now);
        assert!(later.findings.iter().any(|finding| matches!(finding, Finding::Later { alone: false, .. })));
    }
}
