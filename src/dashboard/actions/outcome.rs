//! The result of an action, and its reply to the page.

use super::form::Form;
use super::{consents, view};
use crate::pages::Context;
use crate::wording::for_browser;
use crate::{http, widgets};
use ::http::{Response, StatusCode};
use maud::{Html, html};
use nodectl_model::finding::Finding;
use nodectl_proto::v1::{self, rolled_app::What};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};

const UNCHANGED: &str = "Nothing changed.";

#[derive(Clone)]
pub(crate) enum Outcome {
    Dialog(Html),
    Done(String),
    /// A message, and the page to open.
    Moved(String, String),
    /// A result that stays until it is read. `next` is the page to open then.
    Report {
        title: String,
        body: Html,
        next: Option<String>,
    },
}

impl Outcome {
    pub(super) fn report(title: &str, body: Html) -> Self {
        Self::Report { title: title.to_owned(), body, next: None }
    }

    pub(super) fn deploying(reply: &v1::DeployReply) -> Self {
        Self::Moved(format!("Deploying {} v{}.", reply.app, reply.release), format!("/ui/apps/{}", reply.app))
    }

    /// `message`, and the state of each app's rollout.
    pub(super) fn changed(is_changed: bool, message: String, apps: &[v1::RolledApp]) -> Self {
        let mut lines = vec![if is_changed { message } else { UNCHANGED.to_owned() }];
        lines.extend(apps.iter().map(describe_rollout));
        lines.retain(|line| !line.is_empty());
        Self::Done(lines.join("\n"))
    }

    /// Adds the warnings and notes of a reply. `shown` has those of the dialog's plan, which need no second dialog.
    pub(super) fn with_remarks(self, context: &Context, remarks: &[String], shown: &str) -> Self {
        match self {
            Self::Done(message) => Self::Done(append(message, remarks, shown)),
            Self::Moved(message, page) => Self::Moved(append(message, remarks, shown), page),
            Self::Report { title, body, next } => {
                let remarks = append(String::new(), remarks, shown);
                let body = html! { (body) div class="fields" { (view::message(context, &remarks)) } };
                Self::Report { title, body, next }
            }
            Self::Dialog(_) => self,
        }
    }
}

fn describe_rollout(rolled: &v1::RolledApp) -> String {
    let app = &rolled.app;
    match &rolled.what {
        Some(What::Started(started)) => format!("Deploying {app} v{}.", started.release),
        Some(What::Skipped(reason)) => format!("{app} {reason}"),
        Some(What::Refused(reason)) => format!("warning: not deployed: {app} {reason}"),
        Some(What::Pending(_)) | None => format!("{app} gets it with its next deploy."),
    }
}

fn append(mut message: String, remarks: &[String], shown: &str) -> String {
    let plain = |text: &str| for_browser(text).replace('`', "");
    for remark in remarks {
        let finding = Finding::of_note("", remark);
        let is_in = |known: &str| plain(&finding.text).lines().all(|line| plain(known).contains(line.trim()));
        if is_in(&message) {
            continue;
        }

        if !is_in(shown) || finding.text.starts_with("to undo") {
            message = format!("{message}\n{remark}");
        } else if widgets::is_warning(remark) {
            message = format!("{message}\nNote: {}", finding.text);
        }
    }
    message
}

/// The response for an outcome that does not depend on a dialog's fields.
pub(super) fn respond(context: &Context, outcome: Outcome) -> Response<Body> {
    http::json(&reply(&Form::posted(context), outcome))
}

pub(super) fn refuse(form: &Form, error: &Status) -> Response<Body> {
    let status = match error.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument | Code::ResourceExhausted => StatusCode::BAD_REQUEST,
        Code::FailedPrecondition | Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    http::response(status, "application/json", Body::new(refusal(form, error).to_string()))
}

/// The error as text and as HTML, with the boxes that it asks for.
pub(super) fn refusal(form: &Form, error: &Status) -> Value {
    let context = form.context();
    json!({
        "error": form.reword(error.message()),
        "text": context.scope().apply(view::refusal(form, error.message())).into_string(),
        "consents": consents::render(form, &[], error.message()).into_string(),
    })
}

pub(super) fn reply(form: &Form, outcome: Outcome) -> Value {
    let context = form.context();
    let scope = context.scope();
    let (message, location) = match outcome {
        Outcome::Dialog(html) => return json!({"html": scope.apply(html).into_string()}),
        Outcome::Report { title, body, next } => {
            return json!({"html": scope.apply(report(&title, body, next.as_deref())).into_string()});
        }
        Outcome::Done(message) => (message, None),
        Outcome::Moved(message, location) => (message, Some(location)),
    };

    let text = html! {
        (view::message(&context, &message))
        @if !message.starts_with(UNCHANGED) { (form.undo_button) }
    };
    let mut reply =
        json!({"message": for_browser(&message), "text": scope.apply(text.clone()).into_string()});
    if message.lines().any(widgets::is_warning) {
        let dialog =
            report("Done, with a warning", html! { div class="fields" { (text) } }, location.as_deref());
        reply["html"] = json!(scope.apply(dialog).into_string());
    }
    if let Some(location) = location {
        reply["location"] = json!(scope.location(&location));
    }
    reply
}

fn report(title: &str, body: Html, next: Option<&str>) -> Html {
    html! { div class="fields" {
        h2 id="dialog-title" { (title) }
        (body)
        div class="actions" { @match next {
            Some(url) => { a class="button primary" href=(url) data-focus { "Continue" } }
            None => { button type="button" data-close data-focus { "Close" } }
        } }
    } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_that_the_plan_has_shown_becomes_a_note_and_an_undo_is_repeated() {
        let remarks = ["warning: `/uploads` is lost", "warning: a job ends", "port 80", "to undo: start it"]
            .map(str::to_owned);
        assert_eq!(
            append("Stopping shop.".to_owned(), &remarks, "/uploads is lost\nport 80\nto undo: start it"),
            "Stopping shop.\nNote: `/uploads` is lost\nwarning: a job ends\nto undo: start it"
        );
    }
}
