//! `config import` and `config get`: variables from files, and for scripts.

use super::{ChangeArguments, OwnerArguments, VariableView, send_change};
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, Tone, say};
use clap::Args;
use nodectl_model::app::config::VARIABLES_MAX;
use nodectl_project::dotenv;
use nodectl_proto::v1::{ChangeConfigRequest, ShowConfigRequest};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// No app accepts a file with more variables. For a shorter file, the server decides, since it knows the app.
const FILE_VARIABLES_MAX: usize = 4 * VARIABLES_MAX;

#[derive(Args, Debug)]
pub struct ImportArguments {
    /// A .env file, or - for standard input
    file: PathBuf,
    #[command(flatten)]
    common: ChangeArguments,
}

#[derive(Args, Debug)]
pub struct GetArguments {
    /// The variable
    key: String,
    #[command(flatten)]
    common: OwnerArguments,
}

pub async fn import(args: ImportArguments, client: Client) -> anyhow::Result<ExitCode> {
    let message =
        ChangeConfigRequest { set: read_variables(&args.file)?, is_import: true, ..Default::default() };
    send_change(args.common, message, client).await
}

/// Reads a .env file, or the object that `heroku config --json` prints.
pub(crate) fn read_variables(file: &Path) -> anyhow::Result<dotenv::Variables> {
    let text = dotenv::read_checked(file)?;
    let name = file.display();
    let mut variables: dotenv::Variables = match text.trim_start().starts_with('{') {
        // The error's own text may quote a value.
        true => serde_json::from_str(&text).map_err(|error| {
            Failure::new(format!("{name}:{}: expected a JSON object whose values are strings", error.line()))
        })?,
        false => dotenv::parse(&text)
            .map_err(|(line, problem)| Failure::new(format!("{name}:{line}: {problem}")))?,
    };

    // Most .env files set it for local development.
    if variables.remove("PORT").is_some() {
        say(Tone::Warn, "skipping PORT: nodectl sets it to the process's port");
    }
    if variables.is_empty() {
        return Err(Failure::new(format!("{name} has no variables to import")).into());
    }
    if variables.len() > FILE_VARIABLES_MAX {
        let message =
            format!("{name} has {} variables, but an app can have at most {VARIABLES_MAX}", variables.len());
        return Err(Failure::new(message).hint("give it to the app as a file instead").into());
    }

    for (key, _) in variables
        .iter()
        .filter(|(key, value)| value.contains(r"\\") && text.contains(&format!("{key}='{value}'")))
    {
        let warning = format!(
            "warning: {key} keeps its doubled backslashes, as in a shell; `heroku config --shell` adds them, so \
             import `heroku config --json` instead"
        );
        say(Tone::Warn, &warning);
    }
    Ok(variables)
}

pub async fn get(args: GetArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.common.output);
    let (key, owner) = args.common.whose.choose(&out)?;
    let message = ShowConfigRequest { key: Some(key) };
    let reply = client.config().await?.show(request(message)).await.map_err(from_status)?.into_inner();
    let Some(found) = reply.values.into_iter().find(|value| value.variable == args.key) else {
        return Err(Failure::new(format!("{} is not set", args.key))
            .hint(format!("nodectl config show {owner}"))
            .into());
    };
    if found.is_hidden {
        return Err(Failure::new(format!("the value of {} is hidden from viewers", args.key))
            .hint("reading it needs the role deployer: see `nodectl user whoami`")
            .into());
    }
    let value = if found.is_secret { found.password } else { Some(found.value) };
    let value =
        value.ok_or_else(|| Failure::new(format!("{} is a secret and cannot be read back", args.key)))?;

    if out.is_json() {
        return out.json(&VariableView {
            variable: found.variable,
            value,
            origin: found.origin,
            pending: found.pending,
            is_hidden: false,
        });
    }

    out.write(format!("{value}\n").as_bytes())?;
    Ok(())
}
