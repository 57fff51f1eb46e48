//! Sends the requests that change apps: the deploy of one, or the rollout of a project.

use crate::{DEPLOY_WITHIN, Driver, Error, Event, Frontend};
use nodectl_proto::raw::PLAN_KEY;
use nodectl_proto::rpc;
use nodectl_proto::v1::{DeployReply, DeployRequest, Operation, ProjectRolloutRequest};
use std::time::Duration;
use tonic::Status;
use tonic::metadata::MetadataMap;

/// The leader only stores a project's rollout. Long enough to cover an election.
const START_WITHIN: Duration = Duration::from_secs(30);

/// The plan of a deploy, as far as its author has seen it.
#[derive(Debug, Default)]
pub struct Shown {
    pub notes: Vec<String>,
    /// Unless it is empty, the server refuses a deploy whose dry run has another one.
    pub fingerprint: String,
}

impl<F: Frontend> Driver<F> {
    /// Starts the rollout of one app, and reports [`Event::Started`].
    pub async fn send(&self, request: &DeployRequest, shown: &Shown) -> Result<DeployReply, F::Error> {
        let mut metadata = MetadataMap::new();
        if !shown.fingerprint.is_empty() {
            let invalid =
                || self.fail(Error::Call(Status::invalid_argument("invalid fingerprint of a plan")));
            metadata.insert(PLAN_KEY, shown.fingerprint.parse().map_err(|_| invalid())?);
        }
        let reply = self.call(rpc::apps::DEPLOY, request, metadata, DEPLOY_WITHIN).await?;

        let mut notes = reply.notes.clone();
        notes.retain(|note| !shown.notes.contains(note));
        self.frontend.show(Event::Started { reply: &reply, notes: &notes })?;
        Ok(reply)
    }

    /// As [`Self::send`], without an event, for a release that only prepares the planned one.
    pub async fn send_interim(&self, request: &DeployRequest) -> Result<DeployReply, F::Error> {
        self.call(rpc::apps::DEPLOY, request, MetadataMap::new(), DEPLOY_WITHIN).await
    }

    /// Has the leader deploy a project's apps. `None` in a dry run, and if no app changes.
    pub async fn send_project(&self, request: &ProjectRolloutRequest) -> Result<Option<Operation>, F::Error> {
        if let Some(dry_run) = &self.dry_run {
            self.try_project(dry_run, request).await?;
            return Ok(None);
        }

        let started =
            self.call(rpc::project_rollouts::START, request, MetadataMap::new(), START_WITHIN).await?;
        Ok(if started.id.is_empty() { None } else { Some(started) })
    }
}
