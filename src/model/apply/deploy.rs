//! Applies commands that create, roll back and end releases and deployments.

use super::Effects;
use super::traffic::spelled;
use crate::app::canary::{Split, Weights};
use crate::app::edit::Basis;
use crate::app::{App, AppSpec, Deployment, DeploymentStatus, Release, Stage, Strategy};
use crate::cluster::features::{LEVEL_8, LEVEL_9};
use crate::command::{Action, Rejection, Reply};
use crate::event::{EventKind, Fact};
use crate::ids::{AppKey, DeploymentId, ReleaseNumber};
use crate::instance::Desired;
use crate::planted::{Bug, is_planted};
use crate::reason::{LOG_SEPARATOR, Message, Reason};
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The settings in which the deployments of a deploy and of a rollback differ.
#[derive(Default)]
struct Start {
    /// The release starts out promoted.
    has_served: bool,
    watch: Duration,
    config_change: Option<u64>,
    skips_command: bool,
    /// The user has asked for the release command.
    runs_command: bool,
    keeps_secrets: bool,
    changed_variables: BTreeSet<String>,
}

impl ClusterState {
    pub(crate) fn deploy(&mut self, fx: &mut Effects<'_>) -> Result<Reply, Rejection> {
        let Action::Deploy { app: key, image_name, spec, force, reset_scale, reads, .. } = &fx.command.action
        else {
            unreachable!("called for Deploy only")
        };
        self.check_trial_release(spec)?;
        if let Some(basis) = spec.basis.as_ref().filter(|basis| basis.amended_hash.is_some()) {
            return self.amend_routes(fx, basis);
        }
        if let Some(basis) = &spec.basis
            && let Some(original) = basis.rollback_to
        {
            self.check_basis(&self.living_app(key)?, spec)?;
            return self.roll_back_edited(fx, key, original, *force, basis);
        }
        if self.has_config_moved(reads) {
            return Err(Rejection::Conflict(format!(
                "the config of app {key} was changed while it was being deployed: deploy again"
            )));
        }
        if let Some(secret) = self.missing_secret(&key.tenant, spec) {
            return Err(Rejection::Conflict(format!(
                "the secret {} was changed while app {key} was being deployed: deploy again",
                secret.name
            )));
        }
        self.check_routes(key, spec)?;
        self.check_dependencies(key, spec)?;
        if spec.basis.as_ref().is_none_or(|basis| basis.is_manifest) {
            self.check_not_replacing(key, spec)?;
        }
        self.check_project(key, spec)?;

        let at = fx.command.at;
        let mut app = match self.apps.get(key).cloned() {
            Some(app) if app.removing => {
                return Err(Rejection::Conflict(format!(
                    "app {key} is being removed: try again in a moment"
                )));
            }
            Some(app) => App::clone(&app),
            None => App {
                key: key.clone(),
                created_at: at,
                modified: fx.index,
                target: None,
                serving: None,
                next_release: 1,
                deployment: None,
                stopped: false,
                removing: false,
                discard: false,
                scale: Default::default(),
                autoscaled: Default::default(),
                open_periods: Default::default(),
                generation: 0,
                number: 0,
                tcp_ports: Default::default(),
                split: None,
                edits: Default::default(),
            },
        };
        self.check_basis(&app, spec)?;
        app.tcp_ports = crate::internal::allot_ports(&app, spec)?;

        // Only for a new app, which none of the checks below can reject.
        if app.number == 0 {
            app.number = self.allot_number(key)?;
        }

        let number = self.same_release(fx).unwrap_or(ReleaseNumber(app.next_release));
        self.check_undivided(&app, spec)?;
        self.make_way(fx, &app, number, *force)?;
        let (number, reused) = self.store_release(fx, &mut app);

        self.carry_autoscaled_counts(fx, &mut app, spec);
        if *reset_scale {
            app.scale.clear();
        }

        let message = format!("v{number} ({image_name}) is being deployed");
        let stays_stopped = app.stopped && spec.basis.as_ref().is_some_and(|basis| basis.keeps_stopped);
        let watch = if stays_stopped { Duration::ZERO } else { self.watch_for(&app, number, spec) };
        let changed_variables = self.variables_to_undo(fx, &app, spec);
        let serving = app.serving.and_then(|serving| self.release(key, serving));
        let is_repeated = self.release(key, number).zip(serving).is_some_and(|(release, serving)| {
            !*reset_scale && self.repeats_refused_command(release, serving)
        });
        let skips_command = is_repeated || spec.basis.as_ref().is_some_and(|basis| basis.skips_command);
        let start = Start { watch, changed_variables, skips_command, ..Start::default() };
        let deployment = self.begin(fx, app, number, spec, message, start);
        if stays_stopped {
            self.end_stopped(
                fx,
                key,
                deployment,
                "the app is stopped, and runs this release when it is started",
            );
        }

        // A provider may have changed its values since the deploy was prepared.
        if self.with_current_values(key, spec).is_some() {
            self.mark_values_due(fx, key);
        }
        Ok(Reply::Deployed { release: number, deployment, reused })
    }

    fn check_basis(&self, app: &App, spec: &AppSpec) -> Result<(), Rejection> {
        let base = self.base_release(app).map(|release| release.number);
        if spec.basis.as_ref().is_some_and(|basis| Some(basis.release) != base) {
            return Err(Rejection::Conflict(format!("app {} was changed concurrently: try again", app.key)));
        }
        Ok(())
    }

    /// The release that has the content of the deploy command.
    fn same_release(&self, fx: &Effects<'_>) -> Option<ReleaseNumber> {
        let Action::Deploy { app, hash, .. } = &fx.command.action else { return None };
        self.releases_of(app).find(|release| release.hash == *hash).map(|release| release.number)
    }

    /// Stores the release of the deploy command. Returns its number, and whether it existed already.
    pub(super) fn store_release(&mut self, fx: &Effects<'_>, app: &mut App) -> (ReleaseNumber, bool) {
        let Action::Deploy { app: key, image, image_name, spec, hash, .. } = &fx.command.action else {
            unreachable!("called for Deploy only")
        };

        let same = self.same_release(fx);
        let number = same.unwrap_or(ReleaseNumber(app.next_release));
        if same.is_none() {
            app.next_release += 1;
            let release = Release {
                app: key.clone(),
                number,
                hash: hash.clone(),
                image: image.clone(),
                image_name: image_name.clone(),
                spec: without_command_fields(spec),
                created_at: fx.command.at,
                created_by: fx.command.by.clone(),
            };
            self.releases.insert((key.clone(), number), Arc::new(release));
        } else if let Some(release) = self.releases.get_mut(&(key.clone(), number))
            && release.spec.metadata != spec.metadata
        {
            Arc::make_mut(&mut Arc::make_mut(release).spec).metadata = spec.metadata.clone();
        }

        self.record_edits(app, number, spec.basis.as_ref());
        (number, same.is_some())
    }

    /// Notes the edited keys of the release `number`, and ends the counts that its edit replaces.
    fn record_edits(&self, app: &mut App, number: ReleaseNumber, basis: Option<&Basis>) {
        app.edits.retain(|release, _| *release != number && self.release(&app.key, *release).is_some());
        let Some(basis) = basis else { return };

        app.scale.retain(|process, _| !basis.unscaled.contains(process));
        if !basis.edited.is_empty() {
            app.edits.insert(number, basis.edited.clone());
        }
    }

    /// Ends the deployment of an app that stays stopped, so that `start` runs the new release.
    fn end_stopped(&mut self, fx: &mut Effects<'_>, key: &AppKey, deployment: DeploymentId, message: &str) {
        self.end_deployment(fx, key, deployment, DeploymentStatus::Done, message.into());
        if let Some(app) = self.apps.get_mut(key) {
            Arc::make_mut(app).stopped = true;
        }
    }

    /// Starts a deployment of an existing release.
    pub(crate) fn roll_back(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        number: ReleaseNumber,
        force: bool,
    ) -> Result<Reply, Rejection> {
        self.start_rollback(fx, key, number, force, self.has_served(key, number), &Basis::default())
    }

    /// A release that `has_served` needs no trial and no release command. `options` has the flags of the rollback.
    pub(super) fn start_rollback(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        number: ReleaseNumber,
        force: bool,
        has_served: bool,
        options: &Basis,
    ) -> Result<Reply, Rejection> {
        let mut app = self.living_app(key)?;
        let release = self.check_release(&app, number)?;
        app.tcp_ports = crate::internal::allot_ports(&app, &release.spec)?;

        if !has_served || release.spec.deploy.strategy == Strategy::BlueGreen {
            self.check_undivided(&app, &release.spec)?;
        }
        self.make_way(fx, &app, number, force)?;
        self.carry_autoscaled_counts(fx, &mut app, &release.spec);
        let skips_command = self.feature_level >= LEVEL_8 && has_served && !options.runs_command;
        let keeps_secrets = self.feature_level >= LEVEL_8 && !options.restores_secrets;
        let config_change = self.restore_config(fx, &app, &release, keeps_secrets);

        let mut message = format!("v{number} ({}) is being deployed again: a rollback", release.image_name);
        let number = self.release_with_current_values(fx, &mut app, &release);
        if number != release.number {
            message += &format!(", as v{number} with the current values from its dependencies");
        }

        // It is not watched: a revert would return to the release that the user wants to leave.
        let runs_command = options.runs_command;
        let start = Start {
            has_served,
            config_change,
            skips_command,
            runs_command,
            keeps_secrets,
            ..Start::default()
        };
        let deployment = self.begin(fx, app, number, &release.spec, message, start);
        if self.is_restoring_release(key) {
            self.end_stopped(fx, key, deployment, "rolled back with its data");
        }
        Ok(Reply::Deployed { release: number, deployment, reused: true })
    }

    /// The default rollback target. If the app targets another release (failed and held, or being deployed),
    /// it is the serving release; otherwise the previous one in the retained deployment history.
    pub fn served_before(&self, key: &AppKey) -> Option<ReleaseNumber> {
        self.rollback_targets(key).first().copied()
    }

    /// [`Self::served_before`], followed by the releases that served before that one.
    pub fn rollback_targets(&self, key: &AppKey) -> Vec<ReleaseNumber> {
        let Some(app) = self.apps.get(key) else { return Vec::new() };
        let serving = app.serving;
        if serving.is_some() && app.target != serving {
            return Vec::from_iter(serving);
        }

        let was_done = |deployment: &&Arc<Deployment>| {
            deployment.status == DeploymentStatus::Done && Some(deployment.release) != serving
        };
        let done: Vec<ReleaseNumber> =
            self.deployments_of(key).filter(was_done).map(|deployment| deployment.release).collect();

        // A rollback keeps the current values of approvals, so a release that differs only in them is no target.
        let content = |number| self.release(key, number).map(|release| release.hash_without_values());
        let current = serving.and_then(content);
        let differs = |number: &ReleaseNumber| content(*number).is_some_and(|hash| Some(hash) != current);
        done.into_iter().rev().filter(differs).collect()
    }

    /// Whether the release has had all of the app's traffic. One that a revert created has no deployment of its own.
    pub fn has_served(&self, key: &AppKey, number: ReleaseNumber) -> bool {
        self.deployments_of(key).any(|of| {
            let was_replaced = self.feature_level >= LEVEL_8 && of.previous == Some(number);
            was_replaced || (of.release == number && of.status == DeploymentStatus::Done)
        })
    }

    /// Rejects a canary or blue-green deploy during a manual traffic split: it needs a single baseline.
    fn check_undivided(&self, app: &App, spec: &AppSpec) -> Result<(), Rejection> {
        let shared = self.shared_before(app);
        let Some((most, _)) = shared.iter().max_by_key(|(_, weight)| **weight) else { return Ok(()) };
        if !spec.deploy.strategy.tries_first() {
            return Ok(());
        }

        Err(Rejection::Conflict(format!(
            "the traffic of app {0} is split ({1}), but a canary or blue-green deploy needs a single current release: choose one first, as in `nodectl rollout traffic -a {0} v{most}=100`",
            app.key,
            spelled(&shared)
        )))
    }

    /// Enforces one deployment per app: rejects the new one or, with `force`, cancels the running one.
    fn make_way(
        &mut self,
        fx: &mut Effects<'_>,
        app: &App,
        number: ReleaseNumber,
        force: bool,
    ) -> Result<(), Rejection> {
        let Some(running) = app.deployment.filter(|_| !is_planted(Bug::DeploysTwice)) else { return Ok(()) };
        let key = &app.key;
        if !force {
            return Err(Rejection::Conflict(format!(
                "app {key} is being deployed already (v{}): wait for it (`nodectl status {key} --watch`), or \
                 take over with --force",
                app.target.unwrap_or_default()
            )));
        }

        let message = if app.target == Some(number) {
            format!("superseded by another deploy of v{number}")
        } else {
            format!("superseded by v{number}")
        };
        let message = Message::new(Reason::Superseded, message);
        self.end_deployment(fx, key, running, DeploymentStatus::Cancelled, message);

        Ok(())
    }

    /// Starts a deployment and stores `app` with it.
    fn begin(
        &mut self,
        fx: &mut Effects<'_>,
        mut app: App,
        number: ReleaseNumber,
        spec: &AppSpec,
        message: String,
        start: Start,
    ) -> DeploymentId {
        let (key, at) = (app.key.clone(), fx.command.at);
        self.next_deployment += 1;
        let keeps_instances = !start.runs_command
            && self.shared_before(&app).is_empty()
            && self.can_adopt_instances(&app, number);

        let id = DeploymentId(self.next_deployment);
        let mut deployment = Deployment {
            id,
            app: key.clone(),
            release: number,
            previous: app.serving,
            status: DeploymentStatus::Running,
            stage: Stage::Rollout,
            stage_since: at,
            paused_at: None,
            judgement: None,
            command: None,
            promoted: start.has_served,
            watch: if keeps_instances { Duration::ZERO } else { start.watch },
            config_change: start.config_change,
            skips_command: start.skips_command || keeps_instances,
            keeps_secrets: start.keeps_secrets,
            is_reverted_by_watch: false,
            changed_variables: start.changed_variables,
            baselines: spec.baselines.clone(),
            warning: Message::default(),
            shared: self.shared_before(&app),
            started_at: at,
            deadline_at: at.saturating_add(spec.deploy.deadline),
            finished_at: None,
            message: Message::default(),
            by: fx.command.by.clone(),
            modified: fx.index,
        };

        let stage = match spec.release_command().filter(|_| !start.skips_command) {
            _ if keeps_instances => Stage::Rollout,
            Some(_) => Stage::Preparing,
            None => self.stage_after_command(&deployment, spec),
        };
        deployment.enter(&mut app, spec, stage, at);
        self.withdraw_pages(fx, &deployment);
        self.note_crashing_release(fx, &key, number);
        self.deployments.insert((key.clone(), id), Arc::new(deployment));
        app.deployment = Some(id);
        app.target = Some(number);
        app.stopped = false;
        app.modified = fx.index;
        self.apps.insert(key.clone(), Arc::new(app));
        // A change of routes is exempt from the history's limits only once it is done.
        let forgets_last = keeps_instances && self.feature_level >= LEVEL_9;
        if !forgets_last {
            self.forget_old(&key);
        }
        fx.touch(&key);
        fx.event(EventKind::Deployed, Some(&key), key.to_string(), message)
            .stating(Fact::DeployBegan { release: number.0 });

        if keeps_instances {
            self.adopt_instances(fx, &key, id);
        }
        if forgets_last {
            self.forget_old(&key);
        }
        id
    }

    /// Has the history remember that the serving release is crashing while `successor` is deployed. Its instances,
    /// which are the only other evidence, will soon be gone.
    fn note_crashing_release(&mut self, fx: &Effects<'_>, key: &AppKey, successor: ReleaseNumber) {
        let Some(app) = self.app(key) else { return };
        if self.feature_level < LEVEL_9 || app.serving == Some(successor) || self.has_working_release(app) {
            return;
        }

        let last = self.deployments_of(key).filter(|it| Some(it.release) == app.serving).last();
        let Some(last) = last.filter(|it| it.status == DeploymentStatus::Done && it.warning.is_empty())
        else {
            return;
        };
        let warning = format!("it was crashing when v{successor} was deployed").into();
        let noted = Deployment { warning, modified: fx.index, ..Deployment::clone(last) };
        self.deployments.insert((key.clone(), noted.id), Arc::new(noted));
    }

    /// The app's traffic split before the running deployment, if any, began.
    pub(super) fn shared_before(&self, app: &App) -> Weights {
        let running = app.deployment.and_then(|id| self.deployments.get(&(app.key.clone(), id)));
        match running {
            Some(deployment) => deployment.shared.clone(),
            None => app.split.as_ref().map(|split| split.wanted.clone()).unwrap_or_default(),
        }
    }

    /// The traffic split to restore after an unsuccessful deployment, provided that each of its releases
    /// still has a ready instance.
    fn split_again(&self, deployment: &Deployment, at: Timestamp) -> Option<Split> {
        let shared = Some(&deployment.shared).filter(|shared| !shared.is_empty())?;
        let serves = |release: &ReleaseNumber| {
            self.instances_of(&deployment.app)
                .any(|i| i.release == *release && i.desired == Desired::Run && i.is_ready())
        };
        let all = shared.keys().all(serves);
        all.then(|| Split { wanted: shared.clone(), live: shared.clone(), since: Some(at) })
    }

    /// Ends a deployment and releases the app's lock. Reverting or cancelling it resets the target to the
    /// previous release.
    pub(crate) fn end_deployment(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        id: DeploymentId,
        status: DeploymentStatus,
        Message { text: message, reasons }: Message,
    ) {
        let Some(old) = self.deployments.get(&(key.clone(), id)).filter(|d| !d.status.is_over()) else {
            return;
        };

        let mut deployment = Deployment::clone(old);
        deployment.status = status;
        deployment.finished_at = Some(fx.command.at);

        let split = self.split_again(&deployment, fx.command.at).filter(|_| status != DeploymentStatus::Done);
        let is_back = matches!(status, DeploymentStatus::Reverted | DeploymentStatus::Cancelled);
        let mut message = match &split {
            None if is_back && !deployment.shared.is_empty() => format!(
                "{message} (requests were divided before: `nodectl rollout traffic -a {key} {}` does so again)",
                spelled(&deployment.shared)
            ),
            _ => message,
        };
        if status == DeploymentStatus::Reverted
            && let Some(names) = self.undo_changed_variables(fx, &deployment)
        {
            let end = message.find(LOG_SEPARATOR).unwrap_or(message.len());
            message.insert_str(end, &format!("; the change of {} was undone", names.join(", ")));
        }
        if status == DeploymentStatus::Reverted && self.feature_level >= LEVEL_8 {
            self.finish_revert(fx, &deployment, &mut message);
        }
        deployment.message = Message { text: message.clone(), reasons };
        deployment.modified = fx.index;

        if let Some(app) = self.apps.get(key) {
            let mut app = App::clone(app);
            app.deployment = None;
            app.split = None;

            match status {
                DeploymentStatus::Done => app.serving = Some(deployment.release),
                DeploymentStatus::Reverted | DeploymentStatus::Cancelled => {
                    app.target = deployment.previous;
                    app.split = split;
                }
                DeploymentStatus::Failed if deployment.previous.is_none() => app.target = None,
                DeploymentStatus::Failed | DeploymentStatus::Running => {}
            }

            app.modified = fx.index;
            self.apps.insert(key.clone(), Arc::new(app));
        }

        let verdict = match status {
            DeploymentStatus::Done => "done",
            DeploymentStatus::Failed => "failed",
            DeploymentStatus::Reverted => "reverted",
            DeploymentStatus::Cancelled => "cancelled",
            DeploymentStatus::Running => "running",
        };
        let text = format!("deployment of v{} {verdict}: {message}", deployment.release);
        if status == DeploymentStatus::Done {
            self.withdraw_pages(fx, &deployment);
        }
        if status != DeploymentStatus::Done && deployment.stage != Stage::Rollout {
            self.take_back(fx, &deployment);
        }

        // A deployment that supersedes a rollback was prepared from the restored variables.
        if is_back && !matches!(fx.command.action, Action::Deploy { .. } | Action::Rollback { .. }) {
            self.undo_restore(fx, &deployment);
        }

        self.deployments.insert((key.clone(), id), Arc::new(deployment));
        fx.touch(key);
        let has_failed = matches!(status, DeploymentStatus::Failed | DeploymentStatus::Reverted);
        fx.event(EventKind::DeploymentEnded, Some(key), key.to_string(), text)
            .stating(Fact::DeployEnded { has_failed });
    }

    pub(crate) fn cancel_deployment(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
    ) -> Result<Reply, Rejection> {
        let app = self.living_app(key)?;
        let Some(running) = app.deployment else {
            return Err(Rejection::Conflict(format!("app {key} is not being deployed")));
        };
        let message = format!("cancelled by {}", fx.command.by).into();
        self.end_deployment(fx, key, running, DeploymentStatus::Cancelled, message);
        Ok(Reply::Done)
    }
}

fn without_command_fields(spec: &Arc<AppSpec>) -> Arc<AppSpec> {
    if spec.takes_routes_from.is_empty() && spec.basis.is_none() && spec.baselines.is_empty() {
        return spec.clone();
    }
    Arc::new(AppSpec {
        takes_routes_from: Vec::new(),
        basis: None,
        baselines: Default::default(),
        ..AppSpec::clone(spec)
    })
}
