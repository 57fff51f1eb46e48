//! Derives an app's desired state and classifies its instances against it. Rollout progress comes
//! entirely from the cluster state.

use crate::context::Context;
use crate::extent;
use nodectl_model::ClusterState;
use nodectl_model::app::canary::Split;
use nodectl_model::app::placement::Extent;
use nodectl_model::app::{App, Deployment, DeploymentStatus, ProcessSpec, Release, Stage};
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{ProcessName, ReleaseNumber};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::planted::{Bug, is_planted};
use std::collections::BTreeSet;

/// An app's desired state. When several releases run side by side, each has its own goal.
#[derive(Clone)]
pub(crate) struct Goal<'a> {
    pub app: &'a App,
    /// The release for new instances. `None` if nothing should run.
    pub place: Option<&'a Release>,
    /// The release of a failed deployment without auto-revert, which is neither rolled out further nor rolled
    /// back. Its ready instances count; the others are kept for inspection.
    pub held: Option<&'a Release>,
    /// The running deployment.
    pub deployment: Option<&'a Deployment>,
    /// The release that the running deployment would revert to.
    pub previous: Option<&'a Release>,
    pub part: Part<'a>,
    /// The app's instances that this goal covers.
    scope: Scope,
}

/// The portion of the release's instance count that a goal wants.
#[derive(Clone, Copy)]
pub(crate) enum Part<'a> {
    Whole,
    /// Enough instances for the release's share of the traffic.
    Share(&'a Split),
    /// The release command, run once.
    Command {
        is_due: bool,
    },
}

#[derive(Clone)]
enum Scope {
    /// All instances except those of releases with their own goal. No goal covers the release command's
    /// instance, which runs to completion.
    Rest(BTreeSet<ReleaseNumber>),
    Only(ReleaseNumber),
    Nothing,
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

    /// Like [`Goal::of`], but returns one goal per concurrent release. The first covers the serving release
    /// and leftover instances of others. The goal for a running deployment has `deployment` set.
    pub fn all_of(state: &'a ClusterState, app: &'a App) -> Vec<Goal<'a>> {
        let whole = Goal::of(state, app);
        let Some(deployment) = whole.deployment else { return whole.divided(state) };

        let serving = Goal { place: whole.previous, deployment: None, previous: None, ..whole.clone() };
        match deployment.stage {
            Stage::Preparing => {
                let part = Part::Command { is_due: state.is_command_due(deployment) };
                let command = Goal { part, scope: Scope::Nothing, ..whole };
                vec![serving, command]
            }
            Stage::Trial if !is_planted(Bug::ReplacesOnTrial) => {
                let part = app.split.as_ref().map_or(Part::Whole, Part::Share);
                let new = Goal { part, scope: Scope::Only(deployment.release), previous: None, ..whole };
                vec![Goal { scope: Scope::Rest([deployment.release].into()), ..serving }, new]
            }
            // Freeze the rollout: ready new instances count, and the old release fills the gaps.
            Stage::Rollout if deployment.paused_at.is_some() && deployment.is_replacing() => {
                vec![Goal { held: whole.place, ..serving }]
            }
            Stage::Trial | Stage::Rollout => vec![whole],
        }
    }

    /// A goal for the release that served before the running deployment, covering only its instances.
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

    /// Whether this goal decides if the instance is kept or stopped.
    pub fn covers(&self, instance: &Instance, is_command: bool) -> bool {
        match &self.scope {
            Scope::Rest(others) => !is_command && !others.contains(&instance.release),
            Scope::Only(release) => !is_command && instance.release == *release,
            Scope::Nothing => false,
        }
    }

    /// The number of instances of a process that this goal wants, out of the release's total `all`.
    pub fn part_of(&self, name: &ProcessName, all: u32) -> u32 {
        match self.part {
            Part::Whole => all,
            Part::Share(split) => self.place.map_or(0, |release| split.slots(release.number, all)),
            Part::Command { is_due } => {
                let is_it =
                    |release: &Release| release.spec.release_command().is_some_and(|(n, _)| n == name);
                let may_start = self.deployment.is_some_and(|d| d.command.is_none() && d.paused_at.is_none());
                u32::from(is_due && may_start && self.place.is_some_and(is_it))
            }
        }
    }

    /// The reason for stopping all instances when nothing should run.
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

/// An instance's status relative to its app's goal.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Standing<'a> {
    /// Matches the goal and may stay on its node.
    Current,
    /// Matches the goal, but its node is down and may return soon. It keeps its slot and gets no traffic.
    Silent(&'a Node),
    /// Running, but due for replacement.
    Old(Why<'a>),
    /// Belongs to a failed release that is held, and is left unchanged.
    Held,
    /// Its node has been down too long. It is replaced elsewhere, but kept until the replacement is ready so
    /// that it is still assigned if the node returns.
    Lost(&'a Node),
    /// A per-node instance on a draining node. It stays until the other instances have left.
    Staying(&'a Node),
    /// Asked to stop, but not yet stopped.
    Stopping,
    /// Fully stopped, or its node was removed.
    Gone,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Why<'a> {
    Release,
    Restart,
    Leaving(&'a Node),
    /// The node no longer matches the placement rules of this per-node process.
    Unmatched(&'a Node),
}

/// Classifies an instance. `spec` is its process in the desired release.
pub(crate) fn standing<'a>(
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
        let wanted = is_of(goal.place) && !is_replaced(goal, instance) && !node.releases(instance.id);
        match spec.filter(|_| wanted) {
            // A per-node instance has no slot to keep while its node is down.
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
    } else if node.releases(instance.id) {
        Standing::Old(Why::Leaving(node))
    } else if everywhere.is_some_and(|spec| !extent::matches(spec, node)) {
        Standing::Old(Why::Unmatched(node))
    } else {
        Standing::Current
    }
}

fn is_replaced(goal: &Goal<'_>, instance: &Instance) -> bool {
    instance.generation < goal.app.generation || instance.superseded
}
