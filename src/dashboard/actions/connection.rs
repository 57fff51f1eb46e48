//! Connects an app to a repository, whose new commits the cluster then deploys.

use super::dialogs::{self, checkbox, dialog, dialog_url};
use super::{Outcome, is_checked, repository};
use crate::pages::Context;
use crate::sign_in::copyable;
use crate::widgets::{self, input, quote};
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: [&str; 2] = ["repo-connect", "repo-disconnect"];

pub(super) fn open_dialog(action: &str, context: &Context) -> Markup {
    let (app, url) = (context.field("app"), dialog_url(context));
    let of_app = format!("-a {}", if app.is_empty() { "APP".to_owned() } else { quote(app) });
    if action == "repo-disconnect" {
        let body = html! { p { "New commits are no longer deployed, and its previews are removed. The app keeps running." } };
        let command = format!("git repo rm {of_app}");
        return dialog(&format!("Disconnect {app}"), &url, body, &command, "Disconnect", true);
    }

    let source = context.app(app).and_then(|status| status.source.clone()).unwrap_or_default();
    let body = html! {
        p { "The branch is deployed now, and again after each push." }
        (input("Repository URL, https or SSH", "url", &source.url, "https://example.com/shop.git", true))
        div class="columns" {
            (input("Branch", "branch", &source.reference, "the default branch", false))
            (input("Directory", "directory", &source.directory, "the root; or a Dockerfile or deployment file", false))
        }
        @if app.is_empty() {
            (input("App name", "app", "", "the repository's name", false))
            input type="hidden" name="is_new" value="on";
        }
        (widgets::secret_input("Access token", "token", "for a private repository, a webhook and previews"))
        (checkbox("allow_http", "Send the token even if the URL is plain http", false))
        (checkbox("previews", "Deploy a preview of each pull request", false))
        p class="dim" { "The token is stored encrypted. An SSH URL gets a deploy key instead." }
    };
    dialog("Connect a repository", &url, body, &format!("git repo add URL {of_app}"), "Connect", false)
}

pub(super) async fn perform(action: &str, context: &Context) -> Result<Outcome, Status> {
    let (app, field) = (repository::app_of(context), |name: &str| context.field(name).trim().to_owned());
    if action == "repo-disconnect" {
        let request = v1::DisconnectRepositoryRequest { tenant: String::new(), app: app.clone() };
        let reply = context.client.write(rpc::repositories::DISCONNECT_APP, request).await?;
        return Ok(Outcome::Done([vec![format!("Disconnected {app}.")], reply.notes].concat().join("\n")));
    }
    if is_checked(context, "is_new") && context.app(&app).is_some() {
        return Err(Status::failed_precondition(format!(
            "{app} already exists: choose another name, or connect it on its Deploys tab"
        )));
    }

    let request = v1::ConnectRepositoryRequest {
        app: app.clone(),
        url: field("url"),
        branch: field("branch"),
        directory: field("directory"),
        token: field("token"),
        allow_http: is_checked(context, "allow_http"),
        previews: Some(is_checked(context, "previews")),
        ..Default::default()
    };
    let reply = context.client.write(rpc::repositories::CONNECT_APP, request).await?;
    let next = is_checked(context, "is_new").then_some("/ui/apps");
    Ok(Outcome::Dialog(dialogs::result(&format!("Connected {app}"), next_steps(reply), next)))
}

fn next_steps(reply: v1::ConnectRepositoryReply) -> Markup {
    let repository = reply.repository.unwrap_or_default();
    html! {
        p { "It follows " code { (repository.branch) } " of " code { (repository.url) } "." }
        (widgets::message(&reply.notes.join("\n")))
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
