//! Shows the server's dry run of the request that a dialog's button sends, and holds the button to it.
//!
//! `assets/plan.js` posts the form to `do/try/ACTION` after each change of a field. The button's request carries the
//! fingerprint of the plan that was shown.

use super::form::Form;
use super::{Action, Call, Outcome, Planning, Work, find};
use crate::pages::Context;
use crate::{http, remarks, widgets};
use ::http::Response;
use bytes::Bytes;
use maud::{Html, html};
use nodectl_proto::{rpc, v1};
use serde_json::json;
use tonic::body::Body;
use tonic::{Code, Status};

/// Stands for the fingerprint of a plan that could not be made. No plan has it.
const NO_PLAN: &str = "none";
pub(super) const PLAN_CHANGED: &str =
    "The plan has changed, so nothing was done. Check it, and confirm again.";

/// The reply for `plan.js`: the command and the plan for the fields as they are.
pub(super) async fn preview(name: &str, form: &mut Form) -> Result<Response<Body>, Status> {
    let context = form.context();
    let action = find(name)?;
    let planned = make(action, form).await;

    let is_refused = planned.is_err() && form.check_fields().is_ok();
    let (plan, fingerprint) = planned.unwrap_or_else(|error| {
        let reason = widgets::prose(&form.reword(error.message()));
        let plan = html! { p class=(if is_refused { "error" } else { "dim" }) { "No plan: " (reason) } };
        (plan, if action.planning == Planning::Urgent { "" } else { NO_PLAN }.to_owned())
    });
    Ok(http::json(&json!({
        "command": context.scope().apply(form.command()).into_string(),
        "plan": context.scope().apply(plan).into_string(),
        "fingerprint": fingerprint,
        "isRefused": is_refused,
    })))
}

/// The plan and its fingerprint, which is empty if the action has no plan.
async fn make(action: &Action, form: &mut Form) -> Result<(Html, String), Status> {
    let context = form.context();
    let work = action.declare(form).await;
    form.check_fields()?;

    let work = work?;
    if action.planning == Planning::OnRequest && context.is_checked("automatic") {
        let hint = html! { p class="dim" { "The button first shows the plan." } };
        return Ok((hint, NO_PLAN.to_owned()));
    }
    match (form.own_plan.take(), work) {
        (Some(plan), _) => Ok(plan),
        (None, Work::Call(Call { method, request, .. }) | Work::Stream { method, request, .. })
            if action.planning != Planning::Absent =>
        {
            of_request(&context, method, request).await
        }
        _ => Ok((html! {}, String::new())),
    }
}

/// The server's plan for a request, and its fingerprint.
pub(super) async fn of_request(
    context: &Context,
    method: &str,
    request: Bytes,
) -> Result<(Html, String), Status> {
    let request = v1::DryRunRequest { method: method.to_owned(), request, assumes_consent: false };
    match context.client.write(rpc::dry_runs::SHOW, request).await {
        Ok(dry_run) => Ok((render(&dry_run, method), dry_run.fingerprint)),
        Err(error) if error.code() == Code::Unimplemented => Ok((
            html! { p class="dim" { "No plan: this server has no dry run of the action." } },
            String::new(),
        )),
        Err(error) => Err(error),
    }
}

/// The plan of a page's form. Its button sends that form again, so that no reply contains a typed password.
pub(super) async fn confirmation(
    context: &Context,
    name: &str,
    facts: Html,
    method: &str,
    request: Bytes,
) -> Result<Outcome, Status> {
    let (plan, fingerprint) = of_request(context, method, request).await?;
    Ok(Outcome::Dialog(html! { div class="fields" {
        h2 id="dialog-title" { "Plan for " (name) }
        (facts) (plan)
        div class="actions" {
            button type="button" data-close data-focus { "Cancel" }
            button type="button" class="primary" data-confirm=(fingerprint) { "Deploy" }
        }
    } }))
}

/// Refuses if the action's own plan is not the one that was shown. Returns the fingerprint for the server to check.
pub(super) fn check_own(form: &Form) -> Result<String, Status> {
    let shown = form.context().field("plan").to_owned();
    match &form.own_plan {
        None => Ok(shown),
        Some((_, present)) if shown.is_empty() || shown == *present => Ok(String::new()),
        Some(_) => Err(Status::failed_precondition(PLAN_CHANGED)),
    }
}

fn render(dry_run: &v1::DryRun, method: &str) -> Html {
    let (mut remarks, effects): (Vec<String>, Vec<String>) =
        dry_run.effects.iter().cloned().partition(|line| widgets::is_warning(line));
    for remark in remarks::find(method, &dry_run.reply) {
        if !remarks.contains(&remark) && !effects.contains(&remark) {
            remarks.push(remark);
        }
    }

    html! {
        @if dry_run.effects.is_empty() && dry_run.apps.is_empty() { p { "Nothing changes." } }
        (widgets::list(&effects))
        @for app in &dry_run.apps {
            @if dry_run.apps.len() > 1 { h3 { (app.app) } }
            (widgets::differences(&app.differences))
        }
        (widgets::message(&remarks.join("\n")))
    }
}
