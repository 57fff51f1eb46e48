//! Has a server fetch, build and deploy a repository.

use super::{builds, projects};
use crate::actions::{Outcome, apps::variables, consents, optional_number, plan, respond};
use crate::builds::Build;
use crate::client::{Replies, encode};
use crate::pages::Context;
use crate::widgets;
use futures_util::StreamExt;
use http::Response;
use nodectl_proto::{rpc, v1};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

/// A new app is deployed at once, as with `git push`. An existing one is replaced once its plan is confirmed.
pub(super) async fn deploy(context: &Context) -> Result<Response<Body>, Status> {
    let request = request(context)?;
    let exists = context.app(&request.app).is_some() || !context.apps_of_project(&request.app).is_empty();
    if !exists || context.is_checked("confirmed") {
        return start(context.clone(), request).await;
    }

    let banner = maud::html! { p class="banner" { (request.app) " already exists." } };
    let encoded = encode(request.clone());
    let dialog =
        plan::confirmation(context, &request.app, banner, rpc::git_deploys::DEPLOY.name, encoded).await?;
    Ok(respond(context, Ok(dialog)))
}

pub(super) fn request(context: &Context) -> Result<v1::DeployRepositoryRequest, Status> {
    let field = |name: &str| context.field(name).trim().to_owned();
    let mut request = v1::DeployRepositoryRequest {
        app: app_of(context),
        url: field("url"),
        reference: field("ref"),
        directory: field("directory"),
        token: field("token"),
        allow_http: context.is_checked("allow_http"),
        port: optional_number("the port", context.field("port"))?,
        env: variables::parse(context.field("env"))?,
        ..Default::default()
    };
    request.accepted_findings = consents::posted(context).iter().map(ToString::to_string).collect();
    Ok(request)
}

/// Starts the deploy if its plan still holds, and follows it.
pub(super) async fn start(
    context: Context,
    request: v1::DeployRepositoryRequest,
) -> Result<Response<Body>, Status> {
    let app = request.app.clone();
    let replies =
        context.client.with_plan(context.field("plan")).start(rpc::git_deploys::DEPLOY, request).await?;
    let build = context.builds.begin(&context, &app, Some(CancellationToken::new()));
    Ok(builds::detach(&context, build.clone(), Box::pin(record(context.clone(), build, replies))))
}

async fn record(
    context: Context,
    build: Arc<Build>,
    mut replies: Replies<v1::DeployRepositoryOutput>,
) -> Result<Outcome, Status> {
    while let Some(output) = replies.next().await {
        build.write(&String::from_utf8_lossy(&output?.data));
    }

    // The output also has the warnings of compilers, so these come from the release.
    let request = v1::AppRequest { app: build.app.clone(), ..Default::default() };
    let releases = context.client.write(rpc::apps::RELEASES, request).await.unwrap_or_default().releases;
    let serving = releases.into_iter().find(|release| release.state == "serving").unwrap_or_default();
    let warnings: Vec<String> = serving.warnings.iter().map(|it| widgets::as_warning(it)).collect();
    Ok(projects::finished(&context, &build.app).await?.with_remarks(&warnings, ""))
}

/// The app that the form names, or else the one that is named after its repository.
pub(super) fn app_of(context: &Context) -> String {
    match context.field("app").trim() {
        "" => app_name(context.field("url"), context.field("directory")),
        app => app.to_owned(),
    }
}

/// The last name in the directory or else the URL, as a DNS label.
fn app_name(url: &str, directory: &str) -> String {
    let path = format!("{}/{}", url.trim().split(['?', '#']).next().unwrap_or_default(), directory.trim());
    let name = path.rsplit(['/', ':']).find(|name| !matches!(*name, "" | "." | "..")).unwrap_or_default();
    let label =
        name.trim_end_matches(".git").to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    label.trim_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_is_named_after_its_directory_or_repository() {
        assert_eq!(app_name("https://git.test/team/My_Shop.git/", ""), "my-shop");
        assert_eq!(app_name("https://git.test/team/shop?tab=code", "."), "shop");
        assert_eq!(app_name("https://git.test/team/shop", "services/api/"), "api");
        assert_eq!(app_name("https://git.test/team/shop", "../.."), "shop");
    }
}
