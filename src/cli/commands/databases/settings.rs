//! `db set`: lists and changes the settings of a Postgres database.

use super::{fetch_one, parse_name, service, wait};
use crate::client::{Client, request};
use crate::commands::deployments::deploy_watch::INTERRUPTED;
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, plain};
use clap::Args;
use nodectl_proto::v1::{ConfigureDatabaseRequest, DatabaseSettings, DatabaseStatus};
use std::process::ExitCode;

#[derive(Args, Debug)]
pub struct SetArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    /// Settings as in postgresql.conf; without any, list them
    #[arg(value_name = "KEY=VALUE", value_parser = parse_setting)]
    settings: Vec<(String, String)>,
    /// Return a setting to its default (repeatable)
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(args: SetArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let (out, name) = (Out::new(args.output).surviving_reader(), &args.name);
    let is_change = !args.settings.is_empty() || !args.unset.is_empty();
    let settings = if is_change {
        let set = args.settings.into_iter().collect();
        let message =
            ConfigureDatabaseRequest { tenant: String::new(), name: name.clone(), set, unset: args.unset };
        let Some(settings) = apply(&out, client, message).await? else { return Ok(INTERRUPTED.into()) };
        settings
    } else {
        fetch_one(client, name, false).await?.settings.unwrap_or_default()
    };

    if out.is_json() {
        out.json(&serde_json::json!({ "name": name, "settings": settings.values }))?;
    } else if settings.values.is_empty() {
        out.note(format!("{name} has the default settings"));
    } else {
        for (key, value) in &settings.values {
            out.verbatim().line(plain(&format!("{key}={value}")))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the settings once they are in effect, or `None` after Ctrl-C.
pub(crate) async fn apply(
    out: &Out,
    client: &Client,
    message: ConfigureDatabaseRequest,
) -> anyhow::Result<Option<DatabaseSettings>> {
    let name = message.name.clone();
    service(client).await?.configure(request(message)).await.map_err(from_status)?;

    let is_over =
        |status: &DatabaseStatus| status.settings.as_ref().is_none_or(|settings| !settings.changing);
    let Some(status) = wait::until(out, client, &name, is_over).await? else { return Ok(None) };
    let settings = status.settings.unwrap_or_default();
    if !settings.failure.is_empty() {
        let cause = plain(&settings.failure);
        return Err(Failure::new(format!("the settings of {name} were not changed: {cause}")).into());
    }
    Ok(Some(settings))
}

/// The value may have the quotes of `postgresql.conf`.
fn parse_setting(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE, such as max_connections=300")?;
    let value = value.trim();
    let quoted = value.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
    Ok((key.trim().to_owned(), quoted.map_or_else(|| value.to_owned(), |inner| inner.replace("''", "'"))))
}
