//! `nodectl pipeline`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Subcommand, Debug)]
pub enum PipelineVerb {}

pub async fn run(_arguments: PipelineVerb, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not implemented")
}
