//! `nodectl user`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Subcommand, Debug)]
pub enum UserVerb {}

pub async fn run(_arguments: UserVerb, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not implemented")
}
