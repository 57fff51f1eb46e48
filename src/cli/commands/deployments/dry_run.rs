//! The dry run with which a server plans the deploy of a commit or a project; see `DryRuns/Show`.

use super::deploy::{DEPLOY_WITHIN, SourceArguments};
use crate::child;
use crate::client::{Client, request_within};
use crate::failure::from_status;
use nodectl_driver::child::Event;
use nodectl_model::finding::{Finding, Level};
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::v1::{self, dry_runs_client::DryRunsClient};
use prost::Message;
use std::process::ExitCode;
use tonic::metadata::MetadataValue;

/// The metadata with the steps that precede the request; see `dry_runs::earlier` in the API.
const EARLIER_KEY: &str = "nodectl-earlier-bin";

#[derive(Clone, Debug, Default)]
pub struct DryRun {
    /// The steps that would have preceded the deploy's request.
    pub earlier: Vec<v1::DryRunRequest>,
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
        self.earlier.push(step(method, message));
    }

    /// Reports the dry run of the deploy's request to the server. The warnings among `notes` replace the reply, which is
    /// that of another method than the server's caller has named.
    pub async fn report<Q: Message, R>(
        &self,
        what: &SourceArguments,
        client: &Client,
        method: Method<Q, R>,
        message: &Q,
        mut notes: Vec<String>,
    ) -> anyhow::Result<ExitCode> {
        let is_one_app = method.name == rpc::apps::DEPLOY.name;
        let mut request = request_within(step(method, message), DEPLOY_WITHIN);
        for earlier in &self.earlier {
            request
                .metadata_mut()
                .append_bin(EARLIER_KEY, MetadataValue::from_bytes(&earlier.encode_to_vec()));
        }
        let reply = DryRunsClient::new(client.channel().await?).show(request).await;
        let mut dry_run = reply.map_err(from_status)?.into_inner();

        let reply = std::mem::take(&mut dry_run.reply);
        if is_one_app {
            notes.extend(v1::DeployReply::decode(reply)?.notes);
        }
        let is_warning = |line: &String| Finding::of_note("", line).level == Level::Warning;
        for warning in dry_run.effects.iter().chain(&notes).filter(|line| is_warning(line)) {
            child::report(Event::Warning(warning.clone()))?;
        }
        dry_run.effects.retain(|line| !is_warning(line));

        if let Some((commit, subject)) = what.build.revision.as_ref().zip(what.build.commit_subject.as_ref())
        {
            dry_run.effects.insert(0, format!("Deploys commit {commit:.12}: {subject}"));
        }
        child::report(Event::DryRun(dry_run))?;
        Ok(ExitCode::SUCCESS)
    }
}

fn step<Q: Message, R>(method: Method<Q, R>, message: &Q) -> v1::DryRunRequest {
    v1::DryRunRequest { method: method.name.to_owned(), request: message.encode_to_vec().into() }
}
