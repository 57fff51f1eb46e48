//! Makes the plan of the request that a dialog's button sends, and holds the button to it.
//!
//! `assets/plan.js` posts the form to `do/try/ACTION` after each change of a field. The button's request carries the
//! fingerprint of the plan that was shown.

use super::form::Form;
use super::view::{self, Plan};
use super::{Action, Call, Planning, Work, consents, find};
use crate::http;
use crate::pages::Context;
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

/// The reply for `plan.js`: the dialog's changing parts, for the fields as they are.
pub(super) async fn preview(name: &str, form: &mut Form) -> Result<Response<Body>, Status> {
    let context = form.context();
    let action = find(name)?;
    let work = action.declare(form).await;
    let has_all_fields = work.is_ok();
    let is_deferred = action.planning == Planning::OnRequest && context.is_checked("automatic");

    let planned = match form.check_fields().and(work) {
        Ok(_) if is_deferred => Ok(Plan::of_form(form).with_fingerprint(NO_PLAN)),
        Ok(work) => make(action, form, work).await,
        Err(error) => Err(error),
    };
    let (plan, refusal) = match planned {
        Ok(plan) => (plan, String::new()),
        Err(error) => {
            let fingerprint = if action.needs_plan() { NO_PLAN } else { "" };
            (Plan::default().with_fingerprint(fingerprint), error.message().to_owned())
        }
    };

    let (verdict, details) = plan.render(form);
    // A form that is not filled in yet is no error.
    let class = if form.check_fields().is_ok() { "refusal" } else { "refusal dim" };
    let verdict =
        html! { (verdict) @if !refusal.is_empty() { div class=(class) { (view::refusal(form, &refusal)) } } };
    let scoped = |html: Html| context.scope().apply(html).into_string();
    Ok(http::json(&json!({
        "fields": scoped(form.render_fields()),
        "hasAllFields": has_all_fields,
        "plan": scoped(verdict),
        "consents": scoped(consents::render(form, &plan.findings, &refusal)),
        "details": scoped(details),
        "command": scoped(form.command()),
        "button": if is_deferred { "Show plan" } else { form.verb.as_str() },
        "shown": plan.sentences().join("\n"),
        "needsReading": plan.has_warning() || action.planning == Planning::OnRequest,
        "fingerprint": plan.fingerprint,
    })))
}

async fn make(action: &Action, form: &Form, work: Work) -> Result<Plan, Status> {
    let (method, request) = match work {
        _ if action.planning == Planning::Absent || form.own_plan.is_some() => {
            return Ok(Plan::of_form(form));
        }
        Work::Call(Call { method, request, .. }) | Work::Stream { method, request, .. } => (method, request),
        Work::Steps(_) | Work::View(_) => return Ok(Plan::of_form(form)),
    };

    Ok(match dry_run(&form.context(), method, request).await? {
        Some(dry_run) => Plan::of_dry_run(form, method, dry_run),
        None => Plan::of_form(form),
    })
}

/// The server's plan for a request. `None` if that server has no dry run of the method.
pub(super) async fn dry_run(
    context: &Context,
    method: &str,
    request: Bytes,
) -> Result<Option<v1::DryRun>, Status> {
    let request = v1::DryRunRequest { method: method.to_owned(), request, assumes_consent: true };
    match context.client.write(rpc::dry_runs::SHOW, request).await {
        Err(error) if error.code() == Code::Unimplemented => Ok(None),
        result => result.map(Some),
    }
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
