//! Prints the plan of a deploy.

use crate::failure::Failure;
use crate::output::notices::Notice;
use crate::output::{Out, Tone, plain};
use crate::views::{DeployLine, Plan};
use nodectl_model::finding::{Finding, code};
use nodectl_proto::v1::{PlanDifference, PlanReply};
use std::io::{self, Write};

/// Fails if the registry did not answer for an app that has no other change.
pub fn check_tag(refusal: &str) -> anyhow::Result<()> {
    if refusal.is_empty() { Ok(()) } else { Err(tag_failure(refusal).into()) }
}

pub fn tag_failure(refusal: &str) -> Failure {
    let (cause, hint) = refusal.rsplit_once('\n').unwrap_or((refusal, ""));
    Failure::new(plain(cause)).hint(plain(hint))
}

/// Prints the plan and the notes collected while preparing it.
pub fn show(out: &Out, plan: &PlanReply, notes: &[String]) -> anyhow::Result<()> {
    if out.is_json() {
        let plan = Plan { notes: notes.to_vec(), ..Plan::new(plan) };
        return out.json_line(&DeployLine::Plan(plan));
    }
    notes.iter().for_each(|note| out.note(note));
    out.line(headline(plan))?;
    show_differences(out, &plan.differences)
}

/// Ranks the notes about the source and about the defaults. The findings of all other rules are always printed.
///
/// Both kinds of notes go from the general to the specific, so the last of each is the one to keep.
pub fn rank(plan: &PlanReply, notes: &[String]) -> Vec<Notice> {
    // A server of 0.8 does not tell its defaults from its other notes.
    if !plan.reports_findings {
        return notes.iter().map(|note| Notice { text: note.clone(), rank: None }).collect();
    }

    let findings = plan.all_findings();
    let of_defaults =
        findings.iter().filter(|finding| finding.code == code::DEFAULTS && !finding.needs_attention());
    let defaults: Vec<String> = of_defaults.rev().map(Finding::to_note).collect();
    let of_source: Vec<&String> = notes.iter().rev().filter(|note| !plan.notes.contains(note)).collect();

    let rank = |note: &String| {
        let as_default = defaults.iter().position(|default| default == note).map(|position| 2 * position);
        as_default.or_else(|| Some(2 * of_source.iter().position(|own| *own == note)? + 1))
    };
    notes.iter().map(|note| Notice { text: note.clone(), rank: rank(note) }).collect()
}

/// Asks a question on the terminal, after the name of the cluster that it concerns.
pub fn prompt_yes_no(prompt: &str) -> io::Result<bool> {
    let cluster = crate::advice::cluster_name().map(|name| format!("on {name}: ")).unwrap_or_default();
    let mut stderr = io::stderr().lock();
    write!(stderr, "{cluster}{prompt}")?;
    stderr.flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

/// Summarizes a plan in one line.
pub fn headline(reply: &PlanReply) -> String {
    let PlanReply { app, release, reused, compared_with, .. } = reply;
    match (compared_with, reused) {
        (None, false) => format!("{app}: a new app, v{release}"),
        // The server plans without the secrets that a project's deploy is about to store.
        (Some(current), true) if reply.differences.iter().any(|it| it.key.starts_with("secret.")) => {
            format!("{app}: a new release, replacing v{current}")
        }
        (Some(current), true) if current == release => {
            format!("{app}: no changes, v{release} is current")
        }
        (Some(current), true) => format!("{app}: the existing release v{release}, replacing v{current}"),
        (Some(current), false) => format!("{app}: v{release}, replacing v{current}"),
        (None, true) => format!("{app}: the existing release v{release}"),
    }
}

pub fn show_differences(out: &Out, differences: &[PlanDifference]) -> anyhow::Result<()> {
    for change in differences {
        let (tone, text) = match (&change.before, &change.after) {
            (None, Some(after)) => (Tone::Good, format!("+ {} = {after}", change.key)),
            (Some(before), None) => (Tone::Bad, format!("- {} = {before}", change.key)),
            (Some(before), Some(after)) => (Tone::Warn, format!("~ {} = {before} → {after}", change.key)),
            (None, None) => continue,
        };

        let origins = [&change.before_origin, &change.after_origin].map(|origin| origin.as_deref());
        let origin = match origins.map(|origin| origin.map(crate::output::states::origin)) {
            [Some(before), Some(after)] if before != after => format!("  ({before} → {after})"),
            [_, Some(origin)] | [Some(origin), None] => format!("  ({origin})"),
            [None, None] => String::new(),
        };
        let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
        let text: String = text.chars().map(escape).collect();
        out.verbatim().line(format!("  {}{origin}", out.paint.paint(tone, &text)))?;
    }

    Ok(())
}
