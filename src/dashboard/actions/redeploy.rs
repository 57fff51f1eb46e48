//! Deploys an app again from the source that it remembers.

use super::dialogs::{dialog, dialog_url};
use super::{Outcome, rolled};
use crate::pages::Context;
use crate::widgets::{self, quote};
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTION: &str = "redeploy";

pub(super) async fn open_dialog(context: &Context) -> Result<Markup, Status> {
    let app = context.field("app");
    let (title, url, of_app) = (format!("Redeploy {app}"), dialog_url(context), format!("-a {}", quote(app)));
    if let Some(it) = connection(context).await? {
        let body = html! { p { "The newest commit of " code { (it.branch) } " of " code { (it.url) } " is deployed." } };
        return Ok(dialog(&title, &url, body, &format!("git repo set {of_app}"), "Redeploy", false));
    }

    let source = context.app(app).and_then(|status| status.source.clone()).unwrap_or_default();
    if source.url.starts_with("https://") || source.url.starts_with("http://") {
        let mut command = format!("deploy --repo {} {of_app}", quote(&source.url));
        if !source.reference.is_empty() {
            command += &format!(" --ref {}", quote(&source.reference));
        }
        if !source.directory.is_empty() {
            command += &format!(" {}", quote(&source.directory));
        }
        let url = widgets::url("do/plan", &[("from", "repository"), ("app", app), ("replace", "on")]);
        return Ok(dialog(&title, &url, repository_fields(&source), &command, "Redeploy", false));
    }

    let (body, command) = match source.image.as_str() {
        "" => (
            html! { p { "The cluster cannot fetch this app's source, so its current image is deployed again." } },
            format!("deploy {of_app}"),
        ),
        image => (
            html! { p { "The image " code { (image) } " is deployed with the app's settings." } },
            format!("deploy --image {} {of_app}", quote(image)),
        ),
    };
    Ok(dialog(&title, &url, body, &command, "Redeploy", false))
}

pub(super) async fn perform(context: &Context) -> Result<Outcome, Status> {
    let app = context.field("app").to_owned();
    if connection(context).await?.is_some() {
        let request = v1::ConnectRepositoryRequest { app: app.clone(), ..Default::default() };
        let _ = context.client.write(rpc::repositories::CONNECT_APP, request).await?;
        return Ok(Outcome::Done(format!("Deploying {app} from its repository.")));
    }

    let request = v1::EditRequest { app, redeploy: true, ..Default::default() };
    let reply = context.client.write(rpc::edits::SET, request).await?;
    Ok(Outcome::Done([rolled(reply.rollout.as_slice()), reply.notes].concat().join("\n")))
}

async fn connection(context: &Context) -> Result<Option<v1::RepositoryView>, Status> {
    let request = v1::ListRepositoriesRequest { app: context.field("app").to_owned(), ..Default::default() };
    let list = context.read(rpc::repositories::LIST, request).await?;
    Ok(list.repositories.into_iter().next())
}

fn repository_fields(source: &v1::AppSource) -> Markup {
    html! {
        p { code { (source.url) } " is fetched and built again. The app keeps its settings." }
        input type="hidden" name="url" value=(source.url);
        input type="hidden" name="ref" value=(source.reference);
        input type="hidden" name="directory" value=(source.directory);
        (widgets::secret_input("Access token", "token", "for a private repository; it is not stored"))
        (super::dialogs::leave_volumes_checkbox())
        pre class="output" role="log" tabindex="0" aria-label="Output" {}
    }
}
