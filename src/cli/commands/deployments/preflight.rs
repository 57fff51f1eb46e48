//! Plans a command's deploys before its first build, so that no build runs for a deploy that would be refused anyway.

use super::consent::Answers;
use super::deploy::DEPLOY_WITHIN;
use super::deploy_plan;
use crate::client::{Client, request_within};
use crate::confirm::is_interactive;
use crate::failure::{Failure, from_status};
use crate::output::{Out, Tone, plain, say};
use nodectl_model::finding::{Finding, code};
use nodectl_proto::UNBUILT_IMAGE;
use nodectl_proto::v1::DeployRequest;
use std::sync::{Arc, Mutex, PoisonError};
use tonic::Code;

#[derive(Debug)]
pub struct Preflight {
    /// Taken by the first build.
    request: Mutex<Option<DeployRequest>>,
    answers: Answers,
    /// A person is asked once, after the build, when all findings are known.
    can_ask: bool,
    is_json: bool,
}

impl Preflight {
    /// `request` is one deploy, or has a batch. Its images are not looked at.
    pub fn new(mut request: DeployRequest, answers: Answers, out: &Out) -> Arc<Self> {
        for deploy in &mut request.batch {
            without_image(deploy);
        }
        without_image(&mut request);
        request.reports_refusals = true;

        let request = Mutex::new(Some(request));
        Arc::new(Self { request, answers, can_ask: is_interactive(out), is_json: out.is_json() })
    }

    /// Fails with the refusals and the missing consents that no build can change. Only the first call asks the server.
    pub async fn check(&self, client: &Client) -> anyhow::Result<()> {
        let request = self.request.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(request) = request else { return Ok(()) };

        let mut reply = match client.apps().await?.plan(request_within(request, DEPLOY_WITHIN)).await {
            Ok(reply) => reply.into_inner(),
            Err(status) if status.code() == Code::PermissionDenied => return Err(from_status(status)),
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

        deploy_plan::check_refusals(&reply, &self.answers, self.is_json)?;

        let mut open: Vec<Finding> =
            reply.plans().iter().flat_map(|plan| self.answers.open_findings(plan)).collect();
        // The server starts no build that would mix two environments, so that consent cannot wait for the question.
        open.retain(|finding| !self.can_ask || finding.code == code::REPLACED_ENVIRONMENT);
        if !self.is_json {
            open.iter().for_each(|finding| say(Tone::Warn, &plain(&finding.to_note())));
        }
        Ok(self.answers.check(open)?)
    }
}

/// Whether `error` is about the findings of all apps, and not about the one whose build was next.
pub fn is_refusal(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| !failure.findings.is_empty())
}

/// A rollout in progress may end during the build.
fn without_image(request: &mut DeployRequest) {
    request.image_override = Some(UNBUILT_IMAGE.to_owned());
    request.force = true;
}
