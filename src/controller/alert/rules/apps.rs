//! Rules for apps. Each fires once for a process, however many of its instances are affected.

use super::cluster::{OUTAGE_WINDOW, Outages};
use super::{Inputs, Observation};
use crate::alert::records::Alert;
use crate::usage::recent::{REQUESTS_MIN, WINDOW};
use nodectl_model::app::alert::{
    AUTHENTICATOR_MISSING, AUTOSCALE_FAILING, AlertSpec, CRASH_LOOP, DEPLOY_FAILED, ERROR_RATIO, OOM,
    TOO_FEW_REPLICAS, percent,
};
use nodectl_model::app::autoscale::{AutoscaledProcess, CommandReading};
use nodectl_model::app::sidecar::SidecarStatus;
use nodectl_model::app::{App, DeploymentStatus, Release, Strategy};
use nodectl_model::ids::ProcessName;
use nodectl_model::instance::{Desired, Exit, Instance, Phase};
use nodectl_model::reason::Reason;
use std::time::Duration;

const CRASHES_MIN: u32 = 3;
/// A crash loop ends after this much uptime.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// An OOM alert ends after this much uptime.
const OOM_KEPT: Duration = Duration::from_secs(600);
/// The previous release serves after a revert, so that alert need not wait for another deploy.
const REVERT_KEPT: Duration = Duration::from_secs(24 * 3600);
/// The cause may have been a short outage. Errors that last have their own alert.
const KEPT_RELEASE_PERIOD: Duration = Duration::from_secs(3600);
/// A project may deploy an authenticator just after the app that it protects.
const AUTHENTICATOR_DELAY: Duration = Duration::from_secs(15);
const OUTPUT_LINES: usize = 10;
const OUTPUT_LINE_CHARS: usize = 180;

pub(super) fn evaluate(inputs: &Inputs<'_>, outages: &Outages, found: &mut Vec<Observation>) {
    let state = inputs.state;
    let defaults = AlertSpec::default();
    for app in state.apps.values().filter(|app| !app.stopped && !app.removing) {
        let deploy_alert = failed_deployment(inputs, app).or_else(|| kept_release(inputs, app));
        found.extend(deploy_alert.map(Observation::from));
        let releases: Vec<&Release> = state.current_releases(app).map(|release| &**release).collect();
        let Some(target) = releases.first() else { continue };

        let instances = state.instances_of(&app.key).map(|instance| &**instance);
        let rules = AppRules {
            inputs,
            outages,
            app,
            spec: target.spec.alerts.as_ref().unwrap_or(&defaults),
            releases: &releases,
            instances: instances.filter(|instance| instance.desired == Desired::Run).collect(),
        };

        let mut cause = None;
        for process in target.spec.processes.keys() {
            let shortage = rules.too_few_replicas(process);
            cause = cause.or_else(|| shortage.as_ref()?.alert.covered_by.clone());
            found.extend(shortage);
            found.extend(rules.crashes(process).into_iter().flatten().map(Observation::from));
        }
        found.extend(rules.error_ratio(cause));
        found.extend(rules.missing_authenticator());
        found.extend(state.autoscaled_processes(app).filter_map(|process| rules.failing_command(&process)));
    }
}

struct AppRules<'a> {
    inputs: &'a Inputs<'a>,
    outages: &'a Outages,
    app: &'a App,
    spec: &'a AlertSpec,
    /// The target, then the release that serves; often the same.
    releases: &'a [&'a Release],
    /// Those that should run.
    instances: Vec<&'a Instance>,
}

impl AppRules<'_> {
    fn too_few_replicas(&self, process: &ProcessName) -> Option<Observation> {
        let state = self.inputs.state;
        let instances = || self.instances.iter().copied().filter(|instance| instance.process == *process);
        let completed = instances().filter(|instance| instance.observed.has_completed()).count();
        let wanted = self.required(process)?.saturating_sub(completed as u32);
        let is_hung = |instance: &Instance| instance.observed.message.has(Reason::AwaitsExec);
        let ready = instances().filter(|it| state.counts_as_ready(it) && !is_hung(it)).count();
        if ready >= wanted as usize {
            return None;
        }

        let subject = format!("{}/{process}", self.app.key);
        let summary = format!("{subject} has {ready} of {wanted} instances ready");
        let mut alert =
            Alert::new(TOO_FEW_REPLICAS, Some(&self.app.key), &subject, &summary).critical(ready == 0);
        let is_failing = |instance: &&Instance| {
            let is_unready = instance.observed.phase == Phase::Running && !instance.observed.ready;
            (is_unready || is_hung(instance) || instance.observed.phase == Phase::Backoff)
                && !instance.observed.has_completed()
                && self.outages.of_node(instance.node).is_none()
        };
        let failing = instances().find(is_failing);

        // Instances that fail on live nodes are the app's own problem.
        if failing.is_none() {
            let lost = || instances().find_map(|instance| self.outages.of_node(instance.node));
            let recent = || self.outages.recent(self.inputs.now, OUTAGE_WINDOW + self.spec.delay());
            alert.covered_by = self.outages.covering(self.inputs, &alert.id).or_else(lost).or_else(recent);
        }

        let details = failing.map(describe).unwrap_or_default();
        Some(Observation { alert: alert.with_details(&details), delay: self.spec.delay() })
    }

    /// The number of instances that must be ready; `None` while a deployment is responsible for them.
    /// An autoscaled process that sleeps wants none.
    fn required(&self, process: &ProcessName) -> Option<u32> {
        self.app.serving?;
        let wanted = |release: &&Release| {
            let spec = release.spec.processes.get(process).filter(|spec| !spec.once);
            spec.map_or(0, |spec| nodectl_scheduler::wanted(self.inputs.state, self.app, process, spec))
        };
        let wanted = self.releases.iter().map(wanted).min()?;
        let policy = &self.releases.first()?.spec.deploy;
        match (self.app.deployment, policy.strategy) {
            (None, _) => Some(wanted),
            (Some(_), Strategy::Recreate) => None,
            (Some(_), _) => Some(wanted.saturating_sub(policy.max_unavailable.of_rounded_down(wanted))),
        }
    }

    /// The crash-loop and OOM alerts. A release that is being deployed fails its deployment instead.
    fn crashes(&self, process: &ProcessName) -> [Option<Alert>; 2] {
        let App { key, deployment, serving, .. } = self.app;
        let watched = || {
            self.instances.iter().copied().filter(|instance| {
                instance.process == *process
                    && instance.observed.phase != Phase::Stopped
                    && (deployment.is_none() || *serving == Some(instance.release))
                    && self.outages.of_node(instance.node).is_none()
            })
        };

        let restarted = || watched().filter(|instance| instance.observed.last_exit.is_some());
        let uptime = |instance: &Instance| {
            instance.observed.started_at.map(|at| self.inputs.now.since(at)).unwrap_or_default()
        };

        let alert = |rule: &str, problem: &str, instance: &Instance| {
            let subject = format!("{key}/{process}");
            Alert::new(rule, Some(key), &subject, &format!("{subject} {problem}"))
                .with_details(&describe(instance))
        };
        let looping = restarted().find(|instance| {
            instance.observed.failures >= CRASHES_MIN
                && !(instance.observed.ready && uptime(instance) >= STABLE_AFTER)
        });

        let killed = restarted().find(|instance| {
            let is_oom = match &instance.observed.last_exit {
                Some(Exit::Unhealthy(reason)) => reason.has(Reason::MemoryPressure),
                exit => matches!(exit, Some(Exit::OutOfMemory { .. })),
            };
            is_oom && uptime(instance) < OOM_KEPT
        });
        let lost_process = || {
            let had_kill = |instance: &&Instance| {
                (self.inputs.time_since_oom_kill)(instance).is_some_and(|it| it < OOM_KEPT)
            };
            let details = format!(
                "the kernel killed a process of {}, which still runs",
                watched().find(had_kill)?.name()
            );
            let subject = format!("{key}/{process}");
            Some(
                Alert::new(OOM, Some(key), &subject, &format!("{subject} ran out of memory"))
                    .with_details(&details),
            )
        };
        let looping = looping.map(|instance| alert(CRASH_LOOP, "keeps crashing", instance).critical(true));
        let killed = killed.map(|instance| alert(OOM, "ran out of memory", instance));
        [
            looping.or_else(|| watched().find_map(|instance| self.looping_sidecar(instance))),
            killed
                .or_else(lost_process)
                .or_else(|| watched().find_map(|instance| self.killed_sidecar(instance))),
        ]
    }

    /// Not critical, because its instance keeps serving.
    fn looping_sidecar(&self, instance: &Instance) -> Option<Alert> {
        let is_stable = |it: &SidecarStatus| it.ready && self.uptime_of(it) >= STABLE_AFTER;
        let sidecar =
            instance.observed.sidecars.iter().find(|it| it.failures >= CRASHES_MIN && !is_stable(it))?;
        sidecar_alert(CRASH_LOOP, "keeps crashing", instance, sidecar)
    }

    fn killed_sidecar(&self, instance: &Instance) -> Option<Alert> {
        let was_killed = |it: &&SidecarStatus| {
            matches!(it.last_exit, Some(Exit::OutOfMemory { .. })) && self.uptime_of(it) < OOM_KEPT
        };
        let sidecar = instance.observed.sidecars.iter().find(was_killed)?;
        sidecar_alert(OOM, "ran out of memory", instance, sidecar)
    }

    fn uptime_of(&self, sidecar: &SidecarStatus) -> Duration {
        sidecar.started_at.map(|at| self.inputs.now.since(at)).unwrap_or_default()
    }

    fn failing_command(&self, process: &AutoscaledProcess<'_>) -> Option<Observation> {
        let is_followed = process.policy.command.is_some() && process.is_enabled();
        if !is_followed || self.spec.disabled.contains(TOO_FEW_REPLICAS) {
            return None;
        }

        let subject = format!("{}/{}", self.app.key, process.name);
        let cause = match (self.inputs.command_reading)(process) {
            Some(CommandReading::Failed(cause)) => cause,
            Some(CommandReading::Number(_)) => return None,
            // Only a number ends the alert: a new instance has no result until its first run ends.
            None => {
                let id = Alert::id_of(AUTOSCALE_FAILING, Some(&self.app.key), &subject);
                return self.inputs.records.firing(&id).cloned().map(Observation::from);
            }
        };
        let summary = format!("the autoscaling command of {subject} fails");
        let alert = Alert::new(AUTOSCALE_FAILING, Some(&self.app.key), &subject, &summary);
        Some(Observation { alert: alert.with_details(&cause), delay: self.spec.delay() })
    }

    fn missing_authenticator(&self) -> Option<Observation> {
        let state = self.inputs.state;
        let key = &self.app.key;
        let serving =
            state.release(key, self.app.serving?).filter(|_| !self.spec.disabled.contains(ERROR_RATIO))?;
        let problem = state.authenticator_problems(key, &serving.spec, &[]).pop_first()?;

        let alert =
            Alert::new(AUTHENTICATOR_MISSING, Some(key), key.app.as_str(), &format!("{key}: {problem}"));
        Some(Observation { alert: alert.critical(true), delay: AUTHENTICATOR_DELAY })
    }

    /// Ends at half the threshold, so that a ratio near it does not flap. `cause` is the outage that
    /// covers a shortage of the app.
    fn error_ratio(&self, cause: Option<String>) -> Option<Observation> {
        let key = &self.app.key;
        let threshold = self.spec.error_threshold();
        let recent = (self.inputs.requests)(key);
        let lacks_samples = self.inputs.led_for < WINDOW && recent.totals.requests < REQUESTS_MIN;
        if recent.totals.errors == 0 && !lacks_samples {
            return None;
        }

        let holds = match self.inputs.records.firing(&Alert::id_of(ERROR_RATIO, Some(key), key.app.as_str()))
        {
            Some(_) => lacks_samples || recent.totals.reaches(threshold.div_ceil(2)),
            None => recent.reaches(threshold),
        };

        // The ratio stays high for a while after the errors end, so only the time up to the last error counts
        // towards the delay. A stray error among many successes does not count at all.
        let delay = match recent.latest.reaches(threshold) {
            true => self.spec.delay().saturating_add(recent.last_error_age),
            false => Duration::MAX,
        };

        holds.then(|| {
            let summary = format!("{key} has an error ratio of {} or more", percent(threshold));
            let alert = Alert::new(ERROR_RATIO, Some(key), key.app.as_str(), &summary)
                .with_details(&recent.describe());
            let covered_by = cause.or_else(|| self.outages.recent(self.inputs.now, WINDOW));
            Observation { alert: Alert { covered_by, ..alert.critical(true) }, delay }
        })
    }
}

fn sidecar_alert(rule: &str, problem: &str, instance: &Instance, sidecar: &SidecarStatus) -> Option<Alert> {
    let subject = format!("{}/{}", instance.app, instance.process);
    let summary = format!("the sidecar {} of {subject} {problem}", sidecar.name);
    let details = format!("in {}: {}", instance.name(), sidecar.last_exit.as_ref()?);
    Some(Alert::new(rule, Some(&instance.app), &subject, &summary).with_details(&details))
}

/// The instance's state and its last output.
fn describe(instance: &Instance) -> String {
    let observed = &instance.observed;
    let exit = observed.last_exit.as_ref().map(|exit| format!("last exit: {exit}")).unwrap_or_default();
    let facts: Vec<&str> =
        [observed.message.text.as_str(), &exit].into_iter().filter(|fact| !fact.is_empty()).collect();
    let tail = observed.log_tail.iter().skip(observed.log_tail.len().saturating_sub(OUTPUT_LINES));
    let lines: Vec<String> = tail.map(|line| line.chars().take(OUTPUT_LINE_CHARS).collect()).collect();
    format!("{}: {}\n{}", instance.name(), facts.join("; "), lines.join("\n"))
}

/// Fires until a later deployment succeeds.
fn failed_deployment(inputs: &Inputs<'_>, app: &App) -> Option<Alert> {
    let deployments = inputs.state.deployments_of(&app.key);
    let last = deployments
        .filter(|deployment| deployment.status.is_over() && deployment.status != DeploymentStatus::Cancelled)
        .last()?;

    let is_recent = last.finished_at.is_some_and(|at| inputs.now.since(at) < REVERT_KEPT);
    let outcome = match last.status {
        DeploymentStatus::Failed => "",
        DeploymentStatus::Reverted if is_recent => " and was reverted",
        _ => return None,
    };
    let summary = format!("the deployment of {} release {} failed{outcome}", app.key, last.release);
    let alert = Alert::new(DEPLOY_FAILED, Some(&app.key), app.key.app.as_str(), &summary);
    Some(Alert { incident: last.id.0, ..alert.with_details(&last.message) })
}

/// Fires for a serving release that failed, but that a revert might not have fixed.
fn kept_release(inputs: &Inputs<'_>, app: &App) -> Option<Alert> {
    let last = inputs.state.last_rollout(&app.key)?;
    let is_recent = inputs.now.since(last.finished_at?) < last.watch.saturating_add(KEPT_RELEASE_PERIOD);
    if !is_recent || !last.warning.has(Reason::Kept) {
        return None;
    }

    let summary =
        format!("{} release {} failed after its deploy, but was not reverted", app.key, last.release);
    let alert = Alert::new(DEPLOY_FAILED, Some(&app.key), app.key.app.as_str(), &summary);
    Some(Alert { incident: last.id.0, ..alert.with_details(&last.warning) })
}
