//! Decides when a deployment advances or ends, and when a traffic split takes effect. See `goal.rs`
//! and docs/design/0009 for the instances in each stage.

use super::command_volumes;
use super::eviction;
use super::goal::{Goal, Part};
use super::process::Process;
use super::verdict::{self, End};
use super::watch;
use crate::context::Context;
use crate::placement::forecast::pool_with_reservations;
use crate::placement::pool::Pool;
use nodectl_model::app::{App, Deployment, DeploymentStatus, Release, Stage, Strategy};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::ChangeKind;
use nodectl_model::instance::{Exit, Instance, Phase};
use nodectl_model::planted::{Bug, is_planted};
use nodectl_model::time::Timestamp;
use std::time::Duration;

/// A goal and its classified processes.
pub(crate) type Sorted<'a> = (Goal<'a>, Vec<Process<'a>>);

/// The interval between canary analyses. An operator would hardly react faster.
const JUDGED_EVERY: Duration = Duration::from_secs(1);

/// Most restore points take a second or two, and nobody should be told to skip those.
const SLOW_RESTORE_POINT: Duration = Duration::from_secs(10);

/// A running deployment with its goal, processes and release.
pub struct Deploying<'s, 'a> {
    pub goal: &'s Goal<'a>,
    pub processes: &'s [Process<'a>],
    pub deployment: &'a Deployment,
    pub release: &'a Release,
}

impl<'s, 'a> Deploying<'s, 'a> {
    /// `None` if no deployment is running, or it is paused in the rollout stage.
    pub fn of(goals: &'s [Sorted<'a>]) -> Option<Self> {
        goals.iter().find_map(|(goal, processes)| {
            Some(Deploying { goal, processes, deployment: goal.deployment?, release: goal.place? })
        })
    }

    /// Whether all instances of the current stage are ready.
    fn is_complete(&self) -> bool {
        self.processes.iter().filter(|process| process.spec.is_some()).all(Process::is_complete)
    }

    fn is_paused(&self) -> bool {
        self.deployment.paused_at.is_some()
    }

    fn is_weighted(&self) -> bool {
        self.deployment.stage == Stage::Trial && self.release.spec.deploy.strategy == Strategy::Canary
    }

    /// Whether the release is approved for promotion, manually or automatically.
    fn is_approved(&self) -> bool {
        let passed = self.deployment.judgement.as_ref().is_some_and(|judgement| judgement.passed);
        let by_itself = self.release.spec.deploy.auto_promote && (passed || !self.is_weighted());
        self.deployment.promoted || by_itself
    }

    /// Whether canary analysis should run: traffic is split, and the canary is neither paused nor approved.
    pub fn is_judged(&self) -> bool {
        let has_begun = self.goal.app.split.as_ref().is_some_and(|split| split.since.is_some());
        self.is_weighted() && has_begun && !self.is_paused() && !self.is_approved()
    }

    /// The times at which to replan even if nothing changes.
    pub fn wakes(&self, ctx: &Context<'_>) -> impl Iterator<Item = Timestamp> {
        let deadline = (!self.is_paused()).then(|| self.deadline(ctx));
        // Turning backups off ends the wait for a restore point, without a change to the app.
        let is_polled = self.is_judged() || ctx.state.awaits_restore_point(self.deployment);
        let polled = is_polled.then(|| ctx.now.saturating_add(JUDGED_EVERY));
        let command = self.command(ctx).filter(|_| self.deployment.stage == Stage::Preparing);
        let lost = command.and_then(|instance| self.lost_at(ctx, instance)).filter(|at| *at > ctx.now);
        deadline.into_iter().chain(polled).chain(lost).chain(eviction::next_decision(ctx, self.deployment))
    }

    fn command(&self, ctx: &Context<'a>) -> Option<&'a Instance> {
        ctx.state.instance(self.deployment.command?).map(|instance| &**instance)
    }

    /// When the release command counts as lost, because its node is down or reaches its drain deadline.
    fn lost_at(&self, ctx: &Context<'_>, instance: &Instance) -> Option<Timestamp> {
        let (_, spec) = self.release.spec.release_command()?;
        let node = ctx.node_of(instance)?;
        let away = (node.status == NodeStatus::Down).then(|| ctx.due(node, spec));
        away.or(node.drain_deadline.filter(|_| node.draining))
    }

    /// `None` if the release command is running or has not started.
    fn command_outcome(&self, ctx: &Context<'a>) -> Option<Result<(), String>> {
        if self.release.spec.release_command().is_none() || self.deployment.skips_command {
            return Some(Ok(()));
        }

        if let Some(Err(reason)) = ctx.state.rehearsal_outcome(self.deployment) {
            return Some(Err(reason));
        }

        self.deployment.command?;
        let unsure = "it may not have finished and will not be rerun: check its effects, then deploy \
         again";
        let Some(instance) = self.command(ctx) else {
            return Some(Err(format!("the release command was lost with its node; {unsure}")));
        };

        let place = verdict::on_node(ctx.state, instance);
        match (&instance.observed.phase, &instance.observed.last_exit) {
            (Phase::Stopped, Some(Exit::Code(0))) => Some(Ok(())),
            (Phase::Stopped, exit) => {
                let exit = exit.as_ref().map_or_else(|| "ended".to_owned(), ToString::to_string);
                let lines = verdict::last_lines(instance);
                // A command that was refused has the refusal in its exit.
                let access =
                    ctx.state.instance_access(instance).filter(|it| it.blocking_obstacle().is_none());
                let refusal = access.and_then(|access| access.refusal());
                let advice = refusal.map(|it| format!(". If it needs a volume: {it}")).unwrap_or_default();
                Some(Err(format!("the release command, {place}, {exit}{advice}{lines}")))
            }
            _ if verdict::has_used_its_retries(ctx.state, instance) => {
                Some(Err(format!("the release command: {}", verdict::describe_crashes(ctx.state, instance))))
            }
            _ if self.lost_at(ctx, instance).is_some_and(|at| at <= ctx.now) => {
                let lines = verdict::last_lines(instance);
                Some(Err(format!("the release command was lost, {place}; {unsure}{lines}")))
            }
            _ => None,
        }
    }

    fn end(&self, status: DeploymentStatus, message: String) -> ChangeKind {
        let (app, deployment) = (self.goal.app.key.clone(), self.deployment.id);
        ChangeKind::EndDeployment { app, deployment, status, message: message.into() }
    }

    /// Ends the deployment before its rollout. The serving release continues regardless of `auto_revert`.
    fn give_up(&self, message: String) -> ChangeKind {
        let reverts = self.deployment.is_replacing();
        self.end(if reverts { DeploymentStatus::Reverted } else { DeploymentStatus::Failed }, message)
    }

    fn advance(&self, stage: Stage) -> ChangeKind {
        ChangeKind::Advance { app: self.goal.app.key.clone(), deployment: self.deployment.id, stage }
    }

    fn is_overdue(&self, ctx: &Context<'_>) -> bool {
        ctx.now >= self.deadline(ctx) && !is_planted(Bug::ForgetsDeadlines)
    }

    /// The wait for a restore point has a limit of its own. The deadline then starts again.
    pub fn deadline(&self, ctx: &Context<'_>) -> Timestamp {
        let deadline_at = self.deployment.deadline_at;
        if ctx.state.awaits_restore_point(self.deployment) {
            return deadline_at.saturating_add(ctx.state.restore_point_timeout(self.deployment));
        }
        deadline_at
    }

    fn after_preparing(&self, ctx: &Context<'a>, pool: &mut Option<Pool<'a>>) -> Option<ChangeKind> {
        match self.command_outcome(ctx) {
            Some(Err(message)) => return Some(self.give_up(message)),
            Some(Ok(())) => {
                let stage = ctx.state.stage_after_command(self.deployment, &self.release.spec);
                if stage != Stage::Preparing {
                    return Some(self.advance(stage));
                }
            }
            None => {}
        }

        self.is_overdue(ctx).then(|| self.give_up(self.overdue(ctx, pool)))
    }

    fn after_canary(&self, ctx: &Context<'a>, pool: &mut Option<Pool<'a>>) -> Option<ChangeKind> {
        if let Some(message) = verdict::failing(ctx, self.goal, self.deployment) {
            return Some(self.give_up(message));
        }

        let judgement = self.deployment.judgement.as_ref().filter(|_| !self.deployment.promoted);
        if let Some(judgement) = judgement.filter(|judgement| !judgement.passed) {
            let previous = self.deployment.previous.unwrap_or_default();
            return Some(self.give_up(format!("it performs worse than v{previous}: {}", judgement.reason)));
        }
        if self.is_complete() && self.is_approved() {
            return Some(self.advance(Stage::Rollout));
        }
        if self.is_overdue(ctx) {
            return Some(self.give_up(self.overdue(ctx, pool)));
        }

        let split = self.goal.app.split.as_ref().filter(|split| !split.has_settled());
        let app = self.goal.app.key.clone();
        split.filter(|_| self.is_complete()).map(|_| ChangeKind::ShareRequests { app })
    }

    fn overdue(&self, ctx: &Context<'a>, pool: &mut Option<Pool<'a>>) -> String {
        let allowed = self.deployment.deadline_at.since(self.deployment.stage_since).as_secs();
        let key = &self.goal.app.key;
        if self.is_judged() && self.deployment.judgement.is_none() {
            let canary = self.release.spec.deploy.canary.clone().unwrap_or_default();
            return format!(
                "canary analysis did not finish within {allowed} s: it needs {} s and {} \
                 requests to v{} (canary.min_requests); `nodectl rollout promote {key}` skips it",
                canary.window.as_secs(),
                canary.min_requests,
                self.deployment.release
            );
        }

        if self.deployment.stage == Stage::Trial && self.is_complete() {
            return format!(
                "not promoted within {allowed} s: it was ready and waiting for `nodectl \
                 rollout promote {key}` (raise deadline, or remove auto_promote = false)"
            );
        }

        let pool = pool.get_or_insert_with(|| pool_with_reservations(ctx));
        let (what, refusal) = self.waits_for(ctx, pool, true);
        let reason = refusal.map(|refusal| format!(": {refusal}")).unwrap_or_default();
        format!("not ready within {allowed} s (deploy.deadline): {what}{reason}")
    }

    /// Describes the first thing blocking the deployment, with the refusal if that is a placement. With
    /// `is_over`, adds a troubleshooting hint.
    pub fn waits_for(
        &self,
        ctx: &Context<'a>,
        pool: &Pool<'a>,
        is_over: bool,
    ) -> (String, Option<crate::placement::refusal::Refusal>) {
        let key = &self.goal.app.key;
        let release = self.deployment.release;
        if let Some(text) = command_volumes::describe_wait(ctx.state, self.goal).filter(|_| !self.is_paused())
        {
            return (text, None);
        }

        match self.deployment.stage {
            _ if self.is_paused() && !is_over => {
                (format!("it is paused: continue with `nodectl rollout resume {key}`"), None)
            }
            Stage::Preparing if matches!(self.command_outcome(ctx), Some(Ok(()))) => {
                (format!("instances of {key} from an earlier rollout are being replaced first"), None)
            }
            Stage::Preparing if ctx.state.rehearsal_outcome(self.deployment).is_none() => {
                ("its release command is being rehearsed on a fork of its database".to_owned(), None)
            }
            Stage::Preparing if ctx.state.awaits_restore_point(self.deployment) => {
                let mut text = "a restore point is being recorded before its release command".to_owned();
                if ctx.now.since(self.deployment.stage_since) >= SLOW_RESTORE_POINT {
                    text += "; `nodectl deploy --force --restore-point-timeout 0s` goes without it";
                }
                (text, None)
            }
            Stage::Preparing if self.command(ctx).is_some_and(|i| i.observed.phase == Phase::Running) => {
                ("its release command is running".to_owned(), None)
            }
            Stage::Trial if self.is_complete() => {
                let judgement = self.deployment.judgement.as_ref();
                let text = match judgement {
                    _ if self.deployment.promoted || !self.is_weighted() => None,
                    Some(judgement) if judgement.passed => None,
                    Some(judgement) => Some(format!("v{release} performs worse: {}", judgement.reason)),
                    None => {
                        let canary = self.release.spec.deploy.canary.clone().unwrap_or_default();
                        let (seconds, requests) = (canary.window.as_secs(), canary.min_requests);
                        Some(format!(
                            "v{release} is in canary analysis for {seconds} s and at least {requests} requests (without \
                             traffic, lower canary.min_requests or run `nodectl rollout promote {key}`)"
                        ))
                    }
                };

                let ready = || match self.is_approved() {
                    true => format!("v{release} is ready and is being promoted"),
                    false => {
                        format!("v{release} is ready: `nodectl rollout promote {key}` gives it all requests")
                    }
                };
                let text = text.unwrap_or_else(ready);
                (text, None)
            }
            _ => verdict::waits_for(ctx, self.goal, self.deployment, self.processes, pool, is_over),
        }
    }
}

/// The stage or traffic change that is due. It is proposed alone, because all other planning depends on it.
pub(crate) fn due<'a>(
    ctx: &Context<'a>,
    app: &App,
    goals: &[Sorted<'a>],
    pool: &mut Option<Pool<'a>>,
) -> Option<ChangeKind> {
    let Some(deploying) = Deploying::of(goals) else {
        let settled = app.removing || app.split.as_ref().is_none_or(|split| split.has_settled());
        let is_due = !settled && app.deployment.is_none() && goals.iter().all(has_grown);
        let shared = is_due.then(|| ChangeKind::ShareRequests { app: app.key.clone() });
        return shared.or_else(|| watch::plan_revert(ctx, app));
    };
    if deploying.is_paused() {
        return None;
    }

    match deploying.deployment.stage {
        Stage::Preparing => deploying.after_preparing(ctx, pool),
        Stage::Trial => deploying.after_canary(ctx, pool),
        Stage::Rollout => {
            let overdue = deploying.is_overdue(ctx);
            let Deploying { goal, processes, deployment, .. } = deploying;
            let end = verdict::verdict(ctx, goal, deployment, processes);
            let end = end.or_else(|| {
                let message = overdue.then(|| deploying.overdue(ctx, pool))?;
                Some(End { status: verdict::failed(goal, deployment), message })
            });
            end.map(|End { status, message }| deploying.end(status, message))
        }
    }
}

/// Whether a release whose traffic share is growing has all the instances for that share.
fn has_grown((goal, processes): &Sorted<'_>) -> bool {
    let grows = match (goal.part, goal.place) {
        (Part::Share(split), Some(release)) => split.grows(release.number),
        _ => false,
    };
    !grows || processes.iter().filter(|process| process.spec.is_some()).all(Process::is_complete)
}
