//! Deploys an app again from the source that it remembers.

use super::{Action, Declared, Form, Work, announce, call, deploy, edits};
use crate::identity::Right::AppDeployer;
use crate::pages::Context;
use crate::widgets;
use nodectl_proto::{rpc, v1};

pub(super) const ACTIONS: &[Action] =
    &[Action::reading("redeploy", AppDeployer, |form| Box::pin(redeploy(form)))];

/// Nothing can plan a commit before it is fetched.
const OF_MANIFEST: &str =
    "warning: the commit's manifest applies, so routes and processes that it lacks are removed";

async fn redeploy(form: &mut Form) -> Declared {
    let context = form.context();
    let app = form.app();
    form.name("Redeploy", &app, "deploy");

    let request = v1::ListRepositoriesRequest { app: app.clone(), ..Default::default() };
    if let Some(it) = context.read(rpc::repositories::LIST, request).await?.repositories.first() {
        form.name("Redeploy", &app, "git repo set");
        form.set_plan(widgets::message(&format!(
            "Deploys the newest commit of `{}` of `{}`.\n{OF_MANIFEST}",
            it.branch, it.url
        )));
        let message = format!("Deploying {app} from its repository.");
        let request = v1::ConnectRepositoryRequest { app, ..Default::default() };
        return Ok(announce(rpc::repositories::CONNECT_APP, request, message));
    }

    let source = context.app(&app).and_then(|status| status.source.clone()).unwrap_or_default();
    if source.url.starts_with("https://") || source.url.starts_with("http://") {
        return Ok(from_repository(form, &context, source));
    }

    form.option("--image", &source.image);
    if source.image.is_empty() {
        form.note("The cluster cannot fetch this app's source, so its current image is deployed again.");
    }
    let options = Some(v1::EditOptions { force: form.supersede(), ..Default::default() });
    let request = v1::EditRequest { app, redeploy: true, options, ..Default::default() };
    Ok(call(rpc::edits::SET, request, |reply| edits::outcome(v1::EditReply { changed: true, ..reply })))
}

/// Sends the form of New app, with the remembered source.
fn from_repository(form: &mut Form, context: &Context, source: v1::AppSource) -> Work {
    form.option("--repo", &source.url);
    form.option("--ref", &source.reference);
    form.argument(&source.directory);
    form.show(widgets::message(&format!("Fetches and builds `{}` again.\n{OF_MANIFEST}", source.url)));
    form.input("token", "Access token").hint("for a private repository; it is not stored").secret().value();
    form.leave_volumes("--yes");
    form.output();

    let mut context = context.clone();
    let fields = [
        ("from", "repository".to_owned()),
        ("replace", "on".to_owned()),
        ("url", source.url),
        ("ref", source.reference),
        ("directory", source.directory),
    ];
    context.fields.0.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    Work::Steps(Box::pin(deploy::submit_source(context)))
}
