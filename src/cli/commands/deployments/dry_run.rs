//! `deploy --dry-run-to FILE`, with which a server plans the deploy of a commit; see `DryRuns/Show`.

use super::deploy::DeployArguments;
use crate::client::Client;
use crate::confirm;
use crate::failure::Failure;
use nodectl_proto::rpc::Method;
use prost::Message;
use std::fs::OpenOptions;
use std::io::Write;
use std::process::ExitCode;

/// Appends the dry run of the deploy's request to the file, in hex, or prints it if there is none. The warnings among
/// `notes` replace the reply, which is that of another method than the server's caller has named.
pub(crate) async fn write<Q: Message, R>(
    args: &DeployArguments,
    client: &Client,
    method: Method<Q, R>,
    message: &Q,
    notes: Vec<String>,
) -> anyhow::Result<ExitCode> {
    let dry_run = confirm::dry_run(client, method.name, message.encode_to_vec()).await?;
    let mut dry_run = dry_run.ok_or_else(|| Failure::new("the server has no dry run of a deploy"))?;
    dry_run.reply.clear();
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
