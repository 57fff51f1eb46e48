//! `deploy --dry-run-to FILE`, with which a server plans the deploy of a commit; see `DryRuns/Show`.

use super::deploy::{DEPLOY_WITHIN, DeployArguments};
use crate::client::{Client, request_within};
use crate::failure::from_status;
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::v1::{self, dry_runs_client::DryRunsClient};
use prost::Message;
use std::fs::OpenOptions;
use std::io::Write;
use std::process::ExitCode;
use tonic::metadata::MetadataValue;

/// The metadata with the steps that precede the request; see `dry_runs::earlier` in the API.
const EARLIER_KEY: &str = "nodectl-earlier-bin";

pub(super) fn step<Q: Message, R>(method: Method<Q, R>, message: &Q) -> v1::DryRunRequest {
    v1::DryRunRequest { method: method.name.to_owned(), request: message.encode_to_vec().into() }
}

/// Appends the dry run of the deploy's request to the file, in hex, or prints it if there is none. The warnings among
/// `notes` replace the reply, which is that of another method than the server's caller has named.
pub(crate) async fn write<Q: Message, R>(
    args: &DeployArguments,
    client: &Client,
    method: Method<Q, R>,
    message: &Q,
    mut notes: Vec<String>,
) -> anyhow::Result<ExitCode> {
    let is_one_app = method.name == rpc::apps::DEPLOY.name;
    let mut request = request_within(step(method, message), DEPLOY_WITHIN);
    for earlier in &args.earlier {
        request.metadata_mut().append_bin(EARLIER_KEY, MetadataValue::from_bytes(&earlier.encode_to_vec()));
    }
    let reply = DryRunsClient::new(client.channel().await?).show(request).await;
    let mut dry_run = reply.map_err(from_status)?.into_inner();

    let reply = std::mem::take(&mut dry_run.reply);
    if is_one_app {
        notes.extend(v1::DeployReply::decode(reply)?.notes);
    }
    dry_run.effects.extend(notes.into_iter().filter(|note| note.starts_with("warning: ")));
    if let Some(commit) = args.what.build.revision.as_ref().filter(|it| !it.is_empty()) {
        let subject = args.what.build.commit_subject.as_deref().unwrap_or_default();
        dry_run.effects.insert(0, format!("Deploys commit {commit:.12}: {subject}"));
    }

    let line = hex::encode(dry_run.encode_to_vec());
    match &args.dry_run_to {
        Some(file) => writeln!(OpenOptions::new().append(true).open(file)?, "{line}")?,
        None => crate::output::Out::new(args.output).verbatim().line(line)?,
    }
    Ok(ExitCode::SUCCESS)
}
