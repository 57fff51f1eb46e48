//! Changes at `/ui/do/ACTION`. Each is one row in a module's `ACTIONS`, and one function that fills a [`Form`].
//!
//! ```text
//!   GET  do/ACTION      ─┐                   ┌─ its fields, as a dialog
//!   POST do/try/ACTION  ─┼─► the function ───┼─ its fields and command again, and the `plan` of its request
//!   POST do/ACTION      ─┘                   └─ its request, which is sent if the plan still holds
//! ```
//!
//! `view` lays out every plan and result, `remedies` turns their commands and flags into controls, and `consents` has
//! the boxes that they ask for.
//!
//! Replies are JSON: `html` is a dialog to show, `message` and `location` report success, and `error` a failure. `text`
//! has the message or the error as HTML. A success with warnings also has `html`, which the page shows instead.

mod apps;
mod cluster;
mod commands;
mod consents;
mod deploys;
mod field;
mod form;
mod outcome;
mod plan;
pub(super) mod remedies;
mod storage;
mod view;

pub(super) use outcome::Outcome;

use super::client::{decode, encode};
use super::identity::Right;
use super::pages::Context;
use super::{http, remarks};
use ::http::{Response, StatusCode};
use bytes::Bytes;
use form::Form;
use futures_util::future::BoxFuture;
use nodectl_base::background;
use nodectl_proto::rpc::Method;
use nodectl_proto::v1;
use outcome::{refuse, respond};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

#[derive(Clone, Copy)]
struct Action {
    name: &'static str,
    /// Pages offer it only to those who have this right. The API enforces it.
    right: Right,
    declaration: Declaration,
    planning: Planning,
    /// Its button is red, and its dialog starts with the focus on Cancel.
    is_destructive: bool,
}

#[derive(Clone, Copy)]
enum Declaration {
    Plain(fn(&mut Form) -> Declared),
    /// It reads from the API first, and still changes nothing.
    Reading(fn(&mut Form) -> BoxFuture<'_, Declared>),
}

/// The use of the server's dry run.
#[derive(Clone, Copy, PartialEq)]
enum Planning {
    Required,
    /// The action works even if no plan could be shown.
    Urgent,
    /// The first press of the button makes the plan, which must not send a token to a URL that is half typed.
    OnRequest,
    /// The server has no dry run of its method.
    Absent,
}

type Declared = Result<Work, Status>;

/// The effect of a dialog's button.
enum Work {
    Call(Call),
    /// A call that reports its progress. `steps` sends this request.
    Stream {
        method: &'static str,
        request: Bytes,
        steps: Steps,
    },
    /// Work that no dry run of one request describes.
    Steps(Steps),
    /// The dialog only shows this.
    View(Outcome),
}

type Steps = BoxFuture<'static, Result<Response<Body>, Status>>;

struct Call {
    method: &'static str,
    request: Bytes,
    finish: Box<dyn FnOnce(Bytes) -> Result<Outcome, Status> + Send>,
}

impl Action {
    const fn new(name: &'static str, right: Right, declare: fn(&mut Form) -> Declared) -> Self {
        Self::with(name, right, Declaration::Plain(declare))
    }

    const fn reading(
        name: &'static str,
        right: Right,
        declare: fn(&mut Form) -> BoxFuture<'_, Declared>,
    ) -> Self {
        Self::with(name, right, Declaration::Reading(declare))
    }

    const fn with(name: &'static str, right: Right, declaration: Declaration) -> Self {
        Self { name, right, declaration, planning: Planning::Required, is_destructive: false }
    }

    const fn destructive(self) -> Self {
        Self { is_destructive: true, ..self }
    }

    const fn urgent(self) -> Self {
        Self { planning: Planning::Urgent, ..self }
    }

    const fn planned_on_request(self) -> Self {
        Self { planning: Planning::OnRequest, ..self }
    }

    const fn without_dry_run(self) -> Self {
        Self { planning: Planning::Absent, ..self }
    }

    /// Whether its button is refused if no plan could be made.
    fn needs_plan(&self) -> bool {
        matches!(self.planning, Planning::Required | Planning::OnRequest)
    }

    async fn declare(&self, form: &mut Form) -> Declared {
        // An app would seem not to exist, and so be replaced without a question.
        if !form.context().snapshot.has_data() && self.planning != Planning::Urgent {
            return Err(Status::unavailable("the cluster has not answered yet: try again"));
        }
        match self.declaration {
            Declaration::Plain(declare) => declare(form),
            Declaration::Reading(declare) => declare(form).await,
        }
    }
}

fn all() -> impl Iterator<Item = &'static Action> {
    [apps::TABLES, cluster::TABLES, deploys::TABLES, storage::TABLES].into_iter().flatten().copied().flatten()
}

/// The name of every action, as in `/ui/do/NAME`.
pub fn names() -> Vec<&'static str> {
    all().map(|action| action.name).collect()
}

/// The action's app is the one in its parameters.
pub(super) fn is_offered(name: &str, parameters: &[(&str, &str)], context: &Context) -> bool {
    let Ok(action) = find(name) else { return false };
    let target = parameters.iter().find(|(key, _)| ["app", "target", "volume"].contains(key));
    let app = target.and_then(|(_, target)| target.split('/').next()).filter(|app| !app.is_empty());
    match (action.right, app) {
        (Right::AppDeployer, Some(app)) => context.may_deploy(app),
        (right, _) => context.identity().may(right, None),
    }
}

fn find(name: &str) -> Result<&'static Action, Status> {
    let found = all().find(|action| action.name == name);
    found.ok_or_else(|| Status::not_found("there is no such action"))
}

pub(super) async fn open_dialog(name: &str, context: &Context) -> Response<Body> {
    match dialog(name, context).await {
        Ok(outcome) => respond(context, outcome),
        Err(error) => refuse(&Form::opening(context), &error),
    }
}

async fn dialog(name: &str, context: &Context) -> Result<Outcome, Status> {
    let action = find(name)?;
    let mut form = Form::opening(context);
    Ok(match action.declare(&mut form).await? {
        Work::View(outcome) => outcome,
        _ => Outcome::Dialog(form.render(action)),
    })
}

/// Runs the action in a task of its own, so that closing the page never leaves a change half made.
pub(super) async fn perform(path: String, context: Context) -> Response<Body> {
    let task = background::spawn(async move {
        let mut form = Form::posted(&context);
        // A path of its own, because a server of the previous release would ignore a field, and make the change.
        let result = match path.strip_prefix("try/") {
            Some(name) => plan::preview(name, &mut form).await,
            None => submit(&path, &mut form).await,
        };
        result.unwrap_or_else(|error| refuse(&form, &error))
    });
    task.await
        .unwrap_or_else(|_| http::error(StatusCode::INTERNAL_SERVER_ERROR, "the action failed unexpectedly"))
}

async fn submit(name: &str, form: &mut Form) -> Result<Response<Body>, Status> {
    let context = form.context();
    let work = find(name)?.declare(form).await;
    form.check_fields()?;
    form.check_typed_name()?;

    let work = work?;
    let fingerprint = plan::check_own(form)?;
    let outcome = match work {
        Work::Steps(steps) | Work::Stream { steps, .. } => return steps.await,
        Work::View(outcome) => outcome,
        Work::Call(call) => {
            let reply =
                context.client.with_plan(&fingerprint).write_encoded(call.method, call.request).await?;
            let remarks = remarks::find(call.method, &reply);
            (call.finish)(reply)?.with_remarks(&context, &remarks, context.field("shown"))
        }
    };
    Ok(http::json(&outcome::reply(form, outcome)))
}

/// The form of a request whose work has outlived it, for the boxes that a late refusal names.
async fn declare_again(context: &Context) -> Form {
    let mut form = Form::posted(context);
    if let Ok(action) = find(context.path.trim_start_matches("do/")) {
        // The work is dropped before it starts.
        let _ = action.declare(&mut form).await;
    }
    form
}

/// One call of the API. The warnings and notes of its reply are added to the outcome.
fn call<Q: Message, R: Message + Default + 'static>(
    method: Method<Q, R>,
    request: Q,
    finish: impl FnOnce(R) -> Outcome + Send + 'static,
) -> Work {
    let finish = Box::new(move |reply: Bytes| decode::<R>(reply).map(finish));
    Work::Call(Call { method: method.name, request: encode(request), finish })
}

/// A call that is reported with `message`.
fn announce<Q: Message, R: Message + Default + 'static>(
    method: Method<Q, R>,
    request: Q,
    message: String,
) -> Work {
    call(method, request, |_| Outcome::Done(message))
}

/// A call that is reported with `message` if it has changed something.
fn change<Q: Message>(method: Method<Q, v1::ChangeReply>, request: Q, message: String) -> Work {
    call(method, request, |reply| Outcome::changed(reply.changed, message, &[]))
}

/// A call that starts a stored operation, whose page follows it.
fn operate<Q: Message>(method: Method<Q, v1::Operation>, request: Q, verb: &'static str) -> Work {
    call(method, request, move |operation| {
        Outcome::Moved(format!("{verb} operation {}.", operation.id), "/ui/operations".to_owned())
    })
}

fn number<T: std::str::FromStr>(name: &str, text: &str) -> Result<T, Status> {
    let parsed = text.trim().parse();
    parsed.map_err(|_| Status::invalid_argument(format!("{name} must be a whole number, not {text:?}")))
}

/// `None` for an empty field.
fn optional_number<T: std::str::FromStr>(name: &str, text: &str) -> Result<Option<T>, Status> {
    (!text.trim().is_empty()).then(|| number(name, text)).transpose()
}

fn words(text: &str) -> Vec<String> {
    let words = text.split(|c: char| c == ',' || c.is_whitespace());
    words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn no_two_actions_have_the_same_name() {
        let names = super::names();
        assert_eq!(BTreeSet::from_iter(&names).len(), names.len());
    }
}
