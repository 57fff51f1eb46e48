//! Has the server plan a deploy, and shows the plan. `consent.rs` decides whether the deploy goes on.

use super::consent::Answers;
use super::deploy::DEPLOY_WITHIN;
use crate::client::{Client, request_within};
use crate::confirm::is_interactive;
use crate::failure::{Failure, from_status};
use crate::output::{Out, Tone, plain, say};
use crate::views::{DeployLine, Plan};
use nodectl_model::command::Rejection;
use nodectl_model::finding::{Finding, Level};
use nodectl_proto::v1::{DeployRequest, PlanDifference, PlanReply};
use std::io::{self, Write};
use std::time::Duration;
use tonic::Code;

const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Has the server plan a deploy. That takes minutes if it pulls a large image whose tag has moved.
///
/// # Errors
/// As [`check_refusals`].
pub async fn fetch(
    client: &Client,
    out: &Out,
    message: DeployRequest,
    answers: &Answers,
) -> anyhow::Result<PlanReply> {
    let message = DeployRequest { reports_refusals: true, ..message };
    let mut apps = client.apps().await?;
    let mut call = std::pin::pin!(apps.plan(request_within(message, DEPLOY_WITHIN)));
    let reply = tokio::select! {
        reply = &mut call => reply,
        () = tokio::time::sleep(SILENCE_MAX), if is_interactive(out) => {
            out.note("waiting for the plan, which includes pulling an image whose tag has moved");
            call.await
        }
    };

    let reply = reply.map_err(from_status)?.into_inner();
    check_refusals(&reply, answers, out.is_json())?;
    Ok(reply)
}

/// Fails with every refusal of a plan or a batch. It also reports the warnings, and the consents that `answers` lack, so
/// that the next attempt meets nothing new.
pub fn check_refusals(reply: &PlanReply, answers: &Answers, is_json: bool) -> Result<(), Failure> {
    let Some(rejection) = reply.rejection() else { return Ok(()) };
    let findings: Vec<Finding> = reply.plans().iter().flat_map(PlanReply::all_findings).collect();
    if !is_json {
        for finding in findings.iter().filter(|it| matches!(it.level, Level::Warning | Level::NeedsConsent)) {
            say(Tone::Warn, &plain(&finding.to_note()));
        }
    }

    let kind = match rejection {
        Rejection::Conflict(_) => Code::FailedPrecondition,
        Rejection::Invalid(_) => Code::InvalidArgument,
        Rejection::NotFound(_) => Code::NotFound,
    };
    let open: Vec<Finding> = reply.plans().iter().flat_map(|plan| answers.open_findings(plan)).collect();
    let hint =
        (!open.is_empty()).then(|| format!("the deploy also needs consent: {}", answers.advice(&open)));
    Err(Failure { findings, hint, ..Failure::new(rejection.to_string()).kind(kind) })
}

/// Fails if the registry did not answer for an app that has no other change.
pub fn check_tag(refusal: &str) -> anyhow::Result<()> {
    if refusal.is_empty() {
        return Ok(());
    }
    let (cause, hint) = refusal.rsplit_once('\n').unwrap_or((refusal, ""));
    Err(Failure::new(plain(cause)).hint(plain(hint)).into())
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
