//! Turns the remedies in the server's messages, which are written for a terminal, into controls.
//!
//! | In a message | In the browser |
//! |---|---|
//! | A flag of the open dialog | The label of its box or field |
//! | A command that `commands` knows | A button that opens its dialog, filled in, or a link to its page |
//! | Any other command or flag | Its clause is left out, and the caller folds the whole message away |

use super::commands::{self, Link};
use super::form::{Form, field_name};
use super::is_offered;
use crate::pages::Context;
use crate::widgets::{self, with_local_times};
use crate::{scope, wording};
use maud::{Html, html};

/// A clause begins with one of these. Longer ones come first.
const SEPARATORS: [&str; 6] = ["; fix: ", ", or ", "; ", ": ", ". ", "\n"];
/// A flag after any other word is quoted from somebody's output, as in `unrecognized option --fast`.
const WORDS_BEFORE_ADVICE: [&str; 15] = [
    "add", "and", "for", "give", "only", "or", "out", "pass", "remove", "repeat", "see", "use", "which",
    "with", "without",
];
/// A sentence about nodectl itself goes on with a verb instead.
const FIRST_WORDS_OF_COMMANDS: [&str; 12] = [
    "--tenant", "app", "backups", "db", "deploy", "git", "ingress", "node", "project", "rollback", "tenant",
    "volume",
];

/// A message in the browser's terms.
pub(super) struct Translated {
    pub html: Html,
    /// It lacks a command or a flag of the original.
    pub is_shortened: bool,
}

/// A message of a page or a toast. If it had to be shortened, the original follows under Details.
pub(crate) fn render(context: &Context, text: &str) -> Html {
    with_details(&translate(context, &quote_commands(&wording::for_browser(text))), text)
}

pub(super) fn with_details(translated: &Translated, original: &str) -> Html {
    html! {
        (translated.html)
        @if translated.is_shortened { details { summary { "Details" } (widgets::prose(original)) } }
    }
}

/// A message of the open dialog.
pub(super) fn in_dialog(form: &Form, text: &str) -> Translated {
    translate(&form.context(), &name_controls(form, text))
}

/// Replaces the dialog's flags with the labels of its controls, and also a command that only adds such flags.
pub(super) fn name_controls(form: &Form, text: &str) -> String {
    let text = form.reword(&quote_commands(text));
    let mut named = String::new();
    for (index, piece) in text.split('`').enumerate() {
        if index % 2 == 0 {
            named.push_str(piece);
        } else if let Some(labels) = commands::find(piece).and_then(|link| boxes_for(form, &link)) {
            replace_verb(&mut named, "tick ");
            named.push_str(&labels);
        } else {
            named.push_str(&format!("`{piece}`"));
        }
    }
    named
}

/// The labels of the boxes that make the open dialog do what `link` does.
fn boxes_for(form: &Form, link: &Link) -> Option<String> {
    let context = form.context();
    if link.action() != context.path.rsplit('/').next() {
        return None;
    }

    let mut labels = Vec::new();
    for (name, value) in &link.parameters {
        let present = context.field(name);
        // A command has `v3` for the release 3.
        if present != value && Some(present) != value.strip_prefix('v') {
            let control =
                form.controls.iter().find(|it| it.verb == "tick" && field_name(&it.flag) == *name)?;
            labels.push(format!("“{}”", control.label));
        }
    }
    (!labels.is_empty()).then(|| labels.join(" and "))
}

fn translate(context: &Context, text: &str) -> Translated {
    let short = shorten(text, &|command| control(context, command).is_some());

    let mut pieces: Vec<Html> = Vec::new();
    let mut sentence = String::new();
    for (index, piece) in short.split('`').enumerate() {
        if index % 2 == 0 {
            piece.clone_into(&mut sentence);
            continue;
        }
        let control = control(context, piece);
        if control.is_some() {
            replace_verb(&mut sentence, "use ");
        }
        pieces.push(
            html! { (with_local_times(&sentence)) @if let Some(control) = &control { (control) } @else { code { (piece) } } },
        );
        sentence.clear();
    }

    Translated {
        html: html! { @for piece in &pieces { (piece) } (with_local_times(&sentence)) },
        is_shortened: short != text,
    }
}

/// Nobody runs a box or a button.
fn replace_verb(text: &mut String, verb: &str) {
    if let Some(start) = text.strip_suffix("run ").map(str::len) {
        text.replace_range(start.., verb);
    }
}

/// The controls for a command, or for each step of a chain. `None` if a step has none that the viewer may use.
fn control(context: &Context, command: &str) -> Option<Html> {
    let steps: Vec<Html> =
        command.split(" && ").map(|step| control_of_step(context, step)).collect::<Option<_>>()?;
    Some(html! { @for (index, step) in steps.iter().enumerate() { @if index > 0 { ", then " } (step) } })
}

fn control_of_step(context: &Context, command: &str) -> Option<Html> {
    let link = commands::find(command)?;
    let parameters: Vec<(&str, &str)> =
        link.parameters.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let is_elsewhere = !link.tenant.is_empty() && link.tenant != context.scope().tenant;
    let url = |parameters: &[(&str, &str)]| {
        let url = widgets::url(&link.path, parameters);
        if is_elsewhere { scope::url(&link.tenant, url.trim_start_matches("/ui/")) } else { url }
    };

    match link.action() {
        Some(action) => is_offered(action, &parameters, context).then(
            || html! { button type="button" class="remedy" data-dialog=(url(&parameters)) { (link.label) } },
        ),
        None => {
            // `why` also takes the name of a node.
            let is_known =
                is_elsewhere || link.parameters.get("app").is_none_or(|app| context.app(app).is_some());
            let is_allowed = link.path != "nodes" || context.identity().is_administrator;
            (is_known && is_allowed).then(|| html! { a href=(url(&[])) { (link.label) } })
        }
    }
}

/// Puts backticks around a command that ends its line, as in `to undo: nodectl rollback shop v3`.
fn quote_commands(text: &str) -> String {
    let quote = |line: &str| {
        let is_command =
            |command: &str| FIRST_WORDS_OF_COMMANDS.contains(&command.split(' ').nth(1).unwrap_or_default());
        match line.find("nodectl ").map(|start| line.split_at(start)) {
            Some((lead, command)) if is_command(command) && !line.contains('`') => {
                format!("{}`{command}`", lead.replace("run: ", "run "))
            }
            _ => line.to_owned(),
        }
    };
    Vec::from_iter(text.lines().map(quote)).join("\n")
}

/// Leaves out the parentheses and clauses that need a terminal. The first clause has the cause, so it stays.
fn shorten(text: &str, has_control: &dyn Fn(&str) -> bool) -> String {
    let needs_terminal = |part: &str| without_terminal(part, has_control) != part;

    let mut kept = String::new();
    for (separator, part) in split_outside_code(text, &[" ("]) {
        match part.split_once(')') {
            Some((aside, rest)) if !separator.is_empty() && needs_terminal(aside) => kept.push_str(rest),
            _ => kept.extend([separator, part]),
        }
    }

    let mut short = String::new();
    let mut dropped_separator = None;
    for (separator, clause) in split_outside_code(&kept, &SEPARATORS) {
        if separator.is_empty() {
            short = without_terminal(clause, has_control);
        } else if needs_terminal(clause) {
            dropped_separator.get_or_insert(separator);
        } else {
            // An alternative to a dropped clause takes its place.
            let dropped = dropped_separator.take().unwrap_or(separator);
            short.extend([if separator == ", or " { dropped } else { separator }, clause]);
        }
    }
    short
}

/// Each part with the separator before it, which is empty for the first.
fn split_outside_code<'a>(text: &'a str, separators: &[&'static str]) -> Vec<(&'static str, &'a str)> {
    let mut parts = Vec::new();
    let mut separator = "";
    let mut start = 0;
    let mut is_in_code = false;
    for (index, character) in text.char_indices() {
        is_in_code ^= character == '`';
        if is_in_code || index < start {
            continue;
        }
        if let Some(&next) = separators.iter().find(|it| text[index..].starts_with(**it)) {
            parts.push((separator, &text[start..index]));
            separator = next;
            start = index + next.len();
        }
    }
    parts.push((separator, &text[start..]));
    parts
}

/// Replaces each command without a control, and each advised flag, with plain words.
fn without_terminal(clause: &str, has_control: &dyn Fn(&str) -> bool) -> String {
    let mut plain = String::new();
    for (index, piece) in clause.split('`').enumerate() {
        if index % 2 == 0 {
            plain.push_str(&without_flags(piece));
        } else if (piece.starts_with("nodectl ") || piece.starts_with("--")) && !has_control(piece) {
            replace_verb(&mut plain, "use ");
            plain.push_str("the CLI");
        } else {
            plain.push_str(&format!("`{piece}`"));
        }
    }
    // A stray backtick has no partner.
    plain.truncate(plain.len() - usize::from(clause.matches('`').count() % 2 == 1 && plain.ends_with('`')));
    plain
}

fn without_flags(text: &str) -> String {
    let mut words = Vec::new();
    let mut is_advice = true;
    for word in text.split(' ') {
        let name = word.strip_prefix("--").filter(|name| name.starts_with(char::is_alphabetic));
        match name {
            Some(name) if is_advice => {
                let bare = name.trim_end_matches(|c: char| !c.is_alphanumeric());
                words.push(format!("“{}”{}", bare.replace('-', " "), &name[bare.len()..]));
            }
            _ => {
                is_advice = WORDS_BEFORE_ADVICE.contains(&word);
                words.push(word.to_owned());
            }
        }
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_for_a_terminal_is_left_out_and_the_cause_stays() {
        for (message, expected) in [
            ("there is no secret x: see `nodectl secret ls`", "there is no secret x"),
            (
                "it is stopped: run `nodectl app start shop` first",
                "it is stopped: run `nodectl app start shop` first",
            ),
            ("it is busy (`nodectl job ls`), so wait (a minute)", "it is busy, so wait (a minute)"),
            ("it is full: run `nodectl image gc`, or add a disk", "it is full: add a disk"),
            (
                "it failed; fix: use --pull; to stop, run `nodectl app stop shop`",
                "it failed; to stop, run `nodectl app stop shop`",
            ),
            ("not deployed: no volume\nto consent, use --accept left-volume", "not deployed: no volume"),
            ("it is held at 3 by `nodectl scale`", "it is held at 3 by the CLI"),
            (
                "--endpoint, --region and --ca are for a bucket",
                "“endpoint”, “region” and “ca” are for a bucket",
            ),
            ("build failed: unrecognized option --fast", "build failed: unrecognized option --fast"),
            ("line 1: a stray ` here", "line 1: a stray ` here"),
        ] {
            assert_eq!(shorten(message, &|command| commands::find(command).is_some()), expected);
        }
    }

    #[test]
    fn a_command_without_backticks_is_recognized_and_a_sentence_about_nodectl_is_not() {
        assert_eq!(
            quote_commands("to undo: nodectl rollback shop v3"),
            "to undo: `nodectl rollback shop v3`"
        );
        assert_eq!(quote_commands("PORT: nodectl sets this variable"), "PORT: nodectl sets this variable");
    }
}
