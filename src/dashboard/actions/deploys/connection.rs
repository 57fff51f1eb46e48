//! Connects an app to a repository, whose new commits the cluster then deploys.

use super::repository;
use crate::actions::{Action, Declared, Form, Outcome, announce, call, consents};
use crate::identity::Right::AppDeployer;
use crate::sign_in::copyable;
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

pub(super) const ACTIONS: &[Action] = &[
    Action::new("repo-connect", AppDeployer, connect).planned_on_request(),
    Action::new("repo-disconnect", AppDeployer, disconnect).destructive(),
];

fn connect(form: &mut Form) -> Declared {
    let context = form.context();
    let source =
        context.app(context.field("app")).and_then(|status| status.source.clone()).unwrap_or_default();
    form.name("Connect", "a repository", "git repo add");

    let field = form.input("url", "Repository URL, https or SSH").hint("https://example.com/shop.git");
    let url = field.initial(&source.url).required().argument();
    let field = form.input("branch", "Branch").hint("the default branch");
    let branch = field.initial(&source.reference).option("--branch");
    let field = form.input("directory", "Directory").hint("the root; or a Dockerfile or deployment file");
    let directory = field.initial(&source.directory).option("--dir");

    let is_new = context.field("app").is_empty() || !context.field("is_new").is_empty();
    if is_new {
        form.input("app", "App name").hint("the repository's name").value();
        form.show(html! { input type="hidden" name="is_new" value="on"; });
    } else {
        form.parameter("app");
    }
    let app = repository::app_of(&context);
    form.option("-a", &app);
    if is_new && context.app(&app).is_some() {
        form.object(format!("{app} already exists: choose another name, or connect it on its Deploys tab"));
    }

    let field = form.input("token", "Access token").hint("for a private repository, a webhook and previews");
    let token = field.secret().value();
    if !token.is_empty() {
        form.note("The token is stored encrypted.");
    }
    form.flag("--token-stdin", !token.is_empty());
    let is_exposed = url.starts_with("http://") && !token.is_empty();
    let allow_http = form.consent("--allow-http", repository::ALLOW_HTTP);
    if is_exposed {
        form.offer("allow_http");
    }
    let has_previews =
        form.switch_if(!token.is_empty(), "--previews", "Deploy a preview of each pull request");
    form.flag("--no-previews", !has_previews);

    let followed = if branch.is_empty() { "its default branch" } else { branch.as_str() };
    form.summary(format!("Deploys each commit of {followed} to {app}."));
    let (accepted_findings, accepted_commit) = consents::accepted_for_commit(form);

    let title = format!("Connected {app}");
    let next = is_new.then(|| "/ui/apps".to_owned());
    let previews = Some(has_previews);
    let request = v1::ConnectRepositoryRequest {
        app,
        url,
        branch,
        directory,
        token,
        allow_http,
        previews,
        accepted_findings,
        accepted_commit,
        ..Default::default()
    };
    Ok(call(rpc::repositories::CONNECT_APP, request, |reply| Outcome::Report {
        title,
        body: next_steps(reply),
        next,
    }))
}

fn next_steps(reply: v1::ConnectRepositoryReply) -> Html {
    let repository = reply.repository.unwrap_or_default();
    html! {
        p { "It follows " code { (repository.branch) } " of " code { (repository.url) } "." }
        @if !reply.host_key.is_empty() { p { "The server's host key is " code { (reply.host_key) } "." } }
        @if reply.needs_deploy_key {
            p { "Add this deploy key to the repository, read-only:" }
            (copyable(&repository.deploy_key))
        }
        @if !reply.webhook_url.is_empty() && !reply.webhook_secret.is_empty() {
            p { "The repository is polled. For faster deploys, add a webhook for pushes and pull requests, with this URL and secret:" }
            (copyable(&reply.webhook_url))
            (copyable(&reply.webhook_secret))
        }
    }
}

fn disconnect(form: &mut Form) -> Declared {
    let app = form.app();
    form.name("Disconnect", &app, "git repo rm");
    let message = format!("Disconnected {app}.");
    let request = v1::DisconnectRepositoryRequest { tenant: String::new(), app };
    Ok(announce(rpc::repositories::DISCONNECT_APP, request, message))
}
