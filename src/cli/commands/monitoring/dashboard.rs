//! `nodectl dashboard`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
pub struct DashboardArguments {}

pub async fn run(_args: DashboardArguments, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not available in this version")
}
