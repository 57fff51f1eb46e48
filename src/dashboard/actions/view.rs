//! The one layout of every plan, refusal and result: a summary, then losses and warnings, and the rest under Details.

use super::form::Form;
use super::remedies;
use crate::pages::Context;
use crate::{remarks, widgets};
use maud::{Html, html};
use nodectl_model::finding::{Finding, Level, code};
use nodectl_proto::v1;

/// Further losses would push the button out of view, so they go under Details.
const LOSSES_MAX: usize = 4;
/// About six lines on a phone. A longer warning shows its first sentence, and folds the others.
const WARNING_BYTES_MAX: usize = 220;

/// The effects of a dialog's button.
#[derive(Default)]
pub(super) struct Plan {
    summary: String,
    losses: Vec<String>,
    pub findings: Vec<Finding>,
    effects: Vec<String>,
    details: Html,
    /// Empty if the action has no plan to hold to.
    pub fingerprint: String,
    changes_nothing: bool,
}

impl Plan {
    /// Everything that the action itself states.
    pub fn of_form(form: &Form) -> Self {
        let (details, fingerprint) = form.own_plan.clone().unwrap_or_default();
        let findings = form.warnings.iter().map(|text| Finding::warning("", text)).collect();
        Self { summary: form.own_summary.clone(), findings, details, fingerprint, ..Self::default() }
    }

    /// The server's dry run of `method`, with the action's own statements.
    pub fn of_dry_run(form: &Form, method: &str, dry_run: v1::DryRun) -> Self {
        let mut plan = Self::of_form(form);
        let (warnings, effects): (Vec<String>, Vec<String>) =
            dry_run.effects.into_iter().partition(|line| widgets::is_warning(line));

        let remarks = remarks::find(method, &dry_run.reply);
        let untyped = warnings.iter().chain(&remarks).map(|line| Finding::of_note("", line));
        for finding in dry_run.findings.iter().map(Finding::from).chain(untyped) {
            let is_known = plan.findings.iter().any(|known| is_same(known, &finding));
            if !is_known && !effects.contains(&finding.text) {
                plan.findings.push(finding);
            }
        }

        plan.changes_nothing = dry_run.summary.is_empty() && effects.is_empty() && dry_run.apps.is_empty();
        if plan.changes_nothing {
            "Nothing changes.".clone_into(&mut plan.summary);
        } else if plan.summary.is_empty() {
            // A server of 0.8 has no summary.
            let mut sentences = std::iter::once(&dry_run.summary).chain(&effects);
            plan.summary = sentences.find(|it| !it.is_empty()).cloned().unwrap_or_default();
        }

        let details = html! { @for app in &dry_run.apps {
            @if dry_run.apps.len() > 1 { h3 { (app.app) } }
            (widgets::differences(&app.differences))
        } };
        Self { losses: dry_run.losses, effects, details, fingerprint: dry_run.fingerprint, ..plan }
    }

    pub fn with_fingerprint(self, fingerprint: &str) -> Self {
        Self { fingerprint: fingerprint.to_owned(), ..self }
    }

    /// Whether it must be read before the button works.
    pub fn has_warning(&self) -> bool {
        !self.losses.is_empty() || self.findings.iter().any(is_prominent)
    }

    /// The text of its findings.
    pub fn sentences(&self) -> Vec<String> {
        self.findings.iter().map(Finding::sentence).collect()
    }

    /// The part that is always in view, and the part under Details.
    pub fn render(&self, form: &Form) -> (Html, Html) {
        let mut folded = self.effects.clone();
        folded.extend(self.losses.iter().skip(LOSSES_MAX).filter(|it| !self.effects.contains(it)).cloned());

        let mut shown = Vec::new();
        for finding in &self.findings {
            // If nothing changes, a note of the reply has the reason. Those of rules have a code.
            let is_reason = self.changes_nothing && finding.code.is_empty();
            let sentence = finding.sentence();
            if !is_prominent(finding) && !is_reason {
                folded.push(sentence);
                continue;
            }

            let (statement, advice) = split_long(&sentence);
            let statement = remedies::in_dialog(form, statement);
            let advice = advice.map(|advice| remedies::in_dialog(form, advice));
            if statement.is_shortened || advice.as_ref().is_some_and(|it| it.is_shortened) {
                folded.push(sentence.clone());
            }
            let text = html! {
                (statement.html)
                @if let Some(advice) = &advice { details { summary { "More" } (advice.html) } }
            };
            shown.push(if is_prominent(finding) {
                warning(&text)
            } else {
                html! { div { (text) } }
            });
        }

        let verdict = html! {
            @if !self.summary.is_empty() { p class="summary" { (widgets::with_local_times(&self.summary)) } }
            @if !self.losses.is_empty() { ul class="losses" {
                @for loss in self.losses.iter().take(LOSSES_MAX) { li { (remedies::in_dialog(form, loss).html) } }
                @if self.losses.len() > LOSSES_MAX { li { "Details has " (self.losses.len() - LOSSES_MAX) " more." } }
            } }
            @for part in &shown { (part) }
        };
        (verdict, html! { (widgets::list(&folded)) (self.details) })
    }
}

/// The reason why the server refuses the dialog's request.
pub(super) fn refusal(form: &Form, message: &str) -> Html {
    remedies::with_details(&remedies::in_dialog(form, message), message)
}

/// The lines of a result, with its warnings set off.
pub(super) fn message(context: &Context, text: &str) -> Html {
    let line = |finding: Finding| {
        let text = remedies::render(context, &finding.text);
        if finding.level == Level::Warning {
            warning(&text)
        } else {
            html! { div { (text) } }
        }
    };
    html! { @for it in text.lines().filter(|it| !it.is_empty()) { (line(Finding::of_note("", it))) } }
}

/// The folded end of a dialog.
pub(super) fn details(content: &Html) -> Html {
    html! { details class="more" { summary { "Details" } div class="fields" { (content) } } }
}

/// The first sentence of a long text, and the rest.
fn split_long(text: &str) -> (&str, Option<&str>) {
    match text.split_once(". ") {
        Some((first, rest)) if text.len() > WARNING_BYTES_MAX && !first.contains('`') => (first, Some(rest)),
        _ => (text, None),
    }
}

fn warning(text: &Html) -> Html {
    html! { div class="banner warning" { strong { "Warning: " } (text) } }
}

/// A terminal asks about a removed route or process, although that is only a note.
fn is_prominent(finding: &Finding) -> bool {
    finding.needs_attention() || [code::REMOVED_ROUTE, code::REMOVED_PROCESS].contains(&finding.code.as_str())
}

/// A reply repeats typed findings as sentences, whose commands may have got a tenant since.
fn is_same(one: &Finding, other: &Finding) -> bool {
    let without_commands = |finding: &Finding| {
        String::from_iter(finding.sentence().split('`').filter(|piece| !piece.starts_with("nodectl ")))
    };
    without_commands(one) == without_commands(other)
}
