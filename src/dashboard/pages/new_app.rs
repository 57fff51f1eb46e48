//! The forms that create an app. They lead to its plan, in `actions/deploys/deploy.rs`.

use super::source::{builds, git_push};
use super::{Context, Page, projects, tasks};
use crate::http::Fields;
use crate::widgets::{self, input};
use maud::{Html, html};
use nodectl_proto::v1::TenantRole;

const SOURCES: [(&str, &str); 6] = [
    ("image", "Image"),
    ("repository", "Repository"),
    ("template", "Template"),
    ("compose", "Compose"),
    ("git", "Git push"),
    ("manifest", "Manifest"),
];
pub(super) const AFTER_PLAN: &str = "Nothing is deployed until you confirm the plan.";
const EXAMPLE: &str = "app = \"shop\"\nimage = \"nginx:alpine\"\n\n[process.web]\nport = 80\ncount = 2";

pub(super) async fn render(context: &Context) -> Page {
    let (app, last) = (context.field("app"), last_form(context));
    let title = if app.is_empty() { "New app".to_owned() } else { format!("Deploy {app}") };
    // These two make a project of several apps.
    let offers_projects = app.is_empty() && context.identity().deploys_in_whole_tenant();
    let mut sources = SOURCES.to_vec();
    sources.retain(|(id, _)| offers_projects || !matches!(*id, "template" | "compose"));
    let known = |name: &str| sources.iter().copied().map(|(id, _)| id).find(|id| *id == name);
    let source = known(context.field("from")).or(known(last.get("from"))).unwrap_or("image");
    let tab = |(id, label): (&'static str, &'static str)| {
        (label, widgets::url("new", &[("from", id), ("app", app)]), id == source)
    };
    let tabs = widgets::tabs("Source", &mut sources.iter().copied().map(tab));
    let mut parts = vec![widgets::heading(&title, html! {}, html! {}), tabs];

    let (command, body) = match source {
        _ if !context.identity().has(TenantRole::Deployer) => {
            ("nodectl deploy", html! { p class="empty" { "Deploying needs the role deployer." } })
        }
        _ if !app.is_empty() && !context.may_deploy(app) => (
            "nodectl deploy",
            html! { p class="empty" { "Deploying needs the role deployer for " (app) "." } },
        ),
        "repository" => ("nodectl deploy --repo URL", repository(context, &last)),
        "template" => ("nodectl template ls", Box::pin(projects::template(context, &last)).await),
        "compose" => ("nodectl deploy -f compose.yaml", projects::compose(&last)),
        "git" => ("nodectl git remote", git_push::render(context).await),
        "manifest" => {
            let fields = textarea("nodectl.toml", "manifest", last.get("manifest"), EXAMPLE, true);
            ("nodectl deploy -f nodectl.toml", form(source, "Show plan", "Planning…", AFTER_PLAN, fields))
        }
        _ => {
            let fields = html! {
                (input("Image", "image", last.get("image"), "nginx:alpine", true))
                (app_fields(&last, "the image's name"))
            };
            (
                "nodectl deploy --image IMAGE",
                form(source, "Show plan", "Fetching the image…", AFTER_PLAN, fields),
            )
        }
    };

    parts.extend([body, builds::list(context)]);
    if matches!(source, "image" | "repository" | "manifest") {
        parts.push(git_push::summary(context).await);
    }
    if source == "repository" {
        let mut tasks = tasks::list(context, "build", "").await.unwrap_or_default();
        tasks.truncate(5);
        parts.push(html! { @if !tasks.is_empty() {
            (widgets::section("Recent build logs", html! {}, tasks::table(&tasks)))
        } });
    }

    Page::new(&title, command, parts)
}

/// The values to start with: those of the build that the URL names, of the viewer's last deploy of the app, or
/// of the source that the app remembers.
fn last_form(context: &Context) -> Fields {
    let (app, builds) = (context.field("app"), context.builds.of(context));
    let named = builds.iter().find(|build| build.id == context.field("build"));
    let has_failed = context.app(app).is_some_and(|status| status.release.is_none());
    let source = context.app(app).and_then(|status| status.source.clone()).unwrap_or_default();

    // The variables of an app that serves may have been changed since.
    let mut form = match named.or(builds.iter().find(|build| has_failed && build.app == app)) {
        Some(build) => build.form.clone(),
        None => {
            let from = if source.url.is_empty() { "image" } else { "repository" }.to_owned();
            let fields = [
                ("from", from),
                ("image", source.image),
                ("url", source.url),
                ("ref", source.reference),
                ("directory", source.directory),
            ];
            Fields(fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
        }
    };
    if !app.is_empty() {
        form.0.insert("app".to_owned(), app.to_owned());
    }
    form
}

fn repository(context: &Context, last: &Fields) -> Html {
    let is_local = context.builder.is_some();
    let fields = html! {
        p {
            "This deploys one commit. To deploy each push: "
            (context.button("Connect a repository", "repo-connect", &[("app", context.field("app"))]))
        }
        (input("Repository URL", "url", last.get("url"), "https://example.com/shop.git", true))
        div class="columns" {
            (input("Branch, tag or commit", "ref", last.get("ref"), "the default branch", false))
            (input("Directory", "directory", last.get("directory"), "the root; or a Dockerfile or deployment file", false))
        }
        (widgets::secret_input("Access token", "token", "for a private repository; it is not stored"))
        (app_fields(last, if is_local { "from nodectl.toml or the URL" } else { "the repository's name" }))
    };

    form("repository", "Show plan", "Fetching…", AFTER_PLAN, fields)
}

fn app_fields(last: &Fields, default_name: &str) -> Html {
    html! {
        div class="columns" {
            (input("App name", "app", last.get("app"), default_name, false))
            label {
                "Port" input name="port" type="number" min="1" max="65535" value=(last.get("port"))
                    placeholder="the image's";
            }
        }
        (textarea("Plain variables", "env", last.get("env"), "KEY=value, one a line. Add secrets on the app's Variables tab.", false))
    }
}

pub(super) fn textarea(label: &str, name: &str, value: &str, placeholder: &str, is_file: bool) -> Html {
    html! { label {
        (label) textarea name=(name) rows=(if is_file { "14" } else { "3" }) required[is_file] spellcheck="false"
            placeholder=(placeholder) { (value) }
    } }
}

pub(super) fn form(source: &str, submit: &str, busy: &str, note: &str, fields: Html) -> Html {
    html! { form class="fields" method="post" action=(widgets::url("do/plan", &[("from", source)])) data-keep {
        (fields)
        div class="error" role="alert" {}
        p {
            button class="primary" data-busy=(busy) { (submit) }
            span class="dim" { " " (note) }
        }
    } }
}
