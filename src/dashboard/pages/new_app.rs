//! The forms that create an app. They lead to its plan, in `actions/deploy.rs`.

use super::{Context, Page, tasks};
use crate::widgets;
use maud::{Markup, html};

const SOURCES: [(&str, &str); 3] =
    [("image", "Image"), ("repository", "Repository"), ("manifest", "Manifest")];
const EXAMPLE: &str = "app = \"shop\"\nimage = \"nginx:alpine\"\n\n[process.web]\nport = 80\ncount = 2";

pub(super) async fn render(context: &Context) -> Page {
    let source =
        SOURCES.into_iter().map(|(id, _)| id).find(|id| *id == context.field("from")).unwrap_or("image");
    let mut tabs =
        SOURCES.into_iter().map(|(id, label)| (label, widgets::url("new", &[("from", id)]), id == source));
    let mut parts = vec![widgets::heading("New app", html! {}, html! {}), widgets::tabs("Source", &mut tabs)];

    let (command, body) = match source {
        "repository" => ("nodectl deploy --repo URL", repository(context)),
        "manifest" => {
            let fields = html! {
                label {
                    "nodectl.toml" textarea name="manifest" rows="14" required spellcheck="false"
                        placeholder=(EXAMPLE) {}
                }
            };
            ("nodectl deploy -f nodectl.toml", form(source, "Show plan", "Planning…", fields))
        }
        _ => {
            let fields = html! {
                label {
                    "Image" input name="image" required placeholder="nginx:alpine" spellcheck="false"
                        autocapitalize="off";
                }
                (name_and_port("the image's name"))
                (variables())
            };
            ("nodectl deploy --image IMAGE", form(source, "Show plan", "Fetching the image…", fields))
        }
    };

    parts.push(body);
    if source == "repository" {
        let mut builds = tasks::list(context, "build", "").await.unwrap_or_default();
        builds.truncate(5);
        parts.push(html! {
            div data-new-tab {
                (widgets::section("Recent builds", html! {}, tasks::table(&builds, "No builds.")))
            }
        });
    }

    Page::new("New app", command, parts)
}

fn repository(context: &Context) -> Markup {
    if context.builder.is_none() {
        return html! { p class="empty" {
            "Repositories are cloned on your own machine, with your Git credentials. Open the dashboard with "
            code { "nodectl dashboard" } " to deploy one."
        } };
    }

    let fields = html! {
        label {
            "Repository URL" input name="url" required placeholder="https://example.com/shop.git"
                spellcheck="false" autocapitalize="off";
        }
        label {
            "Branch, tag or commit" input name="ref" placeholder="the default branch" spellcheck="false"
                autocapitalize="off";
        }
        (name_and_port("from nodectl.toml, or the repository's name"))
        (variables())
    };

    form("repository", "Build and show plan", "Cloning and building…", fields)
}

fn name_and_port(default_name: &str) -> Markup {
    html! {
        label { "App name" input name="app" placeholder=(default_name) spellcheck="false" autocapitalize="off"; }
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

fn form(source: &str, submit: &str, busy: &str, fields: Markup) -> Markup {
    html! { form class="fields" method="post" action=(widgets::url("do/plan", &[("from", source)])) data-keep {
        (fields)
        p class="error" role="alert" {}
        p {
            button class="primary" data-busy=(busy) { (submit) }
            span class="dim" { " Nothing is deployed until you confirm the plan." }
        }
    } }
}
