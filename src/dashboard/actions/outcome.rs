//! The result of an action, and its reply to the page.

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
        let mut lines = vec![if is_changed { message } else { "Nothing changed.".to_owned() }];
        lines.extend(apps.iter().map(describe_rollout));
        lines.retain(|line| !line.is_empty());
        Self::Done(lines.join("\n"))
    }

    /// Adds the warnings and notes of a reply, except those in `shown`, the text of the dialog's plan.
    pub(super) fn with_remarks(self, remarks: &[String], shown: &str) -> Self {
        match self {
            Self::Done(message) => Self::Done(append(message, remarks, shown)),
            Self::Moved(message, page) => Self::Moved(append(message, remarks, shown), page),
            Self::Report { title, body, next } => {
                let remarks = append(String::new(), remarks, shown);
                Self::Report { title, body: html! { (body) (widgets::message(remarks.trim())) }, next }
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
        let text = plain(&Finding::of_note("", remark).text);
        let known = plain(&format!("{message}\n{shown}"));
        if !text.lines().all(|line| known.contains(line.trim())) {
            message = format!("{message}\n{remark}");
        }
    }
    message
}

pub(super) fn respond(context: &Context, result: Result<Outcome, Status>) -> Response<Body> {
    match result {
        Ok(outcome) => http::json(&reply(context, outcome)),
        Err(error) => refuse(error.code(), &for_browser(error.message())),
    }
}

pub(super) fn refuse(code: Code, message: &str) -> Response<Body> {
    let status = match code {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument | Code::ResourceExhausted => StatusCode::BAD_REQUEST,
        Code::FailedPrecondition | Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    http::error(status, message)
}

pub(super) fn reply(context: &Context, outcome: Outcome) -> Value {
    let scope = context.scope();
    let (message, location) = match outcome {
        Outcome::Dialog(html) => return json!({"html": scope.apply(html).into_string()}),
        Outcome::Report { title, body, next } => {
            return json!({"html": scope.apply(report(&title, body, next.as_deref())).into_string()});
        }
        Outcome::Done(message) => (message, None),
        Outcome::Moved(message, location) => (message, Some(location)),
    };

    let mut reply = json!({"message": for_browser(&message)});
    if message.lines().any(widgets::is_warning) {
        let dialog = report("Warnings", widgets::message(&message), location.as_deref());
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
    fn a_remark_is_added_unless_the_dialog_has_shown_it() {
        let remarks = ["warning: `/uploads` is lost".to_owned(), "warning: a job is cancelled".to_owned()];
        assert_eq!(
            append("Stopping shop.".to_owned(), &remarks, "warning: /uploads is lost"),
            "Stopping shop.\nwarning: a job is cancelled"
        );
    }
}
