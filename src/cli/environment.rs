//! `--environment NAME` names the app that this environment of ./nodectl.toml has.
//!
//! It is another spelling of `--app`, so every command with that option has it, and no command has code for it.

use crate::client::{Client, request};
use crate::failure::Failure;
use crate::target::{self, EnvironmentApp};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use nodectl_model::app::environment::is_production;
use nodectl_proto::v1::{AppRequest, ListAppsRequest};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;

const ID: &str = "environment_of_app";
const FLAG: &str = "--environment";
/// The commands that act on the top-level app without a question. Any other one may change something.
const READING_VERBS: &[&str] = &[
    "events", "export", "get", "history", "logs", "ls", "open", "plan", "releases", "show", "status", "why",
];

/// Set if the running command asks for the environment. It is a client of its own, for the question's thread.
static ASKER: OnceLock<Client> = OnceLock::new();
/// The app and the environment that the option has selected, if the manifest gives that app to another one too.
static UNCONFIRMED: OnceLock<(String, String)> = OnceLock::new();
static ANSWER: OnceLock<String> = OnceLock::new();

/// Adds the option to each command that has `--app`, unless it has an `--environment` of its own.
pub fn add_option(command: Command) -> Command {
    let command = command.mut_subcommands(add_option);
    if option(&command, "environment").is_some() {
        return command;
    }
    let Some(app) = option(&command, "app") else { return command };

    let environment = Arg::new(ID)
        .long("environment")
        .value_name("NAME")
        .help("Use the app of this environment in ./nodectl.toml")
        .hide(app.is_hide_set())
        .display_order(app.get_display_order());
    command.arg(environment)
}

/// Replaces the option in a command line with `--app`.
///
/// # Errors
/// The line also names an app, or the manifest has no such environment.
pub fn resolve(root: impl FnOnce() -> Command, line: &mut Vec<OsString>) -> Result<(), clap::Error> {
    let is_flag = |word: &OsString| word.to_string_lossy().split('=').next() == Some(FLAG);
    let Some(position) = line.iter().position(is_flag) else { return Ok(()) };

    // The same word may belong to the program that `run` or `exec` starts, which only a parse can tell.
    let mut root = root().ignore_errors(true);
    let Ok(matches) = root.try_get_matches_from_mut(&*line) else { return Ok(()) };
    let (command, matches) = leaf(&root, &matches);
    let Ok(Some(name)) = matches.try_get_one::<String>(ID) else { return Ok(()) };

    let is_given = |arg: &Arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
    let conflicts_with = |arg: &Arg, other: &Arg| command.get_arg_conflicts_with(arg).contains(&other);
    if let Some(app) = option(command, "app") {
        let is_rival = |arg: &&Arg| *arg == app || conflicts_with(arg, app) || conflicts_with(app, arg);
        if let Some(rival) = command.get_arguments().filter(is_rival).find(|arg| is_given(arg)) {
            let message = format!("{FLAG} selects the app, so it cannot be used with {rival}\n");
            return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
        }
    }

    let EnvironmentApp { app, is_exclusive } = target::app_of_environment(name)
        .map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, format!("{error}\n")))?;
    if !is_exclusive {
        UNCONFIRMED.get_or_init(|| (app.clone(), name.clone()));
    }

    let words = if line[position] == FLAG { 2 } else { 1 };
    line.splice(position..position + words, [format!("--app={app}").into()]);
    Ok(())
}

/// Checks that the selected app runs the selected environment. With one cluster for each, they share a name, and
/// the command may have gone to the wrong cluster.
///
/// # Errors
/// The app runs another environment, or the server cannot tell.
pub async fn confirm(client: &Client) -> anyhow::Result<()> {
    let Some((app, wanted)) = UNCONFIRMED.get() else { return Ok(()) };
    let reply =
        client.apps().await?.releases(request(AppRequest { app: app.clone(), ..Default::default() })).await;

    let problem = match reply.map_err(crate::failure::from_status)?.into_inner().environment {
        Some(running) if running == *wanted || (running.is_empty() && is_production(wanted)) => return Ok(()),
        Some(running) if running.is_empty() => format!("app {app} was deployed without an environment"),
        Some(running) => format!("app {app} runs environment {}", crate::output::plain(&running)),
        None => format!("this server is too old to tell which environment app {app} runs"),
    };
    let hint = format!(
        "select the cluster or tenant of {wanted} with --context or --tenant, or this app with -a {app}"
    );
    Err(Failure::new(format!("{problem}, so nothing was done")).hint(hint).into())
}

/// Has a command that changes something ask for the environment, if a person runs it.
pub fn ask_at_terminal(matches: &ArgMatches, client: Client) {
    let names = std::iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand());
    let is_reading = names.last().is_some_and(|(verb, _)| READING_VERBS.contains(&verb));
    let is_attended = io::stdin().is_terminal() && io::stderr().is_terminal();
    if is_attended && !is_reading && !crate::json_failure::selects_json(matches) {
        ASKER.get_or_init(|| client);
    }
}

/// Returns the app for a command that names none: `top`, unless a person chooses among several that are deployed.
///
/// # Errors
/// The answer is none of the choices.
pub fn choose(top: String, environments: &BTreeMap<String, String>) -> anyhow::Result<String> {
    if let Some(answer) = ANSWER.get() {
        return Ok(answer.clone());
    }

    let mut choices = BTreeMap::from([(top.as_str(), Vec::new())]);
    for (name, app) in environments {
        choices.entry(app).or_default().push(name.as_str());
    }
    let Some(client) = ASKER.get().filter(|_| choices.len() > 1) else { return Ok(top) };
    let deployed = deployed_apps(client)?;
    choices.retain(|app, _| deployed.iter().any(|name| name == app));
    if choices.len() < 2 {
        return Ok(top);
    }

    let answer = ask(&choices)?;
    Ok(ANSWER.get_or_init(|| answer).clone())
}

fn ask(choices: &BTreeMap<&str, Vec<&str>>) -> anyhow::Result<String> {
    let mut stderr = io::stderr();
    writeln!(stderr, "several environments of {} are deployed:", target::MANIFEST)?;
    for ((app, names), number) in choices.iter().zip(1..) {
        let origin = if names.is_empty() { "the top-level app".to_owned() } else { names.join(", ") };
        writeln!(stderr, "  {number}. {app} ({})", crate::output::plain(&origin))?;
    }
    write!(stderr, "which one? [1-{}] ", choices.len())?;

    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    let answer = answer.trim();
    for ((app, names), number) in choices.iter().zip(1..) {
        if answer.parse() == Ok::<usize, _>(number) || answer == *app || names.contains(&answer) {
            return Ok((*app).to_owned());
        }
    }
    Err(Failure::new("nothing was changed").hint("select the app with --environment NAME or -a APP").into())
}

/// Commands choose their app outside async code, so this call has a thread and a runtime of its own.
fn deployed_apps(client: &Client) -> anyhow::Result<Vec<String>> {
    let list = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let reply = client.apps().await?.list(request(ListAppsRequest::default())).await;
            let apps = reply.map_err(crate::failure::from_status)?.into_inner().apps;
            Ok(apps.into_iter().filter_map(|status| Some(status.app?.key?.app)).collect())
        })
    };
    std::thread::scope(|scope| scope.spawn(list).join().expect("listing apps does not panic"))
}

fn option<'a>(command: &'a Command, long: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some(long))
}

fn leaf<'a>(command: &'a Command, matches: &'a ArgMatches) -> (&'a Command, &'a ArgMatches) {
    let inner = matches.subcommand().and_then(|(name, inner)| Some((command.find_subcommand(name)?, inner)));
    inner.map_or((command, matches), |(command, matches)| leaf(command, matches))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise `app rm shop --environment staging` would remove production.
    #[test]
    fn operand_that_names_an_app_excludes_the_option() {
        fn check(command: &Command, path: &str, unguarded: &mut Vec<String>) {
            command
                .get_subcommands()
                .for_each(|it| check(it, &format!("{path} {}", it.get_name()), unguarded));
            let Some(app) =
                option(command, "app").filter(|_| command.get_arguments().any(|it| it.get_id() == ID))
            else {
                return;
            };
            for operand in command.get_positionals() {
                let names_app =
                    operand.get_help().is_some_and(|it| it.to_string().contains("./nodectl.toml]"));
                let excludes = |a: &Arg, b: &Arg| command.get_arg_conflicts_with(a).contains(&b);
                if names_app && !excludes(app, operand) && !excludes(operand, app) {
                    unguarded.push(path.to_owned());
                }
            }
        }

        let mut root = crate::args::command();
        root.build();
        let mut unguarded = Vec::new();
        check(&root, "nodectl", &mut unguarded);
        assert_eq!(unguarded, [] as [&str; 0]);
    }
}
