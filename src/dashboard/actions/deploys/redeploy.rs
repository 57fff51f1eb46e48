//! Deploys an app again from the source that it remembers.

use super::{deploy, repository};
use crate::actions::{Action, Declared, Form, Work, announce, apps::edits, call, consents};
use crate::identity::Right::AppDeployer;
use crate::pages::Context;
use nodectl_proto::{rpc, v1};

pub(super) const ACTIONS: &[Action] =
    &[Action::reading("redeploy", AppDeployer, |form| Box::pin(redeploy(form)))];

async fn redeploy(form: &mut Form) -> Declared {
    let context = form.context();
    let app = form.app();
    form.name("Redeploy", &app, "deploy");

    let request = v1::ListRepositoriesRequest { app: app.clone(), ..Default::default() };
    if let Some(connected) = context.read(rpc::repositories::LIST, request).await?.repositories.pop() {
        form.name("Redeploy", &app, "git repo set");
        form.earlier_refusal = connected.message;
        let message = format!("Deploying {app} from its repository.");
        let (accepted_findings, accepted_commit) = consents::accepted_for_commit(form);
        let request =
            v1::ConnectRepositoryRequest { app, accepted_findings, accepted_commit, ..Default::default() };
        return Ok(announce(rpc::repositories::CONNECT_APP, request, message));
    }

    let source = context.app(&app).and_then(|status| status.source.clone()).unwrap_or_default();
    if source.url.starts_with("https://") || source.url.starts_with("http://") {
        return from_repository(form, &context, source);
    }

    form.option("--image", &source.image);
    if source.image.is_empty() {
        form.note("The cluster cannot fetch this app's source, so its current image is deployed again.");
    }
    let options = Some(v1::EditOptions { force: form.supersede(), ..Default::default() });
    let request = v1::EditRequest { app, redeploy: true, options, ..Default::default() };
    Ok(call(rpc::edits::SET, request, edits::outcome))
}

/// Sends the form of New app, with the remembered source.
fn from_repository(form: &mut Form, context: &Context, source: v1::AppSource) -> Declared {
    form.input("token", "Access token").hint("for a private repository; it is not stored").secret().value();

    let mut context = context.clone();
    let fields = [
        ("from", "repository".to_owned()),
        ("url", source.url),
        ("ref", source.reference),
        ("directory", source.directory),
    ];
    context.fields.0.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    if deploy::is_fetched_by_server(&context) {
        return repository::declare(form, context);
    }

    repository::add_source_to_command(form, &context);
    "Show plan".clone_into(&mut form.verb);
    form.summary("Clones the repository on this machine, and then shows the plan.");
    Ok(Work::Steps(Box::pin(deploy::submit_source(context))))
}
