//! The forms that create an app. They lead to its plan, in `actions/deploy.rs`.

use super::{Context, Page, git_push, tasks};
use crate::widgets;
use maud::{Markup, html};

const SOURCES: [(&str, &str); 4] =
    [("image", "Image"), ("repository", "Repository"), ("git", "Git push"), ("manifest", "Manifest")];
const AFTER_PLAN: &str = "Nothing is deployed until you confirm the plan.";
const EXAMPLE: &str = "app = \"shop\"\nimage = \"nginx:alpine\"\n\n[process.web]\nport = 80\ncount = 2";

pub(super) async fn render(context: &Context) -> Page {
    let app = context.field("app");
    let title = if app.is_empty() { "New app".to_owned() } else { format!("Deploy {app}") };
    let source =
        SOURCES.into_iter().map(|(id, _)| id).find(|id| *id == context.field("from")).unwrap_or("image");
    let mut tabs = SOURCES
        .into_iter()
        .map(|(id, label)| (label, widgets::url("new", &[("from", id), ("app", app)]), id == source));
    let mut parts = vec![widgets::heading(&title, html! {}, html! {}), widgets::tabs("Source", &mut tabs)];

    let (command, body) = match source {
        "repository" => ("nodectl deploy --repo URL", repository(context)),
        "git" => ("nodectl git remote", git_push::render(context).await),
        "manifest" => {
            let fields = html! {
                label {
                    "nodectl.toml" textarea name="manifest" rows="14" required spellcheck="false"
                        placeholder=(EXAMPLE) {}
                }
            };
            ("nodectl deploy -f nodectl.toml", form(source, "Show plan", "Planning…", AFTER_PLAN, fields))
        }
        _ => {
            let fields = html! {
                label {
                    "Image" input name="image" required placeholder="nginx:alpine" spellcheck="false"
                        autocapitalize="off";
                }
                (name_and_port(app, "the image's name"))
                (variables())
            };
            (
                "nodectl deploy --image IMAGE",
                form(source, "Show plan", "Fetching the image…", AFTER_PLAN, fields),
            )
        }
    };

    parts.push(body);
    if source != "git" {
        parts.push(git_push::summary(context).await);
    }
    if source == "repository" {
        let mut builds = tasks::list(context, "build", "").await.unwrap_or_default();
        builds.truncate(5);
        parts.push(html! {
            div data-new-tab {
                (widgets::section("Recent builds", html! {}, tasks::table(&builds, "No builds.")))
            }
        });
    }

    Page::new(&title, command, parts)
}

fn repository(context: &Context) -> Markup {
    let (app, is_local) = (context.field("app"), context.builder.is_some());
    let fields = html! {
        label {
            "Repository URL" input name="url" required placeholder="https://example.com/shop.git"
                spellcheck="false" autocapitalize="off";
        }
        label {
            "Branch, tag or commit" input name="ref" placeholder="the default branch" spellcheck="false"
                autocapitalize="off";
        }
        label {
            "Directory" input name="directory" placeholder="the repository's root" spellcheck="false"
                autocapitalize="off";
        }
        label {
            "Access token" input class="secret" name="token" placeholder="for a private repository; it is not stored"
                autocomplete="off" spellcheck="false" autocapitalize="off";
        }
        label class="check" {
            input type="checkbox" name="allow_http";
            "Send the token even if the URL is plain http"
        }
        (name_and_port(app, if is_local { "from nodectl.toml, or the repository's name" } else { "the repository's name" }))
        (variables())
        label class="check" {
            input type="checkbox" name="replace" checked[!app.is_empty()];
            "If the app exists, replace its release" @if is_local { " (with a token)" }
        }
    };

    if is_local {
        let note =
            "This machine clones it, and you confirm a plan. With a token, a server deploys it at once.";
        form("repository", "Build", "Cloning and building…", note, fields)
    } else {
        form("repository", "Build and deploy", "Deploying…", "Leaving this page cancels the build.", fields)
    }
}

fn name_and_port(app: &str, default_name: &str) -> Markup {
    html! {
        label { "App name" input name="app" value=(app) placeholder=(default_name) spellcheck="false" autocapitalize="off"; }
        label { "Port" input name="port" type="number" min="1" max="65535" placeholder="the image's exposed port"; }
    }
}

fn variables() -> Markup {
    html! {
        label {
            "Variables" textarea name="env" rows="3" placeholder="KEY=value, one a line" spellcheck="false" {}
        }
    }
}

fn form(source: &str, submit: &str, busy: &str, note: &str, fields: Markup) -> Markup {
    html! { form class="fields" method="post" action=(widgets::url("do/plan", &[("from", source)])) data-keep {
        (fields)
        pre class="output" role="log" {}
        p class="error" role="alert" {}
        p {
            button class="primary" data-busy=(busy) { (submit) }
            span class="dim" { " " (note) }
        }
    } }
}
