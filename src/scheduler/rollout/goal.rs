//! Derives an app's desired state and classifies its instances against it. Rollout progress comes
//! entirely from the cluster state.

use crate::model::ClusterState;
use crate::model::app::canary::Split;
use crate::model::app::placement::Extent;
use crate::model::app::{App, Deployment, DeploymentStatus, ProcessSpec, Release, Stage};
use crate::model::cluster::node::{Node, NodeStatus};
use crate::model::ids::{ProcessName, ReleaseNumber};
use crate::model::instance::{Desired, Instance, Phase};
use crate::model::planted::{Bug, is_planted};
use crate::scheduler::context::Context;
use crate::scheduler::extent;
use std::collections::BTreeSet;

/// What one app wants; or, where several releases of it run side by side, what it wants of one.
#[derive(Clone)]
pub(in crate::scheduler) struct Goal<'a> {
    pub app: &'a App,
    /// What new instances are made of. `None`: nothing is to run.
    pub place: Option<&'a Release>,
    /// A deployment failed that was not to revert: its release is neither rolled out further
    /// nor taken back. What is ready of it counts, what is not is left for people to look at.
    pub held: Option<&'a Release>,
    /// The deployment that runs.
    pub deployment: Option<&'a Deployment>,
    /// What the running deployment would go back to.
    pub previous: Option<&'a Release>,
    pub part: Part<'a>,
    /// Which of the app's instances it is about.
    scope: Scope,
}

/// How much of what its release asks for.
#[derive(Clone, Copy)]
pub(in crate::scheduler) enum Part<'a> {
    Whole,
    /// What its part of the requests takes.
    Share(&'a Split),
    /// The release command, once; not while that of a deployment before still ends: two migrations at a time
    /// are what nobody wrote theirs for.
    Command {
        is_alone: bool,
    },
}

#[derive(Clone)]
enum Scope {
    /// All but those of releases that have a goal of their own. The release command's is nobody's: it runs to its end.
    Rest(BTreeSet<ReleaseNumber>),
    Only(ReleaseNumber),
    Nothing,
}

/// Whether the release command of another deployment runs, on a node that could say so.
fn has_other_command(state: &ClusterState, deployment: &Deployment) -> bool {
    let is_command = |i: &Instance| {
        let release = state.release(&i.app, i.release);
        release.and_then(|release| release.spec.release_command()).is_some_and(|(name, _)| *name == i.process)
    };
    let is_heard = |i: &Instance| state.nodes.get(&i.node).is_some_and(|node| node.status == NodeStatus::Up);
    state.instances_of(&deployment.app).any(|i| {
        Some(i.id) != deployment.command && i.observed.phase != Phase::Stopped && is_command(i) && is_heard(i)
    })
}

impl<'a> Goal<'a> {
    pub fn of(state: &'a ClusterState, app: &'a App) -> Goal<'a> {
        let release = |number: ReleaseNumber| state.release(&app.key, number).map(|r| &**r);
        let deployment = app
            .deployment
            .and_then(|id| state.deployments.get(&(app.key.clone(), id)))
            .map(|d| &**d)
            .filter(|d| d.status == DeploymentStatus::Running);
        let runs = !app.stopped && !app.removing;
        let target = app.target.filter(|_| runs);
        let held = target.filter(|_| deployment.is_none() && app.serving.is_some() && app.serving != target);
        let place = if held.is_some() { app.serving } else { target };
        Goal {
            app,
            place: place.and_then(release),
            held: held.and_then(release),
            deployment,
            previous: deployment.and_then(|d| d.previous).and_then(release),
            part: Part::Whole,
            scope: Scope::Rest(BTreeSet::new()),
        }
    }

    /// The same as one goal for each release that runs beside others. The first is about what serves, and
    /// about whatever is left of others; that of a running deployment names it.
    pub fn all_of(state: &'a ClusterState, app: &'a App) -> Vec<Goal<'a>> {
        let whole = Goal::of(state, app);
        let Some(deployment) = whole.deployment else { return whole.divided(state) };
        let serving = Goal { place: whole.previous, deployment: None, previous: None, ..whole.clone() };
        match deployment.stage {
            Stage::Preparing => {
                let part = Part::Command { is_alone: !has_other_command(state, deployment) };
                let command = Goal { part, scope: Scope::Nothing, ..whole };
                vec![serving, command]
            }
            Stage::Trial if !is_planted(Bug::ReplacesOnTrial) => {
                let part = app.split.as_ref().map_or(Part::Whole, Part::Share);
                let new = Goal { part, scope: Scope::Only(deployment.release), previous: None, ..whole };
                vec![Goal { scope: Scope::Rest([deployment.release].into()), ..serving }, new]
            }
            // As it is: what is ready of the new one counts, what is missing is made up by the old.
            Stage::Rollout if deployment.paused_at.is_some() && deployment.is_replacing() => {
                vec![Goal { held: whole.place, ..serving }]
            }
            Stage::Trial | Stage::Rollout => vec![whole],
        }
    }

    /// What served before the running deployment, as a goal of its own: it covers its own instances alone.
    pub fn before(&self) -> Option<Goal<'a>> {
        let place = self.previous?;
        let scope = Scope::Only(place.number);
        Some(Goal { place: Some(place), deployment: None, previous: None, held: None, scope, ..self.clone() })
    }

    fn divided(self, state: &'a ClusterState) -> Vec<Goal<'a>> {
        let Some((split, serving)) = self.app.split.as_ref().zip(self.place) else { return vec![self] };
        let others: BTreeSet<ReleaseNumber> =
            split.wanted.keys().chain(split.live.keys()).copied().filter(|r| *r != serving.number).collect();
        let part = Part::Share(split);
        let releases = others.iter().filter_map(|number| state.release(&self.app.key, *number));
        let others_goals = releases.map(|release| Goal {
            place: Some(&**release),
            scope: Scope::Only(release.number),
            part,
            ..self.clone()
        });
        let others_goals: Vec<Goal<'a>> = others_goals.collect();
        let first = Goal { part, scope: Scope::Rest(others), ..self };
        std::iter::once(first).chain(others_goals).collect()
    }

    /// Whether the instance is this goal's to keep or to stop.
    pub fn covers(&self, instance: &Instance, is_command: bool) -> bool {
        match &self.scope {
            Scope::Rest(others) => !is_command && !others.contains(&instance.release),
            Scope::Only(release) => !is_command && instance.release == *release,
            Scope::Nothing => false,
        }
    }

    /// How many instances of a process there are to be for it, of `all` that its release asks for.
    pub fn part_of(&self, name: &ProcessName, all: u32) -> u32 {
        match self.part {
            Part::Whole => all,
            Part::Share(split) => self.place.map_or(0, |release| split.slots(release.number, all)),
            Part::Command { is_alone } => {
                let is_it =
                    |release: &Release| release.spec.release_command().is_some_and(|(n, _)| n == name);
                let may_start = self.deployment.is_some_and(|d| d.command.is_none() && d.paused_at.is_none());
                u32::from(is_alone && may_start && self.place.is_some_and(is_it))
            }
        }
    }

    /// Why everything of the app stops, when nothing is to run.
    pub fn why_nothing(&self) -> &'static str {
        if self.app.removing {
            "the app is being removed"
        } else if self.app.stopped {
            "the app is stopped"
        } else {
            "the app has no release to run"
        }
    }
}

/// How an instance stands to its app's goal.
#[derive(Clone, Copy, Debug)]
pub(in crate::scheduler) enum Standing<'a> {
    /// As wanted, where it may stay.
    Current,
    /// As wanted, on a node that is away and may soon be back: it keeps its slot and serves nobody.
    Silent(&'a Node),
    /// Runs, and is to be replaced.
    Old(Why<'a>),
    /// Of a failed release that is held: left as it is.
    Held,
    /// Its node is away for too long: it is replaced elsewhere and kept until the replacement is
    /// ready, so that a node that comes back finds what is still wanted of it.
    Lost(&'a Node),
    /// One that each node has, on a node that is drained: it stays until the others have left.
    Staying(&'a Node),
    /// Told to stop, not yet gone.
    Stopping,
    /// Nothing of it is left on its node, or its node is no longer there.
    Gone,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::scheduler) enum Why<'a> {
    Release,
    Restart,
    Leaving(&'a Node),
    /// The node is no longer one that each such instance runs on.
    Unmatched(&'a Node),
}

/// `spec`: the instance's process, in the release that is to run.
pub(in crate::scheduler) fn standing<'a>(
    ctx: &Context<'a>,
    goal: &Goal<'_>,
    spec: Option<&ProcessSpec>,
    instance: &Instance,
) -> Standing<'a> {
    let is_of = |release: Option<&Release>| release.is_some_and(|r| r.number == instance.release);
    let Some(node) = ctx.node_of(instance) else { return Standing::Gone };
    let everywhere = spec.filter(|spec| spec.placement.extent == Extent::Everywhere);
    if instance.observed.phase == Phase::Stopped {
        Standing::Gone
    } else if instance.desired == Desired::Stop {
        Standing::Stopping
    } else if node.status == NodeStatus::Down {
        let wanted = is_of(goal.place) && !is_replaced(goal, instance) && !node.draining;
        match spec.filter(|_| wanted) {
            // There is one a node, so its place is with the node.
            Some(_) if everywhere.is_some() => Standing::Lost(node),
            Some(spec) if ctx.now < ctx.due(node, spec) => Standing::Silent(node),
            _ => Standing::Lost(node),
        }
    } else if node.draining && everywhere.is_some() {
        Standing::Staying(node)
    } else if is_of(goal.held) && !instance.observed.ready && !node.draining {
        Standing::Held
    } else if !is_of(goal.held) && !is_of(goal.place) {
        Standing::Old(Why::Release)
    } else if is_replaced(goal, instance) {
        Standing::Old(Why::Restart)
    } else if node.draining {
        Standing::Old(Why::Leaving(node))
    } else if everywhere.is_some_and(|spec| !extent::matches(&spec.placement, node)) {
        Standing::Old(Why::Unmatched(node))
    } else {
        Standing::Current
    }
}

fn is_replaced(goal: &Goal<'_>, instance: &Instance) -> bool {
    instance.generation < goal.app.generation || instance.superseded
}
