//! The watch after a rollout: for a while, a deployment that is done can still be reverted. The scheduler
//! detects the crash loop (`rollout/watch.rs`), and `controller::answers` failing requests. This module has
//! the watch's duration and the revert.
//!
//! As with a failed rollout, the revert starts no deployment. So no release command runs, and the
//! previous release is not watched in turn. It keeps the secrets and restrictions of the failed release, and later
//! changes of routes, which takes a new release if they differ from the previous one's.

use super::Effects;
use crate::app::config::ConfigKey;
use crate::app::rollback::{self, Purpose, Target};
use crate::app::volume::Source;
use crate::app::{App, AppSpec, Deployment, DeploymentStatus, Release, UserNamespace};
use crate::cluster::features::{LEVEL_3, LEVEL_7, LEVEL_8};
use crate::event::{EventKind, Fact};
use crate::ids::{AppKey, ReleaseNumber};
use crate::instance::Desired;
use crate::reason::{LOG_SEPARATOR, Message, Reason};
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const DEFAULT_WATCH: Duration = Duration::from_secs(60);

impl Deployment {
    /// Whether it is done, and its watch has not ended at `now`.
    pub fn is_watched(&self, now: Timestamp) -> bool {
        self.status == DeploymentStatus::Done && self.finished_at.is_some_and(|at| now.since(at) < self.watch)
    }
}

impl ClusterState {
    /// The duration of the watch after a deployment of release `number`; zero if it must not be reverted.
    pub(crate) fn watch_for(&self, app: &App, number: ReleaseNumber, spec: &AppSpec) -> Duration {
        // A revert to a crashing release gains nothing, and would undo each variable that is added to fix it.
        if self.feature_level >= LEVEL_7 && !self.has_working_release(app) {
            return Duration::ZERO;
        }

        let previous =
            app.serving.filter(|serving| *serving != number).and_then(|n| self.release(&app.key, n));
        let is_reversible = previous.is_some_and(|previous| {
            is_reversible(&previous.spec, spec)
                && !self.has_outdated_database(previous, spec)
                && !self.would_revert_nothing(previous, number)
        });
        match self.feature_level >= LEVEL_3 && spec.deploy.auto_revert && is_reversible {
            true => spec.deploy.watch.unwrap_or(DEFAULT_WATCH),
            false => Duration::ZERO,
        }
    }

    /// Whether release `number` has changed only what a revert keeps. Alerts then report its failure.
    fn would_revert_nothing(&self, previous: &Arc<Release>, number: ReleaseNumber) -> bool {
        self.feature_level >= LEVEL_8
            && self.release(&previous.app, number).is_some_and(|new| {
                let target = rollback::target_from(self, previous, &new.spec, Purpose::Revert);
                !target.kept.is_empty() && rollback::has_same_content(&target.release, new)
            })
    }

    /// The rollout of the serving instances, if it has a watch, which may have ended. `None` while
    /// something else decides which release runs: another deployment, a held release or a traffic split.
    pub fn watched_deployment(&self, key: &AppKey) -> Option<&Arc<Deployment>> {
        let app = self.app(key)?;
        if app.deployment.is_some() || app.split.is_some() || app.stopped || app.target != app.serving {
            return None;
        }

        // A later deployment that was reverted or cancelled does not end the watch.
        let last = self.deployments_of(key).filter(|done| done.status == DeploymentStatus::Done).last()?;
        let rollout = self.last_rollout(&app.key)?;
        let has_instances = last.id == rollout.id || self.have_same_image(key, rollout.release, last.release);
        (Some(last.release) == app.serving && has_instances && !rollout.watch.is_zero()).then_some(rollout)
    }

    /// The release that has the deployment's instances now. A change of routes during its watch hands them on.
    pub fn running_release(&self, deployment: &Deployment) -> ReleaseNumber {
        let is_watched = self.watched_deployment(&deployment.app).is_some_and(|it| it.id == deployment.id);
        match self.app(&deployment.app).and_then(|app| app.serving) {
            Some(serving) if is_watched => serving,
            _ => deployment.release,
        }
    }

    /// The first later deployment that keeps the watch of `deployment` from running to its end. One that failed in
    /// time only suspended it.
    pub fn watch_interrupted_by(&self, deployment: &Deployment) -> Option<ReleaseNumber> {
        let end = deployment.finished_at?.saturating_add(deployment.watch);
        let interrupts = |later: &&Arc<Deployment>| {
            let has_failed_in_time =
                later.status != DeploymentStatus::Done && later.finished_at.is_some_and(|at| at < end);
            let keeps_release = later.release == deployment.release || self.is_route_deployment(later);
            later.id > deployment.id && later.started_at < end && !has_failed_in_time && !keeps_release
        };
        self.deployments_of(&deployment.app).find(interrupts).map(|later| later.release)
    }

    /// Restarts the watch of `release`, so that a slow crash loop or a trial that began in time still counts.
    pub(crate) fn extend_watch(&mut self, fx: &mut Effects<'_>, key: &AppKey, release: ReleaseNumber) {
        let at = fx.command.at;
        let watched = self.watched_deployment(key);
        let Some(old) = watched.filter(|old| self.running_release(old) == release && old.is_watched(at))
        else {
            return;
        };
        let Some((release, finished_at)) = self.release(&old.app, old.release).zip(old.finished_at) else {
            return;
        };

        // Two more crashes make a loop, so the watch needs no more than two further periods.
        let period = release.spec.deploy.watch.unwrap_or(DEFAULT_WATCH);
        let watch = (at.since(finished_at) + period).min(period * 3);
        let deployment = Deployment { watch, modified: fx.index, ..Deployment::clone(old) };
        self.deployments.insert((deployment.app.clone(), deployment.id), Arc::new(deployment));
    }

    /// The app as a revert of `deployment` would leave it. `None` if the previous release cannot run any
    /// more, for instance because its host or its share of the quota has gone to another app.
    pub fn reverted_app(&self, deployment: &Deployment) -> Option<App> {
        let mut app = self.living_app(&deployment.app).ok()?;
        let previous = self.revert_target(deployment)?.release;
        self.check_runnable(&previous).ok()?;
        app.tcp_ports = crate::internal::allot_ports(&app, &previous.spec).ok()?;
        (app.target, app.serving) = (deployment.previous, deployment.previous);
        self.fits_quota(&app).then_some(app)
    }

    /// The release that a revert of `deployment` would run.
    pub fn revert_target(&self, deployment: &Deployment) -> Option<Target> {
        let previous = self.release(&deployment.app, deployment.previous?)?;
        let running = self.running_release(deployment);
        if running != deployment.release {
            let failed = self.release(&deployment.app, deployment.release)?;
            let serving = self.release(&deployment.app, running)?;
            return Some(rollback::revert_after_route_change(self, previous, failed, serving));
        }
        Some(match self.feature_level >= LEVEL_8 {
            true => rollback::target(self, previous, Purpose::Revert),
            false => Target { release: previous.clone(), kept: Default::default() },
        })
    }

    pub(crate) fn revert_watched(&mut self, fx: &mut Effects<'_>, key: &AppKey, reason: &Message) {
        let watched = self.watched_deployment(key).map(|deployment| Deployment::clone(deployment));
        let Some((mut app, mut deployment)) = watched.and_then(|it| Some((self.reverted_app(&it)?, it)))
        else {
            fx.refused += 1;
            return;
        };

        let mut remarks = self.revert_config(fx, &deployment).unwrap_or_default();
        if self.feature_level >= LEVEL_8 {
            deployment.is_reverted_by_watch = true;
            self.end_earlier_watches(fx, &deployment);
            remarks.extend(self.store_revert_target(fx, &mut app, &mut deployment));
        }
        let notes = if remarks.is_empty() { String::new() } else { format!(" ({})", remarks.join("; ")) };
        deployment.status = DeploymentStatus::Reverted;
        deployment.message = if reason.has(Reason::RequestsFail) {
            let (summary, details) = reason.split_at(reason.find(": ").unwrap_or(reason.len()));
            reason.reworded(format!("{summary}{notes}{details}"))
        } else {
            format!("it crashed repeatedly after its rollout{notes}: {reason}").into()
        };
        deployment.warning = Message::default();
        deployment.modified = fx.index;

        let text = format!("deployment of v{} reverted: {}", deployment.release, deployment.message);
        fx.event(EventKind::DeploymentEnded, Some(key), key.to_string(), text)
            .stating(Fact::DeployEnded { has_failed: true });
        self.revert_route_deployments(&deployment);
        self.deployments.insert((key.clone(), deployment.id), Arc::new(deployment));
        self.put_app(fx, app);
    }

    /// The last steps in the revert of a failed rollout. Adds to its `message`.
    pub(super) fn finish_revert(&mut self, fx: &Effects<'_>, failed: &Deployment, message: &mut String) {
        let names = self.undeployed_secrets(failed).unwrap_or_default();
        if !names.is_empty() {
            let note = format!("; the change of the secret {} waits for the next deploy", names.join(", "));
            message.insert_str(message.find(LOG_SEPARATOR).unwrap_or(message.len()), &note);
        }

        // A release that has served throughout is not restored, and its own watch goes on.
        let was_replaced = !self
            .instances_of(&failed.app)
            .any(|it| Some(it.release) == failed.previous && it.desired == Desired::Run);
        if was_replaced {
            self.end_earlier_watches(fx, failed);
        }
    }

    /// The app's own secrets that stay as the failed release had them, and that the previous one lacks.
    fn undeployed_secrets(&self, failed: &Deployment) -> Option<Vec<String>> {
        let config = self.config(&ConfigKey::of_app(&failed.app))?;
        let new = &self.release(&failed.app, failed.release)?.spec.secrets;
        let old = &self.release(&failed.app, failed.previous?)?.spec.secrets;
        let waiting = config
            .secrets
            .iter()
            .filter(|(name, secret)| new.get(*name) == Some(*secret) && old.get(*name) != Some(*secret));
        Some(waiting.map(|(name, _)| name.clone()).collect())
    }

    /// Keeps the cause of one revert, such as an outage, from reverting the restored release too.
    fn end_earlier_watches(&mut self, fx: &Effects<'_>, reverted: &Deployment) {
        let earlier = self.deployments_of(&reverted.app).filter(|it| it.id < reverted.id);
        let watched: Vec<_> = earlier.filter(|it| it.is_watched(fx.command.at)).cloned().collect();
        for old in watched {
            let deployment =
                Deployment { watch: Duration::ZERO, modified: fx.index, ..Deployment::clone(&old) };
            self.deployments.insert((old.app.clone(), old.id), Arc::new(deployment));
        }
    }

    /// If the revert keeps anything of the failed release, stores the result and returns to that. Returns a remark.
    fn store_revert_target(
        &mut self,
        fx: &Effects<'_>,
        app: &mut App,
        deployment: &mut Deployment,
    ) -> Option<String> {
        let Target { release, kept } = self.revert_target(deployment).filter(|it| !it.kept.is_empty())?;
        let number = ReleaseNumber(app.next_release);
        let remark = format!("v{number} is v{} with the present {}", release.number, kept.kinds());

        let new = Release {
            number,
            created_at: fx.command.at,
            created_by: deployment.by.clone(),
            ..Release::clone(&release)
        };
        self.releases.insert((app.key.clone(), number), Arc::new(new));
        app.next_release += 1;
        app.target = Some(number);
        app.serving = Some(number);
        deployment.previous = Some(number);
        Some(remark)
    }

    /// Restores the app's variables if the image is the same. Those that came with a new image are kept,
    /// because its corrected version will need them. Returns remarks for the deployment's message.
    fn revert_config(&mut self, fx: &mut Effects<'_>, deployment: &Deployment) -> Option<Vec<String>> {
        let app = self.app(&deployment.app)?.clone();
        let failed = self.release(&app.key, deployment.release)?.clone();
        let previous = self.revert_target(deployment)?.release;
        let keeps_secrets = self.feature_level >= LEVEL_8;

        let mut remarks = Vec::new();
        if failed.image == previous.image && self.restore_config(fx, &app, &previous, keeps_secrets).is_some()
        {
            remarks.push("its config changes were undone".to_owned());
        }
        if failed.spec.release_command().is_some() {
            remarks.push("the effects of its release command remain".to_owned());
        }
        Some(remarks)
    }
}

/// Whether a return from `new` to `previous` needs no user's decision. It must not switch volumes, which
/// may have been written to or deleted since, nor restore access to the host that `new` gave up.
fn is_reversible(previous: &AppSpec, new: &AppSpec) -> bool {
    let volumes = |spec: &AppSpec| -> BTreeSet<(String, bool)> {
        let mounts = spec.processes.values().flat_map(|process| &process.mounts);
        mounts.filter_map(|mount| Some((mount.volume_name()?.to_owned(), mount.is_shared()))).collect()
    };
    volumes(previous) == volumes(new) && host_access(previous).is_subset(&host_access(new))
}

/// Each process or job with a host path that it mounts, and whether read-only. `None` is the host's users.
fn host_access(spec: &AppSpec) -> BTreeSet<(String, Option<(String, bool)>)> {
    let processes = spec.processes.iter().map(|(name, process)| (name.to_string(), process));
    let jobs = spec.jobs.iter().map(|job| (format!("job {}", job.name), &job.process));

    let mut access = BTreeSet::new();
    for (name, process) in processes.chain(jobs) {
        if process.user_namespace == UserNamespace::Host {
            access.insert((name.clone(), None));
        }
        for mount in &process.mounts {
            if let Source::Host { path } = &mount.source {
                access.insert((name.clone(), Some((path.to_string(), mount.read_only))));
            }
        }
    }

    access
}
