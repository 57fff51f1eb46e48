//! `nodectl audit`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
pub struct AuditArguments {}

pub async fn run(_arguments: AuditArguments, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not implemented")
}
