//! `nodectl validate`.

use crate::cli::client::Client;
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
pub struct ValidateArguments {}

pub async fn run(_arguments: ValidateArguments, _client: Client) -> anyhow::Result<ExitCode> {
    anyhow::bail!("not implemented")
}
