//! `nodectl config`: the variables of an app, and of sets that apps share.

mod values;

pub(super) use values::read_variables;

use crate::client::{Client, request};
use crate::commands::deployments::redeploy::{self, RollArguments, RolledView};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, Table, Tone, print_warnings, units, warning_in};
use crate::target::{choose_app, parse_app, parse_set};
use clap::{Args, Subcommand};
use nodectl_proto::v1::{
    ChangeConfigReply, ChangeConfigRequest, ConfigChanged, ConfigKey, ListConfigSetsRequest,
    RemoveConfigSetRequest, ShowConfigRequest, config_key::Owner,
};
use serde::Serialize;
use std::collections::BTreeMap;
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub enum ConfigVerb {
    /// Set variables in an app (and roll it out) or in a shared config set
    #[command(
        long_about = "Set variables in an app or in a shared config set.\n\nA change to an app is \
         rolled out immediately, unless --no-deploy is given. A change to a config set lists the \
         affected apps; --deploy rolls them out and --only selects among them.\n\nPrecedence, lowest \
         first: config sets in manifest order, [env], the app's config, the process's env.",
        after_help = "Examples:\n  nodectl config set LOG_LEVEL=debug\n  nodectl config set LOG_LEVEL=debug -a shop --no-deploy\n  \
        nodectl config set --set common SENTRY=https://… --dry-run\n  \
        nodectl config set --set common SENTRY=https://… --deploy --only shop"
    )]
    Set(SetArguments),
    /// Set variables from a .env file
    #[command(after_help = "Example:\n  nodectl config import .env.production -a shop")]
    Import(values::ImportArguments),
    /// Print the value of one variable
    #[command(after_help = "Example:\n  nodectl config get DATABASE_URL -a shop")]
    Get(values::GetArguments),
    /// Unset variables in an app (and roll it out) or in a shared config set
    #[command(
        long_about = "Unset variables in an app or in a shared config set.\n\nAn app's variable may come from \
         `config set`, `secret set --app`, `deploy --env` or its manifest. If it comes from a manifest, the next \
         deploy of that manifest warns before it sets it again.",
        after_help = "Example:\n  nodectl config unset LOG_LEVEL -a shop"
    )]
    Unset(UnsetArguments),
    /// Show the variables of an app's next release or of a config set
    #[command(after_help = "Examples:\n  nodectl config show --origin\n  nodectl config show --set common")]
    Show(ShowArguments),
    /// List recent changes, newest first
    #[command(after_help = "Example:\n  nodectl config history --set common")]
    History(OwnerArguments),
    /// List config sets and the apps that use them
    #[command(after_help = "Example:\n  nodectl config ls -o json")]
    Ls(ListArguments),
    /// Remove an unused config set
    #[command(after_help = "Example:\n  nodectl config rm old-common")]
    Rm(RemoveArguments),
}

/// The app or shared set that a command acts on.
#[derive(Args, Debug, Clone)]
pub struct ConfigOwner {
    /// App name [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    /// Shared config set, which apps use with `config = ["NAME"]` in their manifests
    #[arg(long, value_name = "NAME", value_parser = parse_set, conflicts_with = "app")]
    set: Option<String>,
}

#[derive(Args, Debug)]
pub struct SetArguments {
    /// Variables to set; omit to create an empty config set
    #[arg(value_name = "KEY=VALUE", value_parser = parse_pair, required_unless_present = "set")]
    pairs: Vec<(String, String)>,
    #[command(flatten)]
    common: ChangeArguments,
}

#[derive(Args, Debug)]
pub struct UnsetArguments {
    /// Variables to unset
    #[arg(value_name = "KEY", required = true)]
    variables: Vec<String>,
    #[command(flatten)]
    common: ChangeArguments,
}

#[derive(Args, Debug)]
pub struct ChangeArguments {
    #[command(flatten)]
    whose: ConfigOwner,
    #[command(flatten)]
    roll: RollArguments,
    /// Save an app's change for its next deploy without rolling it out
    #[arg(long, conflicts_with_all = ["deploy", "set"])]
    no_deploy: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ShowArguments {
    #[command(flatten)]
    whose: ConfigOwner,
    /// Show the source of each variable
    #[arg(long)]
    origin: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct OwnerArguments {
    #[command(flatten)]
    whose: ConfigOwner,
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
    #[arg(value_name = "NAME", value_parser = parse_set)]
    set: String,
    #[command(flatten)]
    output: OutputArguments,
}

fn parse_pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write KEY=VALUE, such as LOG_LEVEL=debug".to_owned()),
    }
}

impl ConfigOwner {
    /// Returns the config's key and the command-line option that selects it.
    fn choose(&self, out: &Out) -> anyhow::Result<(ConfigKey, String)> {
        if let Some(set) = &self.set {
            let key = ConfigKey { tenant: String::new(), owner: Some(Owner::Set(set.clone())) };
            return Ok((key, format!("--set {set}")));
        }

        let chosen = choose_app(self.app.as_ref())?;
        if let Some(note) = &chosen.note {
            out.note(note);
        }

        let app = chosen.target.app;
        let key = ConfigKey { tenant: String::new(), owner: Some(Owner::App(app.clone())) };
        Ok((key, format!("-a {app}")))
    }
}

pub async fn run(verb: ConfigVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        ConfigVerb::Set(args) => {
            let mut set = BTreeMap::new();
            for (name, value) in args.pairs {
                if set.insert(name.clone(), value).is_some() {
                    return Err(Failure::usage(format!("{name} is set twice")).into());
                }
            }
            return change(args.common, set, Vec::new(), client).await;
        }
        ConfigVerb::Unset(args) => {
            return change(args.common, BTreeMap::new(), args.variables, client).await;
        }
        ConfigVerb::Import(args) => return values::import(args, client).await,
        ConfigVerb::Get(args) => values::get(args, client).await?,
        ConfigVerb::Show(args) => show(args, client).await?,
        ConfigVerb::History(args) => history(args, client).await?,
        ConfigVerb::Ls(args) => list(args, client).await?,
        ConfigVerb::Rm(args) => remove(args, client).await?,
    }

    Ok(ExitCode::SUCCESS)
}

/// `config unset VARIABLE -a APP`.
pub(super) async fn unset_in_app(
    app: String,
    variable: String,
    output: OutputArguments,
    client: Client,
) -> anyhow::Result<ExitCode> {
    let whose = ConfigOwner { app: Some(app), set: None };
    let args = ChangeArguments { whose, roll: RollArguments::default(), no_deploy: false, output };
    change(args, BTreeMap::new(), vec![variable], client).await
}

#[derive(Serialize)]
struct ChangeView {
    changed: bool,
    variables: Vec<String>,
    number: u64,
    dry_run: bool,
    apps: Vec<RolledView>,
}

async fn change(
    args: ChangeArguments,
    set: BTreeMap<String, String>,
    unset: Vec<String>,
    client: Client,
) -> anyhow::Result<ExitCode> {
    send_change(args, ChangeConfigRequest { set, unset, ..Default::default() }, client).await
}

/// JSON output has no notes, but a warning, such as of a variable that an import skipped, must not go unnoticed.
pub(super) fn show_warnings(notes: &[String]) {
    print_warnings(&Vec::from_iter(notes.iter().filter_map(|note| warning_in(note))));
}

async fn send_change(
    args: ChangeArguments,
    message: ChangeConfigRequest,
    client: Client,
) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.output).surviving_reader();
    let (key, owner) = args.whose.choose(&out)?;
    let mut requested = args.roll;

    // As on Heroku, an app's change deploys at once. A set's change may affect many apps, so it needs
    // `--deploy`.
    requested.deploy |= args.whose.set.is_none() && !args.no_deploy;
    requested.check()?;

    let message = ChangeConfigRequest { key: Some(key.clone()), roll: Some(requested.request()), ..message };
    let reply = client.config().await?.change(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        show_warnings(&reply.notes);
        out.json_line(&ChangeView {
            changed: reply.changed,
            variables: reply.changed_variables,
            number: reply.number,
            dry_run: requested.dry_run,
            apps: reply.apps.iter().map(RolledView::new).collect(),
        })?;
        return redeploy::follow(&out, &client, &reply.apps, &requested).await;
    }

    say_changed(&out, &reply, requested.dry_run, args.whose.set.as_deref())?;
    let how = match args.whose.set {
        Some(_) => format!("run nodectl config set {owner} --deploy again, or deploy each app"),
        None => "nodectl deploy".to_owned(),
    };
    let ended = redeploy::show(&out, &client, &reply.apps, &requested, &how).await?;
    if args.whose.set.is_none() && reply.changed && ended == ExitCode::FAILURE {
        // The rollout's failure is the result, so a failed query only omits the note.
        if latest_change(&client, key).await.is_ok_and(|latest| latest == Some(reply.number)) {
            out.note("the change is saved and applies to the next deploy");
        }
        out.next(format!("nodectl config history {owner} lists earlier changes"));
    }

    Ok(ended)
}

/// The number of the config's latest change. A failed rollout undoes a change with a further one.
async fn latest_change(client: &Client, key: ConfigKey) -> anyhow::Result<Option<u64>> {
    let message = ShowConfigRequest { key: Some(key) };
    let reply = client.config().await?.history(request(message)).await?.into_inner();
    Ok(reply.changes.iter().map(|change| change.number).max())
}

fn say_changed(out: &Out, reply: &ChangeConfigReply, dry_run: bool, set: Option<&str>) -> anyhow::Result<()> {
    let changed = match (&reply.changed_variables[..], dry_run) {
        ([], false) if reply.number <= 1 && set.is_some() => "the set has no variables yet".to_owned(),
        ([], _) => "already up to date".to_owned(),
        (names, true) => format!("would change {}", names.join(", ")),
        (names, false) => format!("changed {}", names.join(", ")),
    };
    out.line(changed)?;

    if reply.apps.is_empty() {
        out.note(match set {
            Some(set) => format!("no app uses it yet: add config = [\"{set}\"] to a manifest"),
            None => "the app does not exist yet; this applies to its first deploy".to_owned(),
        });
    }

    reply.notes.iter().for_each(|note| out.note(note));
    Ok(())
}

#[derive(Serialize)]
struct ShowView {
    release: Option<u64>,
    used_by: Vec<String>,
    variables: Vec<VariableView>,
    notes: Vec<String>,
}

#[derive(Serialize)]
struct VariableView {
    variable: String,
    value: String,
    origin: String,
    pending: bool,
    /// `value` is a placeholder. Omitted if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_hidden: bool,
}

async fn show(args: ShowArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let (key, _) = args.whose.choose(&out)?;
    let message = ShowConfigRequest { key: Some(key) };
    let reply = client.config().await?.show(request(message)).await.map_err(from_status)?.into_inner();
    if reply.values.iter().any(|value| value.is_hidden) {
        crate::output::say(Tone::Dim, "values are hidden from viewers; reading them needs the role deployer");
    }

    if out.is_json() {
        let variables = reply.values.into_iter().map(|value| VariableView {
            variable: value.variable,
            value: value.value,
            origin: value.origin,
            pending: value.pending,
            is_hidden: value.is_hidden,
        });
        return out.json(&ShowView {
            release: reply.release,
            used_by: reply.used_by,
            variables: variables.collect(),
            notes: reply.notes,
        });
    }

    if reply.values.is_empty() {
        out.line("no variables")?;
    }

    if args.origin {
        let mut table = Table::new(&["VARIABLE", "ORIGIN", "VALUE"]);
        for value in &reply.values {
            table.row(vec![
                Cell::toned(value.variable.clone(), Tone::Bold),
                crate::output::states::origin(&value.origin).into(),
                value.value.clone().into(),
            ]);
        }

        if !reply.values.is_empty() {
            out.verbatim().table(&table)?;
        }
        reply.notes.iter().for_each(|note| out.note(note));
    } else {
        for value in &reply.values {
            out.verbatim().line(format!("{}={}", value.variable, crate::output::plain(&value.value)))?;
        }
    }

    let pending: Vec<&str> =
        reply.values.iter().filter(|value| value.pending).map(|value| value.variable.as_str()).collect();
    if let (Some(release), false) = (reply.release, pending.is_empty()) {
        out.note(format!("not in v{release}, pending for the next release: {}", pending.join(", ")));
    }

    match (args.whose.set.is_some(), reply.used_by.is_empty()) {
        (true, true) => out.note("no app uses it"),
        (true, false) => out.note(format!("used by {}", reply.used_by.join(", "))),
        (false, _) => {}
    }

    Ok(())
}

#[derive(Serialize)]
struct HistoryView {
    changes: Vec<HistoryChange>,
}

#[derive(Serialize)]
struct HistoryChange {
    number: u64,
    at: String,
    by: String,
    variables: BTreeMap<String, ChangedView>,
}

#[derive(Serialize)]
struct ChangedView {
    before: Option<String>,
    after: Option<String>,
}

async fn history(args: OwnerArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let (key, _) = args.whose.choose(&out)?;
    let message = ShowConfigRequest { key: Some(key) };
    let reply = client.config().await?.history(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        let view = |(name, changed): (String, ConfigChanged)| {
            (name, ChangedView { before: changed.before, after: changed.after })
        };
        let changes = reply.changes.into_iter().map(|change| HistoryChange {
            number: change.number,
            at: units::rfc3339(change.at_ms),
            by: change.by,
            variables: change.changes.into_iter().map(view).collect(),
        });
        return out.json(&HistoryView { changes: changes.collect() });
    }

    if reply.changes.is_empty() {
        return out.line("no changes");
    }

    let mut table = Table::new(&["CHANGE", "BY", "AGE", "WHAT"]);
    for change in &reply.changes {
        for (at, (name, changed)) in change.changes.iter().enumerate() {
            let what = match (&changed.before, &changed.after) {
                (None, Some(after)) => format!("+ {name}={after}"),
                (Some(before), None) => format!("- {name}={before}"),
                (Some(before), Some(after)) => format!("~ {name}={before} → {after}"),
                (None, None) => continue,
            };

            let first = |text: String| if at == 0 { text } else { String::new() };
            table.row(vec![
                Cell::toned(first(change.number.to_string()), Tone::Bold),
                first(change.by.clone()).into(),
                first(units::age(change.at_ms)).into(),
                what.into(),
            ]);
        }
    }

    out.verbatim().table(&table)
}

#[derive(Serialize)]
struct SetsView {
    sets: Vec<SetView>,
}

#[derive(Serialize)]
struct SetView {
    set: String,
    variables: u32,
    used_by: Vec<String>,
    changed_at: String,
    changed_by: String,
}

async fn list(args: ListArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = ListConfigSetsRequest::default();
    let reply = client.config().await?.list_sets(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        let sets = reply.sets.into_iter().map(|set| SetView {
            set: set.name,
            variables: set.variables,
            used_by: set.used_by,
            changed_at: units::rfc3339(set.changed_at_ms),
            changed_by: set.changed_by,
        });
        return out.json(&SetsView { sets: sets.collect() });
    }

    if reply.sets.is_empty() {
        out.line("no config sets")?;
        out.next("nodectl config set --set NAME KEY=VALUE");
        return Ok(());
    }

    let mut table = Table::new(&["SET", "VARIABLES", "CHANGED BY", "AGE", "USED BY"]);
    for set in reply.sets {
        table.row(vec![
            Cell::toned(set.name, Tone::Bold),
            set.variables.to_string().into(),
            set.changed_by.into(),
            units::age(set.changed_at_ms).into(),
            set.used_by.join(", ").into(),
        ]);
    }

    out.verbatim().table(&table)
}

#[derive(Serialize)]
struct RemovedView {
    removed: String,
}

async fn remove(args: RemoveArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let message = RemoveConfigSetRequest { tenant: String::new(), set: args.set.clone() };
    client.config().await?.remove_set(request(message)).await.map_err(from_status)?;
    if out.is_json() {
        return out.json(&RemovedView { removed: args.set });
    }
    out.line(format!("removed config set {}", args.set))
}
