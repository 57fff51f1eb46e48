//! Decides about a watched release whose requests fail, or that crashes. Pure.
//!
//! Errors revert it only if a page of its baseline fails, a fresh instance of the previous release serves that page,
//! and the page then still fails.

use crate::usage::RequestTotals;
use nodectl_model::ClusterState;
use nodectl_model::app::front_page::{FrontPage, PageReply, advice};
use nodectl_model::app::volume::Source;
use nodectl_model::app::{AppSpec, Deployment, DeploymentStatus, Release, Strategy};
use nodectl_model::command::ChangeKind;
use nodectl_model::ids::ProcessName;
use nodectl_model::instance::Phase;
use nodectl_model::reason::{Message, Reason};
use nodectl_model::time::Timestamp;
use nodectl_scheduler::quote_log;
use std::sync::Arc;

/// A process that no longer serves pages of its baseline.
pub(super) struct Failure {
    pub process: ProcessName,
    /// Not empty.
    pub pages: Vec<FrontPage>,
    /// For the first page.
    pub reply: PageReply,
}

impl Failure {
    pub fn describe(&self, totals: RequestTotals) -> String {
        format!("{}, and {}", counts(totals), self.pages[0].describe(self.reply.outcome))
    }
}

/// The warning for errors without a [`Failure`]. They may all come from a visitor who repeats one failing URL.
pub(super) fn unconfirmed(deployment: &Deployment, totals: RequestTotals) -> Option<ChangeKind> {
    let app = &deployment.app;
    deployment.warning.is_empty().then(|| ChangeKind::Warn {
        app: app.clone(),
        deployment: deployment.id,
        warning: format!(
            "{}, but it is not reverted because no check confirms the fault; see `nodectl why {app}`",
            counts(totals)
        )
        .into(),
        waived: None,
    })
}

/// The release as a revert would run it, or the reason that it must not run beside the new one.
pub(super) fn release_to_try(state: &ClusterState, deployment: &Deployment) -> Result<Arc<Release>, String> {
    let previous = state.revert_target(deployment).filter(|_| state.reverted_app(deployment).is_some());
    let releases = state.release(&deployment.app, deployment.release).zip(previous.map(|it| it.release));
    let (new, previous) = releases.ok_or("the previous release can no longer run")?;

    if new.spec.release_command().is_some() || has_files(&new.spec) {
        return Err("it may have migrated data".into());
    }
    if runs_alone(&new.spec) || runs_alone(&previous.spec) {
        return Err(format!("v{} must not run beside it for a comparison", previous.number));
    }
    Ok(previous)
}

/// The verdict once the previous release has served the pages of `tried`. `latest` is the failure after that.
pub(super) fn decide_after_trial(
    deployment: &Deployment,
    totals: RequestTotals,
    tried: &Failure,
    latest: &Failure,
    now: Timestamp,
) -> Option<ChangeKind> {
    if latest.process != tried.process || !latest.pages.iter().all(|page| tried.pages.contains(page)) {
        return None;
    }
    let previous = deployment.previous?;
    if !deployment.is_watched(now) {
        let cause = format!("its watch ended before v{previous} had started");
        return super::keep(deployment, &latest.describe(totals), &cause, None);
    }

    let message = format!(
        "its requests failed after its rollout: {}, but v{previous} serves that page; {}{}",
        latest.describe(totals),
        advice(&latest.process),
        quote_log(&latest.reply.log_tail)
    );
    let status = DeploymentStatus::Reverted;
    Some(ChangeKind::EndDeployment {
        app: deployment.app.clone(),
        deployment: deployment.id,
        status,
        message: Message::new(Reason::RequestsFail, message),
    })
}

/// Whether an instance crashes soon after each start. The watch would not outlast another round of a slow loop.
pub(super) fn crashes_quickly(state: &ClusterState, deployment: &Deployment) -> bool {
    let release = state.running_release(deployment);
    state.instances_of(&deployment.app).any(|it| it.release == release && it.observed.failures > 1)
}

/// Whether an attempt that had not started in `before` has ended.
pub(super) fn has_crashed_since(
    before: &ClusterState,
    state: &ClusterState,
    deployment: &Deployment,
) -> bool {
    let release = state.running_release(deployment);
    state.instances_of(&deployment.app).any(|it| {
        let earlier_attempt = before.instance(it.id).map_or(0, |earlier| earlier.observed.attempt);
        it.release == release && it.observed.phase == Phase::Backoff && it.observed.attempt > earlier_attempt
    })
}

fn counts(totals: RequestTotals) -> String {
    format!("{} of {} requests failed", totals.errors, totals.requests)
}

/// Whether it keeps data in a volume, or in a directory of the host.
fn has_files(spec: &AppSpec) -> bool {
    let mut mounts = spec.processes.values().flat_map(|process| &process.mounts);
    mounts.any(|mount| {
        mount.volume_name().is_some() || (matches!(mount.source, Source::Host { .. }) && !mount.read_only)
    })
}

fn runs_alone(spec: &AppSpec) -> bool {
    spec.deploy.strategy == Strategy::Recreate || spec.processes.values().any(|it| it.placement.exclusive)
}
