//! Deploys an app again from the source that it remembers.

use super::{deploy, repository};
use crate::actions::{Action, Declared, Form, Work, announce, apps::edits, call, consents};
use crate::client::encode;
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
    if !context.read(rpc::repositories::LIST, request).await?.repositories.is_empty() {
        form.name("Redeploy", &app, "git repo set");
        let message = format!("Deploying {app} from its repository.");
        let mut request = v1::ConnectRepositoryRequest { app, ..Default::default() };
        consents::declare_for_commit(form, &mut request);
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
    Ok(call(rpc::edits::SET, request, |reply| edits::outcome(v1::EditReply { changed: true, ..reply })))
}

/// Sends the form of New app, with the remembered source.
fn from_repository(form: &mut Form, context: &Context, source: v1::AppSource) -> Declared {
    form.option("--repo", &source.url);
    form.option("--ref", &source.reference);
    form.argument(&source.directory);
    form.input("token", "Access token").hint("for a private repository; it is not stored").secret().value();
    form.consent_named("allow_http", "", "Send the token even if the URL is plain http");
    consents::declare(form);
    form.output();

    let mut context = context.clone();
    let fields = [
        ("from", "repository".to_owned()),
        ("url", source.url),
        ("ref", source.reference),
        ("directory", source.directory),
    ];
    context.fields.0.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    if !deploy::is_fetched_by_server(&context) {
        form.note("Without a token, this machine clones the repository, and the next dialog shows the plan.");
        return Ok(Work::Steps(Box::pin(deploy::submit_source(context))));
    }

    let request = repository::request(&context)?;
    let encoded = encode(request.clone());
    let steps = Box::pin(repository::start(context, request));
    Ok(Work::Stream { method: rpc::git_deploys::DEPLOY.name, request: encoded, steps })
}
