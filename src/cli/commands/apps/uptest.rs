//! `nodectl uptest`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
pub struct UptestArguments {}

pub async fn run(_args: UptestArguments, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not available in this version")
}
