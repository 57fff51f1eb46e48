//! `nodectl tenant`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Subcommand, Debug)]
pub enum TenantVerb {}

pub async fn run(_arguments: TenantVerb, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not implemented")
}
