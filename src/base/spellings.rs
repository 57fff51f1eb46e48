//! The two spellings of commands: the declared one, which every release accepts, and the visible one, which help
//! and the manual use. The CLI and the dashboard show the messages of nodes through [`respell`].

use std::ffi::OsString;

/// Declared and visible spellings, applied in this order. A command moves with its subcommands.
pub const SPELLINGS: &[(&str, &str)] = &[
    ("backups status", "backups show"),
    ("cluster status", "cluster show"),
    ("db create", "db add"),
    ("db status", "db show"),
    ("dns notify unset", "dns notify rm"),
    ("dns status", "dns show"),
    ("dns unset", "dns rm"),
    ("image inspect", "image show"),
    ("node keys status", "node keys show"),
    ("pipeline status", "pipeline show"),
    ("preview create", "preview add"),
    ("project status", "project show"),
    ("repo connect", "repo add"),
    ("repo disconnect", "repo rm"),
    ("stack create", "stack add"),
    ("tenant create", "tenant add"),
    ("token create", "token add"),
    ("token revoke", "token rm"),
    ("user set-role", "user set"),
    ("volume inspect", "volume show"),
    ("stop", "app stop"),
    ("start", "app start"),
    ("top", "app top"),
    ("cp", "app cp"),
    ("port-forward", "app port-forward"),
    ("uptest", "app uptest"),
    ("validate", "app validate"),
    ("promote", "rollout promote"),
    ("pause", "rollout pause"),
    ("resume", "rollout resume"),
    ("abort", "rollout abort"),
    ("traffic", "rollout traffic"),
    ("task", "job task"),
    ("key", "git key"),
    ("repo", "git repo"),
    ("import compose", "project convert"),
    ("build", "image build"),
    ("stack", "image stack"),
    ("registry", "image registry"),
    ("leave", "node leave"),
    ("service", "node service"),
    ("doctor", "node doctor"),
    ("upgrade", "cluster upgrade"),
    ("simulate", "cluster simulate"),
    ("rebalance", "cluster rebalance"),
    ("metrics", "cluster metrics"),
    ("log-sink", "cluster log-sink"),
    ("log-retention", "cluster log-retention"),
    ("restore", "cluster restore"),
    ("recover", "cluster recover"),
    ("chaos", "cluster chaos"),
    ("backup", "backups export"),
    ("route", "ingress route"),
    ("cert", "ingress cert"),
    ("dns", "ingress dns"),
    ("address", "ingress address"),
    ("outside", "ingress outside"),
    ("dependency", "network dependency"),
    ("token", "user token"),
    ("oidc", "user oidc"),
];

/// Further spellings that are accepted but not shown, each with its declared spelling.
const ALIASES: [(&str, &str); 3] = [("node init", "init"), ("node join", "join"), ("app apply", "apply")];

/// The options that may precede a command. Each takes a value.
const GLOBAL_OPTIONS: [&str; 3] = ["--addr", "--context", "--tenant"];

/// Translates the words after `nodectl` to their declared spelling.
pub fn to_declared(words: &[OsString]) -> Vec<OsString> {
    translate(words, SPELLINGS.iter().rev().map(|&(declared, visible)| (visible, declared)).chain(ALIASES))
}

/// Translates the words after `nodectl` to their visible spelling.
pub fn to_visible(words: &[OsString]) -> Vec<OsString> {
    translate(words, ALIASES.into_iter().chain(SPELLINGS.iter().copied()))
}

/// Gives the commands in a message their visible spelling. Nodes suggest the declared one, because clients of
/// every release know it, and because some messages are stored in the cluster's state.
pub fn respell(text: &str) -> String {
    // The rest is an app's own output.
    if let Some((message, log)) = text.split_once("its last lines:") {
        return format!("{}its last lines:{log}", respell(message));
    }

    let mut parts = text.split("nodectl ");
    let mut respelled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        // "This is not a nodectl backup" names no command.
        let before = respelled.trim_end_matches(' ');
        let is_command = before.is_empty()
            || before.ends_with(['\n', '`', ':', '(', '&', '|', ';'])
            || ["sudo", " or", " then", "run", "see"].iter().any(|word| before.ends_with(word));
        let end = part.find(|c: char| !is_command || !(c.is_ascii_alphanumeric() || "-_ ".contains(c)));
        let (command, rest) = part.split_at(end.unwrap_or(part.len()));

        let words: Vec<OsString> = command.split(' ').map(OsString::from).collect();
        let command = to_visible(&words).join(std::ffi::OsStr::new(" "));
        respelled += &format!("nodectl {}{rest}", command.display());
    }
    respelled
}

/// The positions of the words that may name a command: those before its own options, except `help`.
pub fn command_positions(words: &[OsString]) -> Vec<usize> {
    let mut positions = Vec::new();
    let mut position = 0;
    while let Some(word) = words.get(position).and_then(|word| word.to_str()) {
        if GLOBAL_OPTIONS.contains(&word) {
            position += 1;
        } else if !word.starts_with('-') {
            positions.extend((word != "help").then_some(position));
        } else if !word.split_once('=').is_some_and(|(option, _)| GLOBAL_OPTIONS.contains(&option)) {
            break;
        }
        position += 1;
    }
    positions
}

fn translate(words: &[OsString], rules: impl Iterator<Item = (&'static str, &'static str)>) -> Vec<OsString> {
    let mut positions = command_positions(words);
    let mut words = words.to_vec();
    for (from, to) in rules {
        let noun = positions.first().map(|&first| words[first].as_encoded_bytes());
        if !noun.is_some_and(|noun| from.as_bytes().starts_with(noun)) {
            continue;
        }

        let matched =
            positions.iter().zip(from.split(' ')).take_while(|&(&at, word)| words[at] == word).count();
        if matched == from.split(' ').count() {
            let last = positions[matched - 1];
            words.splice(last..=last, to.split(' ').map(OsString::from));
            for &position in positions[..matched - 1].iter().rev() {
                words.remove(position);
            }
            positions = command_positions(&words);
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_of_a_line_is_translated() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        for (typed, declared) in [
            ("app stop stop", "stop stop"),
            ("--context app user --tenant=a token rm t1", "--context app --tenant=a token revoke t1"),
            ("token add", "token create"),
            ("node join 10.0.0.1", "join 10.0.0.1"),
            ("git repo connect URL", "repo connect URL"),
            ("ingress help dns notify rm", "help dns notify unset"),
            ("run app stop", "run app stop"),
            ("exec -a shop -- app stop", "exec -a shop -- app stop"),
        ] {
            assert_eq!(to_declared(&words(typed)), words(declared), "{typed}");
        }
    }

    #[test]
    fn messages_suggest_the_visible_spelling() {
        for (text, expected) in [
            ("see `nodectl dns status`.", "see `nodectl ingress dns show`."),
            (
                "next: nodectl resume a, or nodectl abort a",
                "next: nodectl rollout resume a, or nodectl rollout abort a",
            ),
            ("  nodectl backup x.nodectl-backup   # x", "  nodectl backups export x.nodectl-backup   # x"),
            ("`nodectl app stop`, `nodectl status top`", "`nodectl app stop`, `nodectl status top`"),
            ("this file is not a nodectl backup", "this file is not a nodectl backup"),
            ("its last lines:\nnodectl backup failed", "its last lines:\nnodectl backup failed"),
        ] {
            assert_eq!(respell(text), expected);
        }
    }
}
