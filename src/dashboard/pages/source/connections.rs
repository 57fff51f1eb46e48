//! The repositories that apps are connected to.

use crate::pages::Context;
use crate::sign_in::copyable;
use crate::states::Tone;
use crate::widgets::{self, badge, prose, section};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

/// `app` is empty for all apps.
async fn list(context: &Context, app: &str) -> Result<Vec<v1::RepositoryView>, Status> {
    let request = v1::ListRepositoriesRequest { app: app.to_owned(), ..Default::default() };
    Ok(context.read(rpc::repositories::LIST, request).await?.repositories)
}

/// The source of an app's next deploy.
pub(in crate::pages) async fn of_app(context: &Context, app: &str) -> Html {
    let connections = match list(context, app).await {
        Ok(connections) => connections,
        Err(error) => return section("Source", html! {}, widgets::unavailable(&error)),
    };
    let actions = html! {
        @if context.may_deploy(app) { a class="button" href=(widgets::url("new", &[("app", app)])) { "Deploy" } }
        @if connections.is_empty() { (context.button("Connect a repository", "repo-connect", &[("app", app)])) }
    };
    let body = html! {
        @if connections.is_empty() { p class="empty" { "No repository is connected, so a push there deploys nothing." } }
        (details(context, &connections))
    };
    section("Source", actions, body)
}

/// The connections whose first deploy has not created an app yet. Empty if there are none.
pub(in crate::pages) async fn without_app(context: &Context) -> Html {
    let mut connections = list(context, "").await.unwrap_or_default();
    connections.retain(|it| context.app(&it.app).is_none());
    html! { @if !connections.is_empty() { (section("Connected, but not deployed yet", html! {}, details(context, &connections))) } }
}

/// Whether the connection's last deploy failed, and a later deploy of the app succeeded.
fn is_superseded(context: &Context, connection: &v1::RepositoryView) -> bool {
    let deployment = context.app(&connection.app).and_then(|status| status.deployment.as_ref());
    connection.status == "failed"
        && deployment.is_some_and(|it| {
            it.status() == v1::DeploymentStatus::Done && it.started_at_ms > connection.updated_at_ms
        })
}

fn details(context: &Context, connections: &[v1::RepositoryView]) -> Html {
    html! { ul class="attention" { @for it in connections { li id={ "connection-" (it.app) } {
        @if !it.problem.is_empty() {
            (badge((Tone::Failed, "failing")))
        } @else if is_superseded(context, it) {
            (badge((Tone::Stopped, "superseded")))
        } @else {
            (badge((Tone::of(&it.status), it.status.as_str())))
        }
        div {
            (it.app) " follows " code { (it.branch) } " of " code { (it.url) }
            @if !it.commit.is_empty() { ", now at " code { (format!("{:.8}", it.commit)) } } ". "
            (context.button("Disconnect", "repo-disconnect", &[("app", it.app.as_str())]))
            @if it.status == "failed" { " " (context.button("Retry", "redeploy", &[("app", it.app.as_str())])) }
            div class="dim" { (prose(&it.problem)) (widgets::list(&it.warnings)) }
            @if !it.problem.is_empty() && !it.deploy_key.is_empty() { (copyable(&it.deploy_key)) }
            @if !it.message.is_empty() { pre { (it.message) } }
        }
    } } } }
}
