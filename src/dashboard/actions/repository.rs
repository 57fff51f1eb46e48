//! Has a server deploy a repository, and streams the output to the form.
//!
//! The response has one JSON object a line: any number with `output`, then one as for other actions.

use super::{deploy, is_checked};
use crate::http;
use crate::pages::Context;
use ::http::{Response, StatusCode};
use bytes::Bytes;
use futures_util::StreamExt;
use http_body::Frame;
use http_body_util::StreamBody;
use nodectl_proto::{rpc, v1};
use serde_json::{Value, json};
use tonic::Status;
use tonic::body::Body;

/// `nodectl dashboard` clones on the user's machine instead, unless the form has a token.
pub(super) fn is_for_server(context: &Context) -> bool {
    context.field("from") == "repository" && (context.builder.is_none() || is_checked(context, "token"))
}

pub(super) async fn deploy(context: &Context) -> Result<Response<Body>, Status> {
    let field = |name: &str| context.field(name).trim().to_owned();
    let app = Some(field("app")).filter(|name| !name.is_empty());
    let app = app.unwrap_or_else(|| app_name(context.field("url"), context.field("directory")));
    // There is no plan to confirm, as with `git push`.
    if context.app(&app).is_some() && !is_checked(context, "replace") {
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
        allow_http: is_checked(context, "allow_http"),
        port: deploy::port(context)?,
        env: deploy::variables(context.field("env"))?,
    };
    let replies = context.client.start(rpc::git_deploys::DEPLOY, request).await?;

    let location = context.scope().location(&format!("/ui/apps/{app}"));
    let done = json!({"message": format!("Deployed {app}."), "location": location});
    let lines = replies.map(output).chain(futures_util::stream::iter([done]));
    let mut has_failed = false;
    let lines = lines.take_while(move |line| {
        let follows_error = std::mem::replace(&mut has_failed, line.get("error").is_some());
        std::future::ready(!follows_error)
    });
    let frames = lines.map(|line| Ok::<_, Status>(Frame::data(Bytes::from(format!("{line}\n")))));
    Ok(http::response(StatusCode::OK, "application/x-ndjson", Body::new(StreamBody::new(frames))))
}

fn output(reply: Result<v1::DeployRepositoryOutput, Status>) -> Value {
    match reply {
        Ok(output) => json!({"output": String::from_utf8_lossy(&output.data)}),
        Err(error) => json!({"error": error.message()}),
    }
}

/// The last name in the directory or else the URL, as a DNS label.
fn app_name(url: &str, directory: &str) -> String {
    let path = format!("{}/{}", url.trim().split(['?', '#']).next().unwrap_or_default(), directory.trim());
    let name = path.rsplit('/').find(|name| !matches!(*name, "" | "." | "..")).unwrap_or_default();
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
