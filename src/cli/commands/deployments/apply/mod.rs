//! `nodectl apply`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
pub struct ApplyArguments {}

pub async fn run(_arguments: ApplyArguments, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not implemented")
}
