//! `nodectl context`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Subcommand, Debug)]
pub enum ContextVerb {}

pub async fn run(_arguments: ContextVerb, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not implemented")
}
