//! `nodectl secret`: manages secrets. Values come from standard input or a hidden prompt.

use crate::client::{Client, RESEAL_WITHIN, request, request_within};
use crate::commands::deployments::redeploy::{self, RollArguments, RolledView};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, units};
use crate::target::{choose_app, parse_app, parse_secret};
use crate::terminal;
use clap::{Args, Subcommand};
use nodectl_proto::v1::{
    ListSecretsRequest, RemoveSecretRequest, RotateKeyRequest, SecretView, SetAppSecretRequest,
    SetSecretRequest,
};
use serde::Serialize;
use std::ffi::OsString;
use std::io::{IsTerminal, Read};
use std::path::PathBuf;
use std::process::ExitCode;

/// Larger than the size limit of a secret, so that the server reports that limit.
const READ_BYTES_MAX: u64 = 1 << 20;
const VALUE_AS_ARGUMENT: &str =
    "a secret value cannot be passed as an argument: other users of the machine could see it";

#[derive(Subcommand, Debug)]
pub enum SecretVerb {
    /// Set a secret from standard input or a prompt
    #[command(
        long_about = "Set a secret. The value is read from standard input or a hidden prompt, never \
         from an argument, which other users of the machine could see. One trailing newline is removed \
         unless --exact is given.\n\nWith --app, NAME is a variable of that app alone, which keeps it across \
         deploys; `nodectl config unset` removes it. Without, the secret is shared by the apps whose \
         manifests name it.\n\nExisting releases keep their value. The apps that use the secret \
         are listed; --deploy rolls out the new value to them.",
        after_help = "Examples:\n  nodectl secret set STRIPE_KEY -a shop\n  nodectl secret set db-password\n  pass show db | nodectl secret set db-password --deploy\n  \
        nodectl secret set tls-key --exact < key.pem\n\n\
        In a manifest:  [env]            DB_PASSWORD = { secret = \"db-password\" }\n                \
        [process.web]    secrets = [\"tls-key\"]     the file /run/secrets/tls-key"
    )]
    Set(SetArguments),
    /// Set an app's secret variables from a .env file
    #[command(after_help = "Examples:\n  nodectl secret import .env.production -a shop\n  \
        heroku config --json -a shop | nodectl secret import - -a shop")]
    Import(ImportArguments),
    /// List secrets, their versions and the apps that use them
    #[command(after_help = "Example:\n  nodectl secret ls")]
    Ls(FilterArguments),
    /// Remove a secret that no app uses
    #[command(after_help = "Example:\n  nodectl secret rm old-password")]
    Rm(RemoveArguments),
    /// Re-encrypt all secrets with a new key
    #[command(
        long_about = "Re-encrypt all secrets with a new key, without downtime or new releases. If \
         interrupted, it is safe to run again.",
        after_help = "Example:\n  nodectl secret rotate-key"
    )]
    RotateKey(ListArguments),
}

#[derive(Args, Debug)]
pub struct SetArguments {
    // Parsed manually: an invalid name may be a secret value, and clap would print it.
    #[arg(value_name = "NAME")]
    name: OsString,
    // Captures extra arguments, which may be a secret value, so that clap does not print them.
    #[arg(hide = true, allow_hyphen_values = true, num_args = 0..)]
    values: Vec<OsString>,
    /// Give the secret to this app as the variable NAME, and roll it out
    #[arg(short, long, value_parser = parse_app, conflicts_with = "only")]
    app: Option<String>,
    /// With --app: save it for the app's next deploy
    #[arg(long, requires = "app", conflicts_with = "deploy")]
    no_deploy: bool,
    /// Keep a trailing newline
    #[arg(long)]
    exact: bool,
    #[command(flatten)]
    roll: RollArguments,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ImportArguments {
    /// A .env file, or - for standard input
    file: PathBuf,
    /// App name [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app, conflicts_with = "only")]
    app: Option<String>,
    /// Save them for the app's next deploy
    #[arg(long, conflicts_with = "deploy")]
    no_deploy: bool,
    #[command(flatten)]
    roll: RollArguments,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct FilterArguments {
    /// Only the secrets that this app uses
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ListArguments {
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RemoveArguments {
    #[arg(value_name = "NAME")]
    name: String,
    /// Remove the app's secret variable NAME instead, as `config unset` does
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

pub async fn run(verb: SecretVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        SecretVerb::Set(args) => return set(args, client).await,
        SecretVerb::Import(args) => return import(args, client).await,
        SecretVerb::Ls(args) => list(args, client).await?,
        SecretVerb::Rm(RemoveArguments { name, app: Some(app), output }) => {
            return super::config::unset_in_app(app, variable_of(&name), output, client).await;
        }
        SecretVerb::Rm(args) => remove(args, client).await?,
        SecretVerb::RotateKey(args) => rotate(args, client).await?,
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Serialize)]
struct SetView {
    secret: String,
    version: u64,
    changed: bool,
    dry_run: bool,
    apps: Vec<RolledView>,
}

async fn set(mut args: SetArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    let name = name_alone(&args)?;
    if let Some(app) = args.app.take() {
        args.roll.deploy = !args.no_deploy;
        if !is_shared_with(&name, &app, &client).await? {
            return set_for_app(&out, &client, &app, &name, &args).await;
        }
        args.roll.only.extend(args.roll.deploy.then_some(app));
    }
    args.roll.check()?;

    let value = read_value(&name, args.exact)?;
    let message = SetSecretRequest {
        tenant: String::new(),
        name: name.clone(),
        value,
        roll: Some(args.roll.request()),
    };
    let reply = client.secrets().await?.set(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        out.json_line(&SetView {
            secret: name,
            version: reply.version,
            changed: reply.changed,
            dry_run: args.roll.dry_run,
            apps: reply.apps.iter().map(RolledView::new).collect(),
        })?;
        return redeploy::follow(&out, &client, &reply.apps, &args.roll).await;
    }

    let version = reply.version;
    out.line(match (reply.changed, args.roll.dry_run) {
        (false, _) => format!("secret {name} is unchanged (version {version})"),
        (true, true) => format!("would set secret {name} (version {version})"),
        (true, false) => format!("set secret {name} (version {version})"),
    })?;
    if reply.apps.is_empty() && !args.roll.dry_run {
        let variable = name.to_ascii_uppercase().replace(['-', '.'], "_");
        out.note(format!("no app uses it yet: in a manifest, {variable} = {{ secret = \"{name}\" }}"));
    }

    let how = "nodectl deploy, or repeat this command with --deploy";
    redeploy::show(&out, &client, &reply.apps, &args.roll, how).await
}

/// Whether `name` is that of a secret which the app uses already, as opposed to that of a variable.
async fn is_shared_with(name: &str, app: &str, client: &Client) -> anyhow::Result<bool> {
    Ok(parse_secret(name).is_ok()
        && secrets_of(Some(app), client).await?.iter().any(|secret| secret.name == name))
}

#[derive(Serialize)]
struct SetForAppView {
    variable: String,
    #[serde(flatten)]
    set: SetView,
}

async fn set_for_app(
    out: &Out,
    client: &Client,
    app: &str,
    name: &str,
    args: &SetArguments,
) -> anyhow::Result<ExitCode> {
    args.roll.check()?;
    let variable = variable_of(name);
    let message = SetAppSecretRequest {
        tenant: String::new(),
        app: app.to_owned(),
        value: read_value(&variable, args.exact)?,
        variable: variable.clone(),
        roll: Some(args.roll.request()),
        ..Default::default()
    };
    let reply = client.edits().await?.set_secret(request(message)).await.map_err(from_status)?.into_inner();

    let (version, changed, dry_run) = (reply.version, reply.changed, args.roll.dry_run);
    if out.is_json() {
        let apps = reply.apps.iter().map(RolledView::new).collect();
        let set = SetView { secret: reply.secret, version, changed, dry_run, apps };
        out.json_line(&SetForAppView { variable, set })?;
        return redeploy::follow(out, client, &reply.apps, &args.roll).await;
    }

    out.line(match (changed, dry_run) {
        (false, _) => format!("secret {variable} of {app} is unchanged"),
        (true, true) => format!("would set secret {variable} of {app}"),
        (true, false) => format!("set secret {variable} of {app}"),
    })?;
    if reply.apps.is_empty() {
        out.note("the app does not exist yet; this applies to its first deploy");
    }
    reply.notes.iter().for_each(|note| out.note(note));
    redeploy::show(out, client, &reply.apps, &args.roll, "nodectl deploy").await
}

#[derive(Serialize)]
struct ImportView {
    changed: bool,
    variables: Vec<String>,
    dry_run: bool,
    apps: Vec<RolledView>,
}

async fn import(mut args: ImportArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    let chosen = choose_app(args.app.as_ref())?;
    chosen.note.iter().for_each(|note| out.note(note));
    args.roll.deploy = !args.no_deploy;
    args.roll.check()?;

    let message = SetAppSecretRequest {
        app: chosen.target.app,
        variables: super::config::read_variables(&args.file)?,
        roll: Some(args.roll.request()),
        ..Default::default()
    };
    let reply = client.edits().await?.set_secret(request(message)).await.map_err(from_status)?;

    let (reply, dry_run) = (reply.into_inner(), args.roll.dry_run);
    if out.is_json() {
        let apps = reply.apps.iter().map(RolledView::new).collect();
        super::config::show_warnings(&reply.notes);
        out.json_line(&ImportView {
            changed: reply.changed,
            variables: reply.changed_variables,
            dry_run,
            apps,
        })?;
        return redeploy::follow(&out, &client, &reply.apps, &args.roll).await;
    }

    let names = reply.changed_variables.join(", ");
    out.line(match (reply.changed, dry_run) {
        (false, _) => "already up to date".to_owned(),
        (true, true) => format!("would set secrets {names}"),
        (true, false) => format!("set secrets {names}"),
    })?;
    if reply.apps.is_empty() {
        out.note("the app does not exist yet; this applies to its first deploy");
    }
    reply.notes.iter().for_each(|note| out.note(note));
    redeploy::show(&out, &client, &reply.apps, &args.roll, "nodectl deploy").await
}

/// The secrets that `app` uses, or all of them.
async fn secrets_of(app: Option<&str>, client: &Client) -> anyhow::Result<Vec<SecretView>> {
    let message = request(ListSecretsRequest::default());
    let mut secrets = client.secrets().await?.list(message).await.map_err(from_status)?.into_inner().secrets;
    secrets.retain(|secret| app.is_none_or(|app| secret.used_by.iter().any(|user| user.app == app)));
    Ok(secrets)
}

/// Returns the name if it is the only argument. Errors never quote invalid input, which may be a value.
fn name_alone(args: &SetArguments) -> Result<String, Failure> {
    let written = args.name.to_str().unwrap_or_default();
    let flag = args.app.as_ref().map(|app| format!(" -a {app}")).unwrap_or_default();
    let is_valid = parse_secret(written).is_ok() || (args.app.is_some() && is_variable(written));
    match is_valid.then(|| written.to_owned()) {
        Some(name) if args.values.is_empty() => Ok(name),
        Some(name) => Err(Failure::usage(VALUE_AS_ARGUMENT)
        .hint(format!(
            "nodectl secret set {name}{flag}, and type it; or pass show db | nodectl secret set {name}{flag}"
        ))),
        None if is_variable(written) && !args.values.is_empty() => {
            Err(Failure::usage(VALUE_AS_ARGUMENT).hint("nodectl secret set NAME -a APP, and type it"))
        }
        None if args.app.is_some() => Err(Failure::usage(
            "invalid variable name: use letters, digits and underscores, and no value, which other users of the machine could see",
        )
        .hint(format!("run nodectl secret set NAME{flag} and type the value at the prompt"))),
        None if is_variable(written) => Err(Failure::usage("invalid secret name: use a-z, 0-9 and hyphens, at most 40 characters")
            .hint("to give one app a secret variable such as STRIPE_KEY, add -a APP")),
        None => Err(Failure::usage("invalid secret name: use a-z, 0-9 and hyphens, at most 40 characters")
            .hint("run nodectl secret set NAME and type the value at the prompt")),
    }
}

/// `api-key` becomes `API_KEY`, because a shell cannot read a variable with a hyphen.
fn variable_of(name: &str) -> String {
    if name.contains('-') { name.to_uppercase().replace('-', "_") } else { name.to_owned() }
}

fn is_variable(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

fn read_value(name: &str, exact: bool) -> anyhow::Result<Vec<u8>> {
    read_value_for(name, exact, &format!("secret set {name}"))
}

/// Reads a value from a hidden prompt or standard input. `command` is for the hint, without `nodectl`.
pub(crate) fn read_value_for(name: &str, exact: bool, command: &str) -> anyhow::Result<Vec<u8>> {
    if std::io::stdin().is_terminal() {
        // One guard for both prompts: between two guards, type-ahead input would be echoed.
        let mut hidden = terminal::EchoGuard::enter()?;
        let value = hidden.read(&format!("value of {name} (not shown): "))?;
        let again = hidden.read("confirm: ")?;
        drop(hidden);
        if value != again {
            return Err(Failure::new("the values do not match: nothing was changed").into());
        }
        return Ok(value);
    }

    let mut value = Vec::new();
    std::io::stdin().lock().take(READ_BYTES_MAX + 1).read_to_end(&mut value)?;
    if value.len() as u64 > READ_BYTES_MAX {
        return Err(Failure::usage(format!("standard input has more than {READ_BYTES_MAX} bytes")).into());
    }

    if !exact && value.ends_with(b"\n") {
        value.pop();
        if value.ends_with(b"\r") {
            value.pop();
        }
    }

    if value.is_empty() {
        return Err(Failure::usage("standard input is empty")
            .hint(format!("pass show db | nodectl {command}"))
            .into());
    }

    Ok(value)
}

#[derive(Serialize)]
struct SecretList {
    secrets: Vec<Secret>,
}

#[derive(Serialize)]
struct Secret {
    secret: String,
    version: u64,
    set_at: String,
    set_by: String,
    used_by: Vec<User>,
}

#[derive(Serialize)]
struct User {
    app: String,
    version: u64,
}

impl Secret {
    fn new(view: SecretView) -> Self {
        let user = |user: nodectl_proto::v1::SecretUser| User { app: user.app, version: user.version };
        Self {
            secret: view.name,
            version: view.version,
            set_at: units::rfc3339(view.set_at_ms),
            set_by: view.set_by,
            used_by: view.used_by.into_iter().map(user).collect(),
        }
    }
}

async fn list(args: FilterArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let secrets = secrets_of(args.app.as_deref(), &client).await?;
    if out.is_json() {
        return out.json(&SecretList { secrets: secrets.into_iter().map(Secret::new).collect() });
    }
    if secrets.is_empty() {
        out.line("no secrets")?;
        out.next("nodectl secret set NAME");
        return Ok(());
    }

    let mut table = Table::new(&["SECRET", "VERSION", "SET BY", "AGE", "USED BY"]);
    let mut is_behind = false;
    for view in secrets {
        let user = |user: &nodectl_proto::v1::SecretUser| match user.version == view.version {
            true => user.app.clone(),
            false => format!("{} (version {})", user.app, user.version),
        };
        is_behind |= view.used_by.iter().any(|user| user.version != view.version);

        let users: Vec<String> = view.used_by.iter().map(user).collect();
        table.row(vec![
            Cell::toned(view.name, Tone::Bold),
            view.version.to_string().into(),
            view.set_by.into(),
            units::age(view.set_at_ms).into(),
            users.join(", ").into(),
        ]);
    }

    out.table(&table)?;
    if is_behind {
        out.note("apps on an older version get the latest on their next deploy");
    }

    Ok(())
}

#[derive(Serialize)]
struct Removed {
    removed: String,
}

async fn remove(args: RemoveArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    parse_secret(&args.name)
        .map_err(|problem| Failure::usage(problem).hint("for an app's secret variable, add -a APP"))?;

    let message = RemoveSecretRequest { tenant: String::new(), name: args.name.clone() };
    client.secrets().await?.remove(request(message)).await.map_err(from_status)?;
    if out.is_json() {
        return out.json(&Removed { removed: args.name });
    }
    out.line(format!("removed secret {}", args.name))?;
    out.note("you can no longer roll back to releases that used it");
    Ok(())
}

#[derive(Serialize)]
struct Rotated {
    values: u64,
}

async fn rotate(args: ListArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = request_within(RotateKeyRequest::default(), RESEAL_WITHIN);
    let reply = client.secrets().await?.rotate_key(message).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&Rotated { values: reply.values });
    }

    let values = if reply.values == 1 { "value" } else { "values" };
    out.line(format!("re-encrypted {} {values} with a new key", reply.values))?;
    out.note("earlier backups and snapshots still use the old key");
    Ok(())
}
