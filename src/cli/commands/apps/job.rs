//! `nodectl job`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Subcommand, Debug)]
pub enum JobVerb {
    Ls,
}

pub async fn run(_args: JobVerb, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not available in this version")
}
