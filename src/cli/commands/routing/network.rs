//! `nodectl network`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Subcommand, Debug)]
pub enum NetworkVerb {}

pub async fn run(_arguments: NetworkVerb, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not implemented")
}
