//! Has a server fetch, build and deploy a repository.

use super::{Outcome, builds, optional_number, projects, variables};
use crate::builds::Build;
use crate::client::Replies;
use crate::pages::Context;
use crate::widgets;
use futures_util::StreamExt;
use http::Response;
use nodectl_proto::{rpc, v1};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

pub(super) async fn deploy(context: &Context) -> Result<Response<Body>, Status> {
    let field = |name: &str| context.field(name).trim().to_owned();
    let app = app_of(context);
    // There is no plan to confirm, as with `git push`.
    if (context.app(&app).is_some() || !context.apps_of_project(&app).is_empty())
        && !context.is_checked("replace")
    {
        return Err(Status::failed_precondition(format!(
            "{app} already exists: choose another name, or tick the box that replaces its release"
        )));
    }

    let request = v1::DeployRepositoryRequest {
        tenant: String::new(),
        app: app.clone(),
        url: field("url"),
        reference: field("ref"),
        directory: field("directory"),
        token: field("token"),
        allow_http: context.is_checked("allow_http"),
        leave_volumes: context.is_checked("leave_volumes"),
        port: optional_number("the port", context.field("port"))?,
        env: variables::parse(context.field("env"))?,
    };
    let replies = context.client.start(rpc::git_deploys::DEPLOY, request).await?;

    let build = context.builds.begin(context, &app, Some(CancellationToken::new()));
    Ok(builds::detach(context, build.clone(), Box::pin(record(context.clone(), build, replies))))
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
