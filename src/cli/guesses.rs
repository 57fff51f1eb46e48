//! Accepts the commands that users of other tools try first, such as `apps` or `config:set`, or points to
//! the right one. Only a command line that failed to parse is looked at, so no valid one changes meaning.

use super::words::command_positions;
use super::{args, former, help, json_failure};
use clap::error::{ContextKind, ErrorKind};
use clap::{ArgMatches, Command};
use std::ffi::OsString;

/// Other names of a command.
const SYNONYMS: &[(&str, &str)] = &[("env", "config"), ("info", "status"), ("log", "logs")];

/// Guesses that only get advice, because they delete something or take other arguments.
const ADVICE: &[(&[&str], &str)] = &[
    (&["destroy", "delete", "remove", "rm"], "to remove an app: nodectl app rm APP"),
    (&["logout"], "to delete a login from this machine: nodectl context rm NAME (see `nodectl context ls`)"),
    (
        &["ssh", "shell", "console"],
        "for a shell in an instance: nodectl exec APP sh; in a new one: nodectl run -a APP sh",
    ),
    (&["create", "launch", "up"], "the first deploy creates an app: nodectl deploy"),
    (&["ls", "list"], "to list apps: nodectl app ls"),
    (
        &["get"],
        "to list apps: nodectl app ls; an app's instances: nodectl status APP; nodes: nodectl node ls",
    ),
    (
        &["describe", "inspect", "show"],
        "to show an app: nodectl status APP; its problems: nodectl why APP; a node: nodectl node show NODE",
    ),
    (&["tail"], "to follow an app's output: nodectl logs -f APP"),
    (&["pull"], "to pull an image: nodectl image pull NAME"),
    (
        &["push"],
        "to deploy this directory: nodectl deploy; to upload an image archive: nodectl image load FILE",
    ),
    (&["down", "kill"], "to stop an app: nodectl app stop APP; to remove it: nodectl app rm APP"),
    (
        &["edit", "set"],
        "to change an app's settings: nodectl app set KEY=VALUE; its variables: nodectl config set KEY=VALUE",
    ),
    (&["whoami"], "to show your user: nodectl user whoami"),
];

/// Other verbs for the same thing, below any noun.
const VERBS: &[(&[&str], &str)] =
    &[(&["list"], "ls"), (&["status", "inspect", "info", "describe"], "show"), (&["create", "new"], "add")];

/// Parses a command line, whose first word is the program.
pub(super) fn matches(mut line: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let error = match guess_command(&line) {
        Err(error) if error.use_stderr() => error,
        parsed => return parsed,
    };

    // `--json` stands for `--output=json`, unless the command has no `--output` or takes a file there.
    let mut options = line.iter_mut().take_while(|word| **word != "--");
    let Some(flag) = options.find(|word| **word == "--json") else { return Err(error) };
    *flag = "--output=json".into();
    let is_about_output = |again: &clap::Error| {
        again.kind() == ErrorKind::UnknownArgument
            && again.get(ContextKind::InvalidArg).is_some_and(|flag| flag.to_string().starts_with("--output"))
    };
    match guess_command(&line) {
        Ok(matches) if json_failure::selects_json(&matches) => Ok(matches),
        Err(again) if !is_about_output(&again) => Err(again),
        _ => Err(error),
    }
}

fn guess_command(line: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let words = line.get(1..).unwrap_or_default();
    let is_help = |word: &OsString| ["help", "--help", "-h"].iter().any(|help| word == help);
    if words.iter().any(|word| word == "--all") && words.iter().all(|word| word == "--all" || is_help(word)) {
        return help::full_command().try_get_matches_from(["nodectl", "--help"]);
    }

    let words = &former::resolve(words)?;
    let error = match parse(words) {
        Err(error) if error.use_stderr() => error,
        parsed => return parsed,
    };
    let Some(&position) = command_positions(words).first() else { return Err(error) };
    let (options, typed) = words.split_at(position);
    let Some(typed) = typed.iter().map(|word| Some(word.to_str()?.to_owned())).collect::<Option<Vec<_>>>()
    else {
        return Err(error);
    };
    let attempt = |command: &[String]| {
        parse(&options.iter().cloned().chain(command.iter().map(OsString::from)).collect::<Vec<_>>())
    };

    let corrected = correct(&args::command(), &typed).unwrap_or(typed);
    attempt(&corrected).or_else(|error| {
        let advised =
            advice(&corrected, &error).map(|text| clap::Error::raw(error.kind(), format!("{text}\n")));
        match with_usual_verb(&corrected, &error).map(|command| attempt(&command)) {
            Some(Err(again)) if again.kind() == ErrorKind::InvalidSubcommand => Err(advised.unwrap_or(error)),
            retried => retried.unwrap_or(Err(advised.unwrap_or(error))),
        }
    })
}

/// Parses the words after `nodectl`.
fn parse(words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let mut line = [&[OsString::from("nodectl")][..], words].concat();
    crate::environment::resolve(args::command, &mut line)?;
    help::command().try_get_matches_from(line)
}

/// Replaces an unknown verb with its synonym: `node keys inspect` is `node keys show`.
fn with_usual_verb(typed: &[String], error: &clap::Error) -> Option<Vec<String>> {
    let unknown = error.get(ContextKind::InvalidSubcommand)?.to_string();
    let (_, verb) = VERBS.iter().find(|(others, _)| others.contains(&unknown.as_str()))?;
    let mut words = typed.to_vec();
    *words.iter_mut().skip(1).find(|word| **word == unknown)? = (*verb).to_owned();
    Some(words)
}

/// The command that `typed` most likely means.
fn correct(root: &Command, typed: &[String]) -> Option<Vec<String>> {
    let (first, rest) = typed.split_first()?;
    let mut words: Vec<&str> = first.split(':').chain(rest.iter().map(String::as_str)).collect();
    // Heroku's `ps:scale` and `ps:restart`.
    if first.starts_with("ps:") {
        words.remove(0);

        // The operand of `ps:stop worker` is a process, but `stop` would take it for an app.
        let has_operand =
            words.windows(2).any(|pair| !matches!(pair[0], "-a" | "--app") && !pair[1].starts_with('-'));
        if has_operand && words[0] != "scale" {
            return None;
        }
    }

    let name = SYNONYMS.iter().find(|(other, _)| *other == words[0]).map_or(words[0], |(_, name)| name);
    let singular = || find(root, name.strip_suffix('s')?).filter(|it| it.has_subcommands());
    let command = find(root, name).or_else(singular)?;
    let is_other_name = words[0] != command.get_name();
    words[0] = command.get_name();

    let has_app = words.iter().any(|word| is_app_flag(word));
    let list = if words[0] == "config" { "show" } else { "ls" };
    let can_list = command.find_subcommand(list).is_some();
    let has_verb = words[1..].iter().any(|word| command.find_subcommand(word).is_some());
    match words.get(1).copied() {
        None if can_list && is_other_name => words.push(list),
        Some(flag) if can_list && flag.starts_with('-') && (is_other_name || has_app) && !has_verb => {
            words.insert(1, list);
        }
        Some("ls" | "list") if can_list && has_app => words[1] = list,
        // With an app, `config rm` cannot mean a config set.
        Some("rm") if words[0] == "config" && has_app => words[1] = "unset",
        Some("unset") if words[0] == "secret" => words[1] = "rm",
        _ => {}
    }

    // A list of one app is its status.
    if matches!(words[..], ["app", "describe" | "info" | "show" | "status", ..])
        || has_app && words.starts_with(&["app", "ls"])
    {
        words.remove(0);
        words[0] = "status";
    }
    Some(former::noun_of(words[0]).into_iter().chain(words).map(str::to_owned).collect())
}

/// Finds a command that other tools have at the top level, such as `cert`, also below its noun.
fn find<'a>(root: &'a Command, name: &str) -> Option<&'a Command> {
    match former::noun_of(name) {
        Some(noun) => root.find_subcommand(noun)?.find_subcommand(name),
        None => root.find_subcommand(name),
    }
}

fn advice(typed: &[String], error: &clap::Error) -> Option<String> {
    if error.kind() == ErrorKind::UnknownArgument {
        let flag = error.get(ContextKind::InvalidArg)?.to_string();
        let usage = error.get(ContextKind::Usage)?;
        return matches!(flag.as_str(), "-a" | "--app").then(|| {
            format!("{flag} does not apply here: this command is not about a single app\n\n{usage}")
        });
    }

    // On Heroku, `--tail` takes no number and follows the log.
    let is_bad_value = matches!(error.kind(), ErrorKind::InvalidValue | ErrorKind::ValueValidation);
    if is_bad_value && error.get(ContextKind::InvalidArg)?.to_string().starts_with("--tail ") {
        return Some(
            "--tail takes a number of lines, such as --tail 100\n  to stream new lines: -f (--follow)".into(),
        );
    }

    if is_bad_value && error.get(ContextKind::InvalidArg)?.to_string() == "<ENGINE>" {
        let engine = error.get(ContextKind::InvalidValue)?.to_string().to_lowercase();
        return ["mysql", "mariadb"].contains(&engine.as_str()).then(|| {
            format!(
                "{engine} is not a managed engine: those are postgres and valkey\n  to run MariaDB as an app, with \
                 backups: deploy examples/mariadb from nodectl's source (see docs/mariadb.md)"
            )
        });
    }

    let word = error.get(ContextKind::InvalidSubcommand)?.to_string();
    let is_about_apps = typed.first().is_some_and(|first| *first == word || first == "app");
    let (_, text) = ADVICE.iter().find(|(guesses, _)| is_about_apps && guesses.contains(&word.as_str()))?;
    Some(format!("there is no command {word:?}\n  {text}"))
}

/// A hint for the operand of `deploy` that is no directory, unless it can only be a path.
pub(crate) fn for_missing_directory(operand: &str) -> Option<String> {
    let quoted = shlex::try_quote(operand).ok().filter(|_| !operand.starts_with(['.', '/', '~']))?;
    Some(if operand.contains("://") || operand.ends_with(".git") {
        format!("to deploy a repository: nodectl deploy --repo {quoted}")
    } else {
        format!("to deploy an image: nodectl deploy --image {quoted}")
    })
}

fn is_app_flag(word: &str) -> bool {
    matches!(word, "-a" | "--app") || word.starts_with("--app=")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names of the parsed command, or the error.
    fn parse(line: &str) -> Result<String, String> {
        let line = format!("nodectl {line}").split(' ').map(OsString::from).collect();
        let parsed = matches(line).map_err(|error| error.to_string())?;
        let commands = std::iter::successors(parsed.subcommand(), |(_, inner)| inner.subcommand());
        Ok(commands.map(|(name, _)| name).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn mysql_points_to_the_example() {
        for line in ["db add mysql shop", "db add MariaDB"] {
            assert!(parse(line).unwrap_err().contains("examples/mariadb"), "{line}");
        }
        assert!(parse("db add mongo shop").unwrap_err().contains("postgres, valkey"));
    }

    #[test]
    fn usual_guesses_are_accepted() {
        for (line, command) in [
            ("apps", "app ls"),
            ("--context eu apps -o json", "app ls"),
            ("apps list", "app ls"),
            ("apps:info -a shop", "status"),
            ("app ls -a shop", "status"),
            ("config -a shop", "config show"),
            ("config ls --app=shop", "config show"),
            ("config list", "config ls"),
            ("config:set A=1 -a shop", "config set"),
            ("ps:scale web=2", "scale"),
            ("ps:restart -a shop", "restart"),
            ("secrets -a shop", "secret ls"),
            ("domains -a shop", "domain ls"),
            ("rollback shop", "rollback"),
            ("app show shop", "status"),
            ("config rm KEY -a shop", "config unset"),
            ("secret unset KEY", "secret rm"),
            ("ingress cert list", "ingress cert ls"),
            ("certs", "ingress cert ls"),
            ("ps:stop -a shop", "app stop"),
            ("db inspect main", "db show"),
            ("node describe node-1", "node show"),
            ("domain create example.com", "domain add"),
        ] {
            assert_eq!(parse(line).as_deref(), Ok(command), "{line}");
        }
    }

    #[test]
    fn image_or_repository_in_place_of_a_directory_gets_its_flag() {
        assert!(for_missing_directory("nginx:1.27").unwrap().ends_with("deploy --image nginx:1.27"));
        assert!(for_missing_directory("https://example.com/shop").unwrap().contains("deploy --repo "));
        assert_eq!(for_missing_directory("./shop"), None);
    }

    #[test]
    fn other_guesses_get_advice() {
        for (line, advice) in [
            ("destroy shop", "nodectl app rm APP"),
            ("apps:destroy shop", "nodectl app rm APP"),
            ("logout", "nodectl context rm"),
            ("node ls -a shop", "not about a single app"),
            ("ps:stop worker", "ps:stop"),
            ("deplyo", "deploy"),
            ("get pods", "nodectl app ls"),
            ("describe shop", "nodectl status APP"),
            ("logs --tail", "--follow"),
            ("logs --tail shop", "--follow"),
            ("logs --tail -a shop", "--follow"),
        ] {
            let error = parse(line).expect_err(line);
            assert!(error.contains(advice), "{line}: {error}");
        }
    }
}
