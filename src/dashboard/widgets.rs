//! Pieces of HTML that several pages use. maud escapes every value in them.

use super::states::{State, Tone};
use maud::{Html, html};
use nodectl_model::finding::{Finding, Level};
use nodectl_proto::v1;
use tonic::Status;

pub(super) use nodectl_model::resources::Bytes;

/// Longer tables show their most important rows, and a filter finds the others.
pub(super) const ROWS_MAX: usize = 100;

pub(super) fn badge((tone, word): (Tone, &str)) -> Html {
    html! { span class={ "badge " (tone.name()) } { i {} (word) } }
}

pub(super) fn app_badge(status: &nodectl_proto::v1::AppStatus) -> Html {
    let (tone, label) = crate::states::app(status);
    badge((tone, &label))
}

pub(super) fn word_badge(word: &str) -> Html {
    badge((Tone::of(word), &word.replace('_', " ")))
}

pub(super) fn outcome(has_passed: bool) -> State {
    if has_passed { (Tone::Ready, "passed") } else { (Tone::Failed, "failed") }
}

pub(super) fn section(title: &str, actions: Html, body: Html) -> Html {
    html! { section { header { h2 { (title) } div class="actions" { (actions) } } (body) } }
}

pub(super) fn heading(title: &str, details: Html, actions: Html) -> Html {
    html! {
        div class="heading" { h1 { (title) } div class="facts" { (details) } div class="actions" { (actions) } }
    }
}

/// The first rows as a table, or `empty` if there are none. A row is a `tr` with an id.
pub(super) fn table(columns: &[&str], empty: &str, rows: &mut dyn ExactSizeIterator<Item = Html>) -> Html {
    let total = rows.len();
    html! {
        @if total == 0 {
            p class="empty" { (empty) }
        } @else {
            div class="scroll" tabindex="0" {
                table {
                    thead { tr { @for column in columns {
                        th scope="col" {
                            @if column.is_empty() { span class="hidden" { "Actions" } } @else { (column) }
                        }
                    } } }
                    tbody { @for row in rows.take(ROWS_MAX) { (row) } }
                }
            }
            (omitted(total, ROWS_MAX))
        }
    }
}

pub(super) fn omitted(total: usize, shown: usize) -> Html {
    html! { @if total > shown { p class="dim omitted" { "Showing " (shown) " of " (total) "." } } }
}

pub(super) fn list(lines: &[String]) -> Html {
    html! {
        @if !lines.is_empty() {
            ul class="lines" { @for line in lines.iter().take(ROWS_MAX) { li { (prose(line)) } } }
        }
        (omitted(lines.len(), ROWS_MAX))
    }
}

/// A message from the API, with its `commands` set as code, and its other times in the browser's zone.
pub(super) fn prose(text: &str) -> Html {
    let text = crate::wording::for_browser(text);
    html! { @for (index, piece) in text.split('`').enumerate() { @if index % 2 == 1 { code { (piece) } } @else { (with_local_times(piece)) } } }
}

/// A time after a flag is part of a command, and stays as it is.
pub(super) fn with_local_times(text: &str) -> Html {
    let mut parts = Vec::new();
    let mut follows_flag = false;
    for word in text.split_inclusive(char::is_whitespace) {
        let bare = word.trim_matches(|c: char| !c.is_ascii_alphanumeric());
        let at =
            if bare.ends_with('Z') && !follows_flag { bare.parse::<jiff::Timestamp>().ok() } else { None };
        let at_ms = at.and_then(|at| u64::try_from(at.as_millisecond()).ok());
        parts.push(match (at_ms, word.split_once(bare)) {
            (Some(at_ms), Some((before, after))) => html! { (before) (local_time(at_ms)) (after) },
            _ => html! { (word) },
        });
        follows_flag = word.starts_with("--");
    }
    html! { @for part in &parts { (part) } }
}

pub(super) fn is_warning(line: &str) -> bool {
    Finding::of_note("", line).level == Level::Warning
}

pub(super) fn as_warning(text: &str) -> String {
    Finding { level: Level::Warning, ..Finding::of_note("", text) }.to_note()
}

/// The lines of a result, with its warnings as banners.
pub(super) fn message(text: &str) -> Html {
    html! { @for line in text.lines() { p class=[is_warning(line).then_some("banner")] { (prose(line)) } } }
}

/// A field for a name, an address or a quantity.
pub(super) fn input(label: &str, name: &str, value: &str, placeholder: &str, is_required: bool) -> Html {
    html! { label {
        (label) input name=(name) value=(value) placeholder=(placeholder) required[is_required] spellcheck="false"
            autocomplete="off" autocapitalize="off";
    } }
}

pub(super) fn secret_input(label: &str, name: &str, placeholder: &str) -> Html {
    html! { label {
        (label) input class="secret" name=(name) placeholder=(placeholder) spellcheck="false" autocomplete="off"
            autocapitalize="off";
    } }
}

/// A failed read takes the place of its section, not of the page.
pub(super) fn unavailable(error: &Status) -> Html {
    html! { p class="empty" { (badge((Tone::Degraded, "unavailable"))) " " (prose(error.message())) } }
}

/// The browser rewrites it as an age.
pub(super) fn time(at_ms: u64) -> Html {
    html! { time datetime=(rfc_3339(at_ms)) { (rfc_3339(at_ms)) } }
}

/// The browser rewrites it in its own zone.
pub(super) fn local_time(at_ms: u64) -> Html {
    html! { time datetime=(rfc_3339(at_ms)) data-local { (rfc_3339(at_ms)) } }
}

/// The local time and the age, for a moment that somebody chooses among others.
pub(super) fn moment(at_ms: u64) -> Html {
    html! { (local_time(at_ms)) " " span class="dim" { (time(at_ms)) } }
}

pub(super) fn rfc_3339(at_ms: u64) -> String {
    let at = i64::try_from(at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    format!("{:.0}", at.unwrap_or(jiff::Timestamp::MAX))
}

/// `/ui/PATH?NAME=VALUE&…`, without the empty values.
pub(super) fn url(path: &str, parameters: &[(&str, &str)]) -> String {
    let given = parameters.iter().filter(|(_, value)| !value.is_empty());
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(given).finish();
    format!("/ui/{path}{}{query}", if query.is_empty() { "" } else { "?" })
}

pub(super) fn link(section: &str, name: &str) -> Html {
    html! { a href={ "/ui/" (section) "/" (name) } { (name) } }
}

/// Links only to web addresses, because a `javascript:` URL would run.
pub(super) fn external_link(address: &str, text: &str) -> Html {
    let is_web = address.starts_with("https://") || address.starts_with("http://");
    html! { @if is_web { a href=(address) target="_blank" rel="noreferrer" { (text) } } @else { (address) } }
}

/// A search box that keeps its text in the URL as `q`.
pub(super) fn filter(label: &str, value: &str) -> Html {
    html! { input type="search" id="filter" aria-label=(label) placeholder=(label) value=(value); }
}

/// Links that switch between views of a page: label, URL, and whether it is the current one.
pub(super) fn tabs(label: &str, tabs: &mut dyn Iterator<Item = (&str, String, bool)>) -> Html {
    html! { nav class="tabs" aria-label=(label) {
        @for (text, href, is_current) in tabs {
            a href=(href) aria-current=[is_current.then_some("page")] { (text) }
        }
    } }
}

/// The area that `logs.js` fills.
pub(super) fn log_view() -> Html {
    html! { div id="logs" data-keep {
        p id="log-notice" role="status" {}
        div id="log-lines" tabindex="0" role="log" aria-live="off" aria-label="Log lines" {}
        p class="dim" {
            select id="log-level" aria-label="Lowest level to show" {
                option value="" { "All levels" }
                option value="warning" { "Warnings and errors" }
                option value="error" { "Errors" }
            }
            " " span id="log-count" { "Loading…" } " " button type="button" id="log-follow" hidden { "Resume" }
        }
    } }
}

pub(super) fn meter(label: &str, used: u64, capacity: u64) -> Html {
    let percent = (u128::from(used) * 100).checked_div(capacity.into()).unwrap_or(0);
    html! { span class="meter" { progress max="100" value=(percent) aria-label=(label) {} (percent) "%" } }
}

/// A command to copy. It gets the page's tenant, unless it names one.
pub(super) fn command(text: &str) -> Html {
    command_line(text, !text.starts_with("nodectl --tenant ") && !text.starts_with("nodectl tenant "))
}

pub(super) fn verbatim_command(text: &str) -> Html {
    command_line(text, false)
}

fn command_line(text: &str, needs_tenant: bool) -> Html {
    html! {
        p class="command" {
            span class="dim" { "CLI" } code data-command[needs_tenant] { (text) }
            button type="button" class="quiet" data-copy { "Copy" }
        }
    }
}

/// A command beside the title of a section.
pub(super) fn hint(text: &str) -> Html {
    html! { code class="dim" data-command { (text) } }
}

/// Quotes a word for the shell, so that a copied command does what it shows.
pub(super) fn quote(word: &str) -> String {
    shlex::try_quote(word).unwrap_or_default().into_owned()
}

pub(super) fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Two or three significant digits.
pub(super) fn number(value: f64) -> String {
    let decimals = if value >= 10.0 {
        0
    } else if value >= 1.0 {
        1
    } else if value >= 0.1 {
        2
    } else {
        3
    };

    let text = format!("{value:.decimals$}");
    if decimals == 0 { text } else { text.trim_end_matches('0').trim_end_matches('.').to_owned() }
}

/// Such as `0.1 cores`.
pub(super) fn cores(milli: f64) -> String {
    let amount = number(milli / 1000.0);
    format!("{amount} {}", if amount == "1" { "core" } else { "cores" })
}

pub(super) fn differences(differences: &[v1::PlanDifference]) -> Html {
    let value = |value: &Option<String>, origin: &Option<String>| {
        html! {
            @if let Some(value) = value { code { (value) } } @else { span class="dim" { "unset" } }
            @if let Some(origin) = origin { " " span class="dim" { (origin) } }
        }
    };
    let mut rows = differences.iter().map(|it| {
        html! { tr {
            td { code { (it.key) } }
            td class="wrap before" { (value(&it.before, &it.before_origin)) }
            td class="wrap after" { (value(&it.after, &it.after_origin)) }
        } }
    });
    html! { div class="stacked" { (table(&["Key", "Before", "After"], "No differences.", &mut rows)) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_text_is_escaped() {
        assert_eq!(prose("<b> `<i>`").into_string(), "&lt;b&gt; <code>&lt;i&gt;</code>");
        assert_eq!(external_link("javascript:alert(1)", "runbook").into_string(), "javascript:alert(1)");
        assert_eq!(url("do/x", &[("a", "b&c=\"d"), ("e", "")]), "/ui/do/x?a=b%26c%3D%22d");
        assert_eq!(quote("a; b"), "'a; b'");
    }

    #[test]
    fn times_in_a_message_become_local_except_in_commands() {
        let time = "2027-01-02T03:04:05Z";
        assert_eq!(
            prose(&format!("lost (from {time}): use --at {time} or `at {time}`")).into_string(),
            format!(
                "lost (from <time datetime=\"{time}\" data-local>{time}</time>): use --at {time} or <code>at {time}</code>"
            )
        );
    }

    #[test]
    fn numbers_are_rounded_for_display() {
        assert_eq!(
            [0.0, 0.004, 0.25, 1.0, 9.96, 120.4].map(number),
            ["0", "0.004", "0.25", "1", "10", "120"]
        );
    }
}
