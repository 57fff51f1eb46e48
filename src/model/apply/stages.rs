//! Deployment stage transitions, and `promote`, `pause` and `resume`. docs/design/0009 describes
//! the stages; the scheduler decides when to advance.

use super::Effects;
use crate::app::canary::{Judgement, Split};
use crate::app::{App, AppSpec, Deployment, Stage, Strategy};
use crate::cluster::features::LEVEL_9;
use crate::cluster::settings::SettingChange;
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::{AppKey, DeploymentId, InstanceId, ProcessName, ReleaseNumber};
use crate::instance::{Desired, Instance, Phase};
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Deployment {
    /// Whether the deployment has a trial stage, which requires a previous release to run alongside.
    pub fn is_tried(&self, spec: &AppSpec) -> bool {
        spec.deploy.strategy.tries_first() && self.is_replacing()
    }

    /// Whether a different release served before. Redeploying the same release replaces nothing.
    pub fn is_replacing(&self) -> bool {
        self.previous.is_some_and(|previous| previous != self.release)
    }

    /// Begins a stage. Each stage gets the full deadline, so a late promotion leaves time for the rollout.
    pub fn enter(&mut self, app: &mut App, spec: &AppSpec, stage: Stage, at: Timestamp) {
        self.stage = stage;
        self.stage_since = at;
        self.deadline_at = at.saturating_add(spec.deploy.deadline);

        let is_weighted = stage == Stage::Trial && spec.deploy.strategy == Strategy::Canary;
        app.split = self.previous.filter(|_| is_weighted).map(|previous| {
            let weight = spec.deploy.canary.clone().unwrap_or_default().weight;
            Split {
                wanted: [(previous, 100_u32.saturating_sub(weight)), (self.release, weight)].into(),
                live: [(previous, 100)].into(),
                since: None,
            }
        });
    }

    /// Ends a pause, extending every timer by its length.
    fn go_on(&mut self, app: &mut App, at: Timestamp) {
        let Some(paused_at) = self.paused_at.take() else { return };
        let paused = at.since(paused_at);
        self.stage_since = self.stage_since.saturating_add(paused);
        self.deadline_at = self.deadline_at.saturating_add(paused);
        if let Some(split) = &mut app.split {
            split.since = split.since.map(|since| since.saturating_add(paused));
        }
    }
}

impl ClusterState {
    /// The stage after the release command succeeds, or the first stage if there is none. A trial runs
    /// alongside the previous release only, so leftovers of another rollout are stopped first.
    pub fn stage_after_command(&self, deployment: &Deployment, spec: &AppSpec) -> Stage {
        // A rollback to a release that has served skips canary analysis: the current one may be failing.
        let needs_no_judge = deployment.promoted && spec.deploy.strategy == Strategy::Canary;
        if needs_no_judge || !deployment.is_tried(spec) {
            return Stage::Rollout;
        }

        let is_left = |i: &Arc<Instance>| {
            i.desired == Desired::Run
                && i.observed.phase != Phase::Stopped
                && Some(i.release) != deployment.previous
        };
        match self.instances_of(&deployment.app).any(is_left) {
            true => Stage::Preparing,
            false => Stage::Trial,
        }
    }

    /// Restarts the deadline once a restore point is recorded, so that a slow backup takes no time from the command.
    pub(super) fn renew_deadline_after_point(&mut self, fx: &Effects<'_>, changes: &[SettingChange]) {
        if self.feature_level < LEVEL_9 {
            return;
        }
        let Some(old) = changes.iter().find_map(|change| self.deployment_of_point(&change.key)) else {
            return;
        };
        let Some(release) = self.release(&old.app, old.release) else { return };
        if old.stage != Stage::Preparing || old.paused_at.is_some() {
            return;
        }

        let at = fx.command.at;
        let deadline_at = at.saturating_add(release.spec.deploy.deadline);
        let deployment = Deployment { stage_since: at, deadline_at, modified: fx.index, ..old.clone() };
        self.deployments.insert((deployment.app.clone(), deployment.id), Arc::new(deployment));
    }

    /// The deployment that runs, with its app.
    fn deploying(&self, key: &AppKey) -> Result<(App, Deployment), Rejection> {
        let app = self.living_app(key)?;
        let running = app.deployment.and_then(|id| self.deployments.get(&(key.clone(), id)));
        match running.map(|deployment| Deployment::clone(deployment)) {
            Some(deployment) => Ok((app, deployment)),
            None => Err(Rejection::Conflict(format!("app {key} is not being deployed"))),
        }
    }

    /// Stores both records. The app's version is raised too, which invalidates earlier plans.
    fn put_deploying(&mut self, fx: &mut Effects<'_>, mut app: App, mut deployment: Deployment) {
        let key = app.key.clone();
        (app.modified, deployment.modified) = (fx.index, fx.index);
        self.apps.insert(key.clone(), Arc::new(app));
        self.deployments.insert((key.clone(), deployment.id), Arc::new(deployment));
        fx.touch(&key);
    }

    pub(crate) fn promote(&mut self, fx: &mut Effects<'_>, key: &AppKey) -> Result<Reply, Rejection> {
        let (mut app, mut deployment) = self.deploying(key)?;
        let release = deployment.release;
        match deployment.stage {
            Stage::Trial if deployment.promoted && deployment.paused_at.is_none() => {
                return Ok(Reply::Unchanged);
            }
            Stage::Trial => {}
            Stage::Preparing => {
                return Err(Rejection::Conflict(format!(
                    "v{release} of {key} cannot be promoted until its release command has finished: see `nodectl why {key}`"
                )));
            }
            Stage::Rollout => {
                return Err(Rejection::Conflict(format!(
                    "v{release} of {key} is being rolled out already: there is nothing to promote"
                )));
            }
        }

        deployment.promoted = true;
        deployment.go_on(&mut app, fx.command.at);
        let text = format!("v{release} promoted by {}", fx.command.by);
        fx.event(EventKind::DeploymentAdvanced, Some(key), key.to_string(), text);
        self.put_deploying(fx, app, deployment);

        Ok(Reply::Done)
    }

    pub(crate) fn set_paused(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        paused: bool,
    ) -> Result<Reply, Rejection> {
        let (mut app, mut deployment) = self.deploying(key)?;
        if deployment.paused_at.is_some() == paused {
            return Ok(Reply::Unchanged);
        }
        if paused && deployment.previous.is_none() {
            return Err(Rejection::Conflict(format!(
                "the first deployment of app {key} cannot be paused, because no earlier release could serve meanwhile: cancel it with `nodectl rollout abort {key}`"
            )));
        }

        let release = deployment.release;
        let text = if paused {
            deployment.paused_at = Some(fx.command.at);
            format!("deployment of v{release} paused by {}", fx.command.by)
        } else {
            deployment.go_on(&mut app, fx.command.at);
            format!("deployment of v{release} resumed by {}", fx.command.by)
        };
        fx.event(EventKind::DeploymentAdvanced, Some(key), key.to_string(), text);
        self.put_deploying(fx, app, deployment);

        Ok(Reply::Done)
    }

    /// The running deployment and its app, if the deployment has this id.
    fn named(&self, key: &AppKey, id: DeploymentId) -> Option<(App, Deployment)> {
        self.deploying(key).ok().filter(|(_, deployment)| deployment.id == id)
    }

    pub(crate) fn advance(&mut self, fx: &mut Effects<'_>, key: &AppKey, id: DeploymentId, stage: Stage) {
        let Some((mut app, mut deployment)) = self.named(key, id).filter(|(_, d)| d.stage != stage) else {
            fx.refused += 1;
            return;
        };
        let Some(release) = self.release(key, deployment.release).cloned() else {
            fx.refused += 1;
            return;
        };

        deployment.enter(&mut app, &release.spec, stage, fx.command.at);
        let previous = deployment.previous.unwrap_or_default();
        let text = match stage {
            Stage::Preparing => format!("v{} is being prepared", release.number),
            Stage::Trial => format!("v{} is being evaluated alongside v{previous}", release.number),
            Stage::Rollout => format!("v{} is being rolled out", release.number),
        };
        fx.event(EventKind::DeploymentAdvanced, Some(key), key.to_string(), text);
        self.put_deploying(fx, app, deployment);
    }

    pub(crate) fn note_judgement(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        id: DeploymentId,
        judgement: &Judgement,
    ) {
        let Some((app, mut deployment)) =
            self.named(key, id).filter(|(_, deployment)| deployment.stage == Stage::Trial)
        else {
            fx.refused += 1;
            return;
        };

        deployment.judgement = Some(judgement.clone());
        let verdict = if judgement.passed { "passed canary analysis" } else { "failed canary analysis" };
        let text = format!("v{} {verdict}: {}", deployment.release, judgement.reason);
        fx.event(EventKind::DeploymentAdvanced, Some(key), key.to_string(), text);
        self.put_deploying(fx, app, deployment);
    }

    /// Whether the release command may be placed: once per deployment, regardless of its outcome.
    pub(crate) fn may_run_command(&self, key: &AppKey, release: ReleaseNumber) -> bool {
        self.deploying(key).is_ok_and(|(_, deployment)| {
            deployment.stage == Stage::Preparing
                && deployment.release == release
                && deployment.command.is_none()
                && !deployment.skips_command
        })
    }

    pub(crate) fn note_command(&mut self, fx: &mut Effects<'_>, key: &AppKey, instance: InstanceId) {
        if let Ok((_, mut deployment)) = self.deploying(key) {
            deployment.command = Some(instance);
            deployment.modified = fx.index;
            self.deployments.insert((key.clone(), deployment.id), Arc::new(deployment));
        }
    }

    /// Stops the instances of a deployment that ended before its rollout. This happens in the same command,
    /// so proxies stop routing to them in the view that ends the deployment.
    pub(crate) fn take_back(&mut self, fx: &mut Effects<'_>, deployment: &Deployment) {
        let reason = format!("the deployment of v{} is over", deployment.release);
        if let Some(previous) = deployment.previous.filter(|previous| *previous != deployment.release) {
            self.leave_to(fx, &deployment.app, previous, &reason, |i| i.release == deployment.release);
        }
        self.stop_all(fx, &deployment.app, &reason, |i| Some(i.id) == deployment.command);
    }

    /// Stops the instances that `goes` selects. A ready one is kept while `release` has no serving instance
    /// of its process; the scheduler stops it once its replacement is ready.
    pub(crate) fn leave_to(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        release: ReleaseNumber,
        reason: &str,
        goes: impl Fn(&Instance) -> bool,
    ) {
        let serves = |i: &&Arc<Instance>| i.release == release && self.serves(i);
        let serving: BTreeSet<ProcessName> =
            self.instances_of(key).filter(serves).map(|i| i.process.clone()).collect();
        self.stop_all(fx, key, reason, |i| goes(i) && (!i.is_ready() || serving.contains(&i.process)));
    }

    pub(crate) fn stop_all(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        reason: &str,
        goes: impl Fn(&Instance) -> bool,
    ) {
        let runs = |i: &Instance| i.desired == Desired::Run && i.observed.phase != Phase::Stopped;
        let chosen: Vec<_> = self.instances_of(key).filter(|i| runs(i) && goes(i)).cloned().collect();
        chosen.iter().for_each(|instance| self.stop_instance(fx, instance, reason));
    }
}
