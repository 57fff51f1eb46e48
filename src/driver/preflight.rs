//! Plans a command's deploys before its first build, so that no build runs for a deploy that would be refused anyway.

use crate::plan::batch_of;
use crate::{DEPLOY_WITHIN, Driver, Error, Event, Frontend, call};
use nodectl_model::finding::{Finding, code};
use nodectl_proto::v1::{AssumedChange, DeployRequest, PlanReply};
use nodectl_proto::{UNBUILT_IMAGE, rpc};
use prost::Message;
use std::sync::{Arc, Mutex, PoisonError};
use tonic::Code;
use tonic::metadata::MetadataMap;

/// Every build of a command gets it, because only a build knows whether it has to run.
#[derive(Debug)]
pub struct Preflight<F> {
    driver: Driver<F>,
    /// Taken by the first build.
    request: Mutex<Option<DeployRequest>>,
}

impl<F: Frontend> Driver<F> {
    /// The preflight of one app. The request's image is not looked at.
    pub fn preflight(self, mut request: DeployRequest) -> Arc<Preflight<F>> {
        without_image(&mut request);
        request.reports_refusals = true;
        Arc::new(Preflight { driver: self, request: Mutex::new(Some(request)) })
    }

    /// The preflight of the apps of [`Self::plan_all`].
    pub fn preflight_all(
        self,
        mut requests: Vec<DeployRequest>,
        assumed: &[AssumedChange],
    ) -> Arc<Preflight<F>> {
        requests.iter_mut().for_each(without_image);
        self.preflight(batch_of(requests, assumed))
    }
}

impl<F: Frontend> Preflight<F> {
    /// Fails with the refusals and the missing consents that no build can change. Only the first call asks the server.
    pub async fn check(&self) -> Result<(), F::Error> {
        let driver = &self.driver;
        let request = self.request.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(request) = request else { return Ok(()) };

        let api = driver.frontend.connect().await?;
        let message = request.encode_to_vec();
        let reply = call::unary(api, rpc::apps::PLAN.name, message, MetadataMap::new(), DEPLOY_WITHIN).await;
        let mut reply: PlanReply = match reply.and_then(call::decode) {
            Ok(reply) => reply,
            Err(status) if status.code() == Code::PermissionDenied => {
                return Err(driver.fail(Error::Call(status)));
            }
            // Any other error may be one of the stand-in for the image. The plan after the build repeats a real one.
            Err(_) => return Ok(()),
        };
        // Without findings, a server cannot say which of its answers are certain.
        if reply.plans().iter().any(|plan| !plan.reports_findings) {
            return Ok(());
        }
        for plan in &mut reply.batch {
            plan.findings.retain(|finding| !finding.is_provisional);
        }
        reply.findings.retain(|finding| !finding.is_provisional);

        driver.check_refusals(&reply)?;

        let mut open: Vec<Finding> =
            reply.plans().iter().flat_map(|plan| driver.answers.open_findings(plan)).collect();
        // A person is asked once, after the build. But the server starts no build that would mix two environments.
        if driver.frontend.can_ask() {
            open.retain(|finding| finding.code == code::REPLACED_ENVIRONMENT);
        }
        if open.is_empty() {
            return Ok(());
        }
        driver.frontend.show(Event::Findings(&open))?;
        Err(driver.fail(Error::NeedsConsent(open)))
    }
}

/// A rollout in progress may end during the build.
fn without_image(request: &mut DeployRequest) {
    request.image_override = Some(UNBUILT_IMAGE.to_owned());
    request.force = true;
}
