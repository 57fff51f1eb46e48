//! Makes a printed command act on the cluster and the tenant of the command that printed it.
//!
//! Commands and servers write advice as plain `nodectl …`. `output`, `failure` and `json_failure` pass all text
//! through [`qualify`] or [`qualify_json`], which add the caller's global options. A command prints a
//! user's own text with [`Out::verbatim`](crate::output::Out::verbatim).

mod selection;
#[cfg(test)]
mod tests;

pub use selection::{Selection, cluster_name, select, select_tenant, with_client};

use crate::words::{command_name, starts_with_any};
use regex::Regex;
use serde_json::Value;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::LazyLock;

const PROGRAM: &str = "nodectl ";

/// The commands that act on this machine, or that select their clusters themselves.
const WITHOUT_OPTIONS: &[&str] = &[
    "cluster chaos",
    "cluster recover",
    "cluster restore",
    "completions",
    "context ls",
    "context rm",
    "context use",
    "dev",
    "init",
    "join",
    "man-pages",
    "node address",
    "node doctor",
    "node keys",
    "node run",
    "node service",
    "oci",
    "pipeline",
];
/// The commands that change a saved login.
const WITH_CONTEXT_ONLY: &[&str] = &["context set-tenant", "login"];

/// The words before a `nodectl` that is a noun, or a command for another user or machine.
const FOREIGN_PREFIXES: &[&str] = &["a", "an", "the", "one", "another", "sudo", "-u", "of that cluster:"];

/// The JSON fields that hold messages of nodectl. A list in `command` is a user's command.
const MESSAGE_FIELDS: &str = "advice cause command commands detail details error errors findings fix hint \
    last_failure lines message next note notes obstacle outcome problem problems progress reason refusals remedy \
    removal_effect step summary symptoms undo undo_command unplaced unplaced_before usage_unknown volume_obstacles \
    waiting waiting_for warning warnings why";
/// The JSON fields whose whole content is from a user.
const USER_FIELDS: &str = "config env labels pause settings silences values variables";

/// Each matches an app's output or a user's words within a message. They are separate, since their matches overlap.
static USER_TEXT: LazyLock<[Regex; 4]> = LazyLock::new(|| {
    let patterns = [
        r"(?s)its last lines:.*",
        r"(?m)^ *\| .*",
        r"(?:\(command:|exit(?:ed with)? status [0-9]+:|paused by \S+:).*",
        // The stored output of a server's deploy has the build's log before its error.
        r"(?s)\A.*?\nerror: ",
    ];
    patterns.map(|pattern| Regex::new(pattern).expect("a valid pattern"))
});
/// Matches the end of a command within a sentence, or the start of the words that it passes on.
static COMMAND_END: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"[`\n;|)]|&&|, | -- | nodectl ").expect("a valid pattern"));
/// The first words of all commands.
static NOUNS: LazyLock<BTreeSet<String>> =
    LazyLock::new(|| crate::args::command().get_subcommands().map(|it| it.get_name().to_owned()).collect());

/// The global options that a command accepts from its advisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Accepts {
    Nothing,
    Context,
    All,
}

/// Adds the caller's options to the commands in a text.
pub fn qualify(text: &str) -> String {
    if text.contains(PROGRAM) { Selection::current().qualify(text) } else { text.to_owned() }
}

/// The document with the caller's options in its messages. `None` if it needs no change.
pub fn qualify_json(json: &str) -> Option<Value> {
    if !json.contains(PROGRAM) {
        return None;
    }
    let original: Value = serde_json::from_str(json).ok()?;
    let mut qualified = original.clone();
    Selection::current().qualify_field("", &mut qualified);
    (qualified != original).then_some(qualified)
}

impl Selection {
    /// Adds the options to each command in a text, except within quotes and an app's output.
    pub fn qualify(&self, text: &str) -> String {
        if self.is_empty() {
            return text.to_owned();
        }

        let matches = USER_TEXT.iter().flat_map(|pattern| pattern.find_iter(text));
        let user_text: Vec<_> = matches.map(|found| found.range()).collect();
        let mut qualified = String::new();
        let mut copied = 0;
        for (start, _) in text.match_indices(PROGRAM) {
            if user_text.iter().any(|range| range.contains(&start)) || !may_start_command(&text[..start]) {
                continue;
            }
            let end = start + PROGRAM.len();
            qualified.push_str(&text[copied..end]);
            qualified.push_str(&self.missing_options(&text[end..]));
            copied = end;
        }
        qualified + &text[copied..]
    }

    /// The options for the command at the start of `rest`, each with a trailing space. Its own options win.
    fn missing_options(&self, rest: &str) -> String {
        let command = &rest[..COMMAND_END.find(rest).map_or(rest.len(), |end| end.start())];
        let has = |option: &str| command.split([' ', '=']).any(|word| word == option);
        if has("--context") || has("--addr") {
            return String::new();
        }

        let options = match accepted_options(command) {
            Accepts::Nothing => Vec::new(),
            Accepts::Context => vec![("--context", &self.context)],
            Accepts::All => {
                vec![("--context", &self.context), ("--addr", &self.address), ("--tenant", &self.tenant)]
            }
        };
        let mut text = String::new();
        for (option, value) in options {
            if let Some(value) = value.as_ref().filter(|_| !has(option)) {
                text += &format!("{option} {} ", shlex::try_quote(value).unwrap_or(value.into()));
            }
        }
        text
    }

    /// Adds the options to the messages in a JSON value. `name` is its field, or empty for a document.
    pub fn qualify_field(&self, name: &str, value: &mut Value) {
        let is_among = |fields: &str| fields.split(' ').any(|field| field == name);
        match value {
            _ if is_among(USER_FIELDS) => {}
            Value::String(text) if is_among(MESSAGE_FIELDS) => *text = self.qualify(text),
            Value::Array(items) if name != "command" => {
                items.iter_mut().for_each(|item| self.qualify_field(name, item));
            }
            Value::Object(fields) => fields.iter_mut().for_each(|(name, it)| self.qualify_field(name, it)),
            _ => {}
        }
    }
}

/// Whether a `nodectl` after this text can be a command for the reader to run here.
fn may_start_command(before: &str) -> bool {
    let line = before.rsplit('\n').next().unwrap_or_default();
    let is_coloured =
        line.rsplit_once("\x1b[").is_some_and(|(_, code)| code.len() <= 3 && code.ends_with('m'));
    let is_in_word = line.ends_with(|last: char| last.is_alphanumeric() || "/.-_='".contains(last));
    let is_quoted = line.matches('"').count() % 2 == 1;

    let lower_case = line.trim_end().to_lowercase();
    let is_foreign = FOREIGN_PREFIXES.iter().any(|prefix| {
        let start = lower_case.strip_suffix(prefix);
        start.is_some_and(|start| start.is_empty() || start.ends_with([' ', '`', '(']))
    });
    (is_coloured || !is_in_word) && !is_quoted && !is_foreign
}

/// `command` has the words after `nodectl`, and may go on as a sentence.
fn accepted_options(command: &str) -> Accepts {
    let words: Vec<OsString> =
        command.split([' ', '\x1b']).map(|it| it.trim_end_matches(['.', ',']).into()).collect();
    let name = current_name(&words);
    if starts_with_any(&name, WITH_CONTEXT_ONLY) {
        Accepts::Context
    } else if starts_with_any(&name, WITHOUT_OPTIONS) || !name.first().is_some_and(|it| NOUNS.contains(it)) {
        Accepts::Nothing
    } else {
        Accepts::All
    }
}

/// The [`command_name`] in today's names. Stored messages may have former ones.
fn current_name(words: &[OsString]) -> Vec<String> {
    command_name(&crate::former::translate(words))
}
