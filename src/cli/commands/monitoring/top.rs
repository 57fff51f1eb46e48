//! `nodectl top`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
pub struct TopArguments {}

pub async fn run(_args: TopArguments, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not available in this version")
}
