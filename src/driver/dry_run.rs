//! The dry runs of the driver's requests; see `DryRuns/Show`. A server plans a commit or a project with them.

use crate::{DEPLOY_WITHIN, Driver, Error, Event, Frontend, call};
use nodectl_model::finding::{Finding, Level};
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::v1::{self, DeployReply, DeployRequest, DryRunRequest, ProjectRolloutRequest};
use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};

/// The metadata with the calls that precede the request; see `dry_runs::earlier` in the API.
const EARLIER_KEY: &str = "nodectl-earlier-bin";

/// The parts of a deploy that precede its request.
#[derive(Clone, Debug, Default)]
pub struct DryRun {
    /// The first effect, which names the source.
    pub heading: Option<String>,
    earlier: Vec<DryRunRequest>,
}

impl DryRun {
    /// With `after_rollouts`, the deploy will wait for the rollouts in progress.
    pub fn new(after_rollouts: bool) -> Self {
        let mut dry_run = Self::default();
        if after_rollouts {
            dry_run.assume(rpc::waits::FOR_DEPLOYMENT, &Default::default());
        }
        dry_run
    }

    /// Adds a call that the deploy makes before its request.
    pub fn assume<Q: Message, R>(&mut self, method: Method<Q, R>, message: &Q) {
        self.earlier.push(request_of(method, message));
    }

    pub(crate) fn has_earlier_calls(&self) -> bool {
        !self.earlier.is_empty()
    }

    fn metadata(&self) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        for earlier in &self.earlier {
            metadata.append_bin(EARLIER_KEY, MetadataValue::from_bytes(&earlier.encode_to_vec()));
        }
        metadata
    }
}

impl<F: Frontend> Driver<F> {
    /// The fingerprint of the request's present plan.
    pub(crate) async fn fingerprint(&self, request: &DeployRequest) -> Result<String, F::Error> {
        let request = request_of(rpc::apps::DEPLOY, request);
        Ok(self.call(rpc::dry_runs::SHOW, &request, MetadataMap::new(), DEPLOY_WITHIN).await?.fingerprint)
    }

    /// Reports the dry run of one app, with the warnings among `notes` and those of its reply.
    pub(crate) async fn try_app(
        &self,
        dry_run: &DryRun,
        request: &DeployRequest,
        mut notes: Vec<String>,
    ) -> Result<(), F::Error> {
        let request = request_of(rpc::apps::DEPLOY, request);
        let result = self.call(rpc::dry_runs::SHOW, &request, dry_run.metadata(), DEPLOY_WITHIN).await?;

        let reply: DeployReply =
            call::decode(result.reply.clone()).map_err(|status| self.fail(Error::Call(status)))?;
        notes.extend(reply.notes);
        self.frontend.show(event_of(dry_run, result, notes))
    }

    pub(crate) async fn try_project(
        &self,
        dry_run: &DryRun,
        request: &ProjectRolloutRequest,
    ) -> Result<(), F::Error> {
        let request = request_of(rpc::project_rollouts::START, request);
        let result = self.call(rpc::dry_runs::SHOW, &request, dry_run.metadata(), DEPLOY_WITHIN).await?;
        self.frontend.show(event_of(dry_run, result, Vec::new()))
    }
}

fn request_of<Q: Message, R>(method: Method<Q, R>, message: &Q) -> DryRunRequest {
    DryRunRequest {
        method: method.name.to_owned(),
        request: message.encode_to_vec().into(),
        assumes_consent: false,
    }
}

/// It drops the reply, which is that of another method than the server's caller has named.
fn event_of(dry_run: &DryRun, result: v1::DryRun, notes: Vec<String>) -> Event<'static> {
    let is_warning = |line: &String| Finding::of_note("", line).level == Level::Warning;
    let (mut warnings, others): (Vec<String>, Vec<String>) = result.effects.into_iter().partition(is_warning);
    warnings.extend(notes.into_iter().filter(is_warning));

    let effects = dry_run.heading.iter().cloned().chain(others).collect();
    Event::DryRun { dry_run: v1::DryRun { effects, reply: Default::default(), ..result }, warnings }
}
