//! Has a server fetch, build and deploy a repository.

use super::{builds, projects};
use crate::actions::{Action, Declared, Form, Outcome, Work, apps::variables, consents, optional_number};
use crate::builds::Build;
use crate::client::{Replies, encode};
use crate::identity::Right::AppDeployer;
use crate::pages::Context;
use crate::widgets;
use futures_util::StreamExt;
use http::Response;
use nodectl_proto::{rpc, v1};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

pub(super) const ACTIONS: &[Action] = &[Action::new("deploy-repository", AppDeployer, confirm)];

pub(super) const ALLOW_HTTP: &str = "Send the token over plain http";

/// The dialog that follows the page's form.
fn confirm(form: &mut Form) -> Declared {
    let context = Context::clone(&form.context());
    let app = app_of(&context);
    form.name("Deploy", &app, "deploy");
    form.extends_page = true;
    form.parameter("from");
    form.option("--name", &app);
    if context.app(&app).is_some() || !context.apps_of_project(&app).is_empty() {
        form.warn(format!("{app} already exists"));
    }
    declare(form, context)
}

/// The rest of a dialog that deploys the repository in the fields of `context`.
pub(super) fn declare(form: &mut Form, context: Context) -> Declared {
    add_source_to_command(form, &context);
    form.output();

    let field = |name: &str| context.field(name).trim().to_owned();
    let request = v1::DeployRepositoryRequest {
        app: app_of(&context),
        url: field("url"),
        reference: field("ref"),
        directory: field("directory"),
        token: field("token"),
        allow_http: allow_http(form, &context),
        accepted_findings: consents::accepted(form),
        port: optional_number("the port", context.field("port"))?,
        env: variables::parse(context.field("env"))?,
        ..Default::default()
    };
    let encoded = encode(request.clone());
    let steps = Box::pin(start(context, request));
    Ok(Work::Stream { method: rpc::git_deploys::DEPLOY.name, request: encoded, steps })
}

pub(super) fn add_source_to_command(form: &mut Form, context: &Context) {
    form.option("--repo", context.field("url").trim());
    form.option("--ref", context.field("ref").trim());
    form.argument(context.field("directory").trim());
}

/// The box appears while a token would be sent over plain http. `deploy --repo` needs no flag for that.
fn allow_http(form: &mut Form, context: &Context) -> bool {
    if context.field("url").trim().starts_with("http://") && context.is_checked("token") {
        form.offer("allow_http");
    }
    form.consent_named("allow_http", "", ALLOW_HTTP)
}

/// Starts the deploy if its plan still holds, and follows it.
async fn start(context: Context, request: v1::DeployRepositoryRequest) -> Result<Response<Body>, Status> {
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
    Ok(projects::finished(&context, &build.app).await?.with_remarks(
        &context,
        &warnings,
        context.field("shown"),
    ))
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
