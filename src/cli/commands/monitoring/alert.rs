//! `nodectl alert`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Subcommand, Debug)]
pub enum AlertVerb {
    Ls,
}

pub async fn run(_args: AlertVerb, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not available in this version")
}
