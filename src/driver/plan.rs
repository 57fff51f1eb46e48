//! Has the server plan one app or a set, and decides from a plan what its app needs.

use crate::{DEPLOY_WITHIN, Driver, Error, Event, Frontend};
use nodectl_model::finding::{Finding, Level};
use nodectl_proto::rpc;
use nodectl_proto::v1::{App, AssumedChange, DeployRequest, PlanReply};
use std::time::Duration;
use tonic::metadata::MetadataMap;

/// A plan that takes longer is pulling an image.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The action that brings an app to its manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Keep,
    Deploy,
    /// The app has changes, but deploying them would start it.
    Stopped,
    /// The planned release is already being rolled out, for example by an interrupted `apply`.
    Follow {
        deployment: u64,
    },
}

impl<F: Frontend> Driver<F> {
    /// As [`Self::plan`], for an app that is deployed by itself. It also fails if the app's registry did not answer.
    pub async fn plan_app(&self, request: DeployRequest) -> Result<PlanReply, F::Error> {
        let plan = self.plan(request).await?;
        if !plan.tag_refusal.is_empty() {
            return Err(self.fail(Error::UncheckedTag(plan.tag_refusal)));
        }
        Ok(plan)
    }

    /// Plans the `requests` together, after the `assumed` changes. Returns the plans in the order in which to deploy.
    pub async fn plan_all(
        &self,
        mut requests: Vec<DeployRequest>,
        assumed: &[AssumedChange],
    ) -> Result<Vec<PlanReply>, F::Error> {
        if requests.is_empty() {
            return Ok(Vec::new());
        }

        // Without it, the server refuses to plan beside a running rollout, even one of the same release.
        for request in &mut requests {
            request.force = true;
        }
        Ok(self.plan(batch_of(requests, assumed)).await?.batch)
    }

    /// Fails with every refusal. It takes minutes if the server pulls a large image whose tag has moved.
    pub async fn plan(&self, request: DeployRequest) -> Result<PlanReply, F::Error> {
        let request = DeployRequest { reports_refusals: true, ..request };
        let mut call = Box::pin(self.call(rpc::apps::PLAN, &request, MetadataMap::new(), DEPLOY_WITHIN));
        let reply = match tokio::time::timeout(SILENCE_MAX, &mut call).await {
            Ok(reply) => reply?,
            Err(_) => {
                self.frontend.show(Event::SlowPlan)?;
                call.await?
            }
        };

        self.check_refusals(&reply)?;
        Ok(reply)
    }

    /// Fails if another release is being deployed, and the `request` does not supersede it.
    pub fn choose_action(
        &self,
        plan: &PlanReply,
        app: &App,
        request: &DeployRequest,
    ) -> Result<Action, F::Error> {
        action_for(plan, app, request).ok_or_else(|| self.fail(Error::OtherRollout { app: plan.app.clone() }))
    }

    pub(crate) fn check_refusals(&self, reply: &PlanReply) -> Result<(), F::Error> {
        let Some(rejection) = reply.rejection() else { return Ok(()) };
        let findings: Vec<Finding> = reply.plans().iter().flat_map(PlanReply::all_findings).collect();

        let mut warnings = findings.clone();
        warnings.retain(|finding| matches!(finding.level, Level::Warning | Level::NeedsConsent));
        self.frontend.show(Event::Findings(&warnings))?;

        let open = reply.plans().iter().flat_map(|plan| self.answers.open_findings(plan)).collect();
        Err(self.fail(Error::Refused { rejection, findings, open }))
    }
}

/// Makes `request` deploy what `plan` has shown. It accepts the plan's findings, so the plan must be confirmed before
/// the request is sent. The server refuses a finding that only a later plan has.
pub fn adopt_plan(request: &mut DeployRequest, plan: &PlanReply) {
    request.takes_routes_from.clone_from(&plan.takes_routes_from);
    request.use_planned_image(plan);
    request.accept_plan(plan);
}

pub(crate) fn batch_of(batch: Vec<DeployRequest>, assumed: &[AssumedChange]) -> DeployRequest {
    let first = batch.first().cloned().unwrap_or_default();
    DeployRequest { batch, assumed: assumed.to_vec(), ..first }
}

/// `None` if another rollout is in the way.
fn action_for(plan: &PlanReply, app: &App, request: &DeployRequest) -> Option<Action> {
    let resets_scale = request.reset_scale && !app.scale.is_empty();
    let is_target = plan.reused && app.target == Some(plan.release) && !resets_scale;
    match app.deployment {
        Some(deployment) if is_target => Some(Action::Follow { deployment }),
        Some(_) if !request.force => None,
        None if is_target && app.serving == app.target => Some(Action::Keep),
        None if app.stopped => Some(Action::Stopped),
        _ => Some(Action::Deploy),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deploy_is_skipped_only_if_the_planned_release_is_serving() {
        let plan = PlanReply { release: 2, reused: true, ..PlanReply::default() };
        for (serving, target, deployment, force, expected) in [
            (2, 2, None, false, Some(Action::Keep)),
            (1, 1, None, false, Some(Action::Deploy)),
            // Failed rollouts without `auto_revert`.
            (1, 2, None, false, Some(Action::Deploy)),
            (2, 3, None, false, Some(Action::Deploy)),
            (1, 2, Some(7), false, Some(Action::Follow { deployment: 7 })),
            (2, 3, Some(7), false, None),
            (2, 3, Some(7), true, Some(Action::Deploy)),
        ] {
            let app = App { serving: Some(serving), target: Some(target), deployment, ..App::default() };
            let message = DeployRequest { force, ..DeployRequest::default() };
            assert_eq!(action_for(&plan, &app, &message), expected, "{app:?}");
        }
    }

    #[test]
    fn stopped_app_is_never_deployed_and_a_scale_is_reset_only_on_request() {
        for (reused, stopped, is_scaled, reset_scale, expected) in [
            (true, true, false, false, Action::Keep),
            (false, true, false, false, Action::Stopped),
            (true, true, true, true, Action::Stopped),
            (true, false, true, false, Action::Keep),
            (true, false, false, true, Action::Keep),
            (true, false, true, true, Action::Deploy),
        ] {
            let plan = PlanReply { release: 2, reused, ..PlanReply::default() };
            let scale = is_scaled.then(|| ("web".to_owned(), 2)).into_iter().collect();
            let app = App { serving: Some(2), target: Some(2), stopped, scale, ..App::default() };
            let message = DeployRequest { reset_scale, ..DeployRequest::default() };
            assert_eq!(action_for(&plan, &app, &message), Some(expected), "{app:?}");
        }
    }
}
