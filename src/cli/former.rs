//! The names that commands had before. Most only get an error that gives today's name; those in [`ACCEPTED`] run.

use crate::words::{command_name, command_positions, starts_with_any};
use clap::error::ErrorKind;
use std::ffi::OsString;

/// The former names that still run. The guides of 0.7 show `cp` and `top`. The others are in scripts that an earlier
/// nodectl wrote, or that it runs over SSH; `tests/cli/former_names.rs` says which.
const ACCEPTED: &[&str] = &["cp", "top", "doctor", "service install", "service uninstall", "token create"];

/// Each noun, with the former top-level commands that are now below it.
const MOVED: &[(&str, &str)] = &[
    ("app", "stop start top cp port-forward uptest validate"),
    ("rollout", "promote pause resume abort traffic"),
    ("job", "task"),
    ("git", "key repo"),
    ("image", "build stack registry"),
    ("node", "leave service doctor"),
    ("cluster", "upgrade simulate rebalance metrics log-sink log-retention restore recover chaos"),
    ("ingress", "route cert dns address outside"),
    ("network", "dependency"),
    ("user", "token oidc"),
];

/// Former names, after [`MOVED`] has been applied, and today's.
const RENAMED: &[(&str, &str)] = &[
    ("app apply", "apply"),
    ("backup", "backups export"),
    ("backups status", "backups show"),
    ("cluster status", "cluster show"),
    ("db create", "db add"),
    ("db status", "db show"),
    ("git repo connect", "git repo add"),
    ("git repo disconnect", "git repo rm"),
    ("image inspect", "image show"),
    ("image stack create", "image stack add"),
    ("import compose", "project convert"),
    ("import", "project convert"),
    ("ingress dns notify unset", "ingress dns notify rm"),
    ("ingress dns status", "ingress dns show"),
    ("ingress dns unset", "ingress dns rm"),
    ("node init", "init"),
    ("node join", "join"),
    ("node keys status", "node keys show"),
    ("pipeline status", "pipeline show"),
    ("preview create", "preview add"),
    ("project status", "project show"),
    ("tenant create", "tenant add"),
    ("user set-role", "user set"),
    ("user token create", "user token add"),
    ("user token revoke", "user token rm"),
    ("volume inspect", "volume show"),
];

/// Returns the words after `nodectl` as they are to be parsed.
///
/// # Errors
/// They use a former name that is not accepted.
pub fn resolve(words: &[OsString]) -> Result<Vec<OsString>, clap::Error> {
    let translated = translate(words);
    if translated == words || starts_with_any(&command_name(words), ACCEPTED) {
        return Ok(translated);
    }

    // The operands and options are left out, because they may hold a secret.
    let root = crate::args::command();
    let mut command = &root;
    let mut today = "nodectl".to_owned();
    for word in command_name(&translated) {
        let Some(inner) = command.find_subcommand(&word) else { break };
        command = inner;
        today = format!("{today} {word}");
    }
    let message = format!("this command has a new name\n\n  use `{today}`, with the same arguments\n");
    Err(clap::Error::raw(ErrorKind::InvalidSubcommand, message))
}

/// Gives the command in the words after `nodectl` today's name.
pub fn translate(words: &[OsString]) -> Vec<OsString> {
    let mut words = words.to_vec();
    if let Some(&first) = command_positions(&words).first()
        && let Some(noun) = words[first].to_str().and_then(noun_of)
    {
        words.insert(first, noun.into());
    }

    let name = command_name(&words);
    if let Some((former, today)) = RENAMED.iter().find(|(former, _)| starts_with_any(&name, &[former])) {
        let positions = &command_positions(&words)[..former.split(' ').count()];
        for &position in positions.iter().rev() {
            words.remove(position);
        }
        words.splice(positions[0]..positions[0], today.split(' ').map(OsString::from));
    }
    words
}

/// The noun that a former top-level command is now below.
pub fn noun_of(command: &str) -> Option<&'static str> {
    let moved = MOVED.iter().find(|(_, commands)| commands.split(' ').any(|moved| moved == command));
    moved.map(|(noun, _)| *noun)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_of_a_line_is_translated() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        for (typed, today) in [
            ("stop stop", "app stop stop"),
            ("--context stop token --tenant=a revoke t1", "--context stop user token rm --tenant=a t1"),
            ("node join 10.0.0.1", "join 10.0.0.1"),
            ("help dns notify unset", "help ingress dns notify rm"),
            ("backups restore shop/data", "backups restore shop/data"),
            ("run stop", "run stop"),
            ("exec -a shop -- stop", "exec -a shop -- stop"),
        ] {
            assert_eq!(translate(&words(typed)), words(today), "{typed}");
        }
    }
}
