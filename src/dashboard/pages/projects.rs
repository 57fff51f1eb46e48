//! The catalogue of templates, and the forms that deploy a template or a Compose file as a project.

use super::Context;
use super::new_app::{AFTER_PLAN, form, textarea};
use crate::http::Fields;
use crate::widgets::{self, input, prose, section};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

const EXAMPLE: &str = "services:\n  web:\n    image: nginx:alpine\n    ports: [\"80\"]";

pub(super) fn compose(last: &Fields) -> Html {
    let fields = html! {
        (input("Project name", "project", last.get("project"), "shop", true))
        (textarea("compose.yaml", "compose", last.get("compose"), EXAMPLE, true))
        (textarea("Its variables, as in a .env file", "variables", "", "KEY=value, one a line", false))
        p class="dim" { "A file that builds images or mounts other files needs its repository: use that tab." }
    };
    form("compose", "Show plan", "Working…", AFTER_PLAN, fields)
}

/// The form of the chosen template, or else the catalogue.
pub(super) async fn template(context: &Context, last: &Fields) -> Html {
    let Some(name) = [context.field("template"), last.get("template")].into_iter().find(|it| !it.is_empty())
    else {
        return catalogue(context).await;
    };
    let request = v1::DeployProjectRequest { template: name.to_owned(), ..Default::default() };
    let mut found = match context.read(rpc::projects::INSPECT, request).await {
        Ok(found) => found,
        Err(error) => return widgets::unavailable(&error),
    };

    let (required, optional): (Vec<_>, Vec<_>) = found.variables.iter().partition(|it| it.is_required);
    // The form asks for these.
    found
        .refusals
        .retain(|refusal| !required.iter().any(|it| refusal.starts_with(&format!("${}:", it.name))));
    let variable = |it: &v1::ProjectVariable| {
        let placeholder = if it.is_generated { "generated" } else { it.default_value.as_str() };
        input(&it.name, &format!("variable.{}", it.name), "", placeholder, it.is_required)
    };
    let fields = html! {
        input type="hidden" name="template" value=(name);
        div class="columns" {
            (input("Project name", "project", last.get("project"), &found.project, false))
            (input("Domain", "host", last.get("host"), "one of the cluster's", false))
        }
        @if found.services.iter().any(|it| !it.closed_ports.is_empty()) {
            (input("Ports to publish", "publish", "", "PUBLIC:PORT, separated by spaces", false))
        }
        @for it in &required { (variable(it)) }
        @if !optional.is_empty() { details {
            summary { (widgets::plural(optional.len(), "optional variable")) }
            div class="fields" { @for it in &optional { (variable(it)) } }
        } }
    };

    let description = found.template.as_ref().map_or("", |it| it.description.as_str());
    html! { div class="steps" {
        (section(name, html! {}, html! { p { (description) } (summary(&found)) }))
        @if found.refusals.is_empty() || !found.variables.is_empty() {
            (form("template", "Show plan", "Working…", AFTER_PLAN, fields))
        }
    } }
}

async fn catalogue(context: &Context) -> Html {
    let request = v1::ListTemplatesRequest { search: context.field("q").to_owned() };
    let list = match context.read(rpc::templates::LIST, request).await {
        Ok(list) => list,
        Err(error) => return widgets::unavailable(&error),
    };
    if list.catalogs.is_empty() {
        return html! { div class="blank" {
            h2 { "No templates yet" }
            p { "An administrator adds a catalogue with " code { "nodectl template add URL" } "." }
            @if context.identity().is_administrator {
                (widgets::command("nodectl template add https://github.com/Dokploy/templates"))
                (widgets::command("nodectl template add https://github.com/coollabsio/coolify"))
            }
        } };
    }

    let mut rows = list.templates.iter().map(|it| {
        let name = format!("{}/{}", it.catalog, it.name);
        html! { tr id={ "template-" (name) } {
            td { a href=(widgets::url("new", &[("from", "template"), ("template", name.as_str())])) { (it.name) } }
            td class="wrap wide" { (it.description) }
            td class="dim" { (it.catalog) }
        } }
    });
    let table = widgets::table(
        &["Template", "Description", "Catalogue"],
        "No template matches the filter.",
        &mut rows,
    );
    section("Templates", widgets::filter("Filter templates", context.field("q")), table)
}

/// Everything that the project would run, expose and store.
pub(crate) fn summary(summary: &v1::ProjectSummary) -> Html {
    // Not a table: on a phone, its last columns would be confirmed unseen.
    let line = |label: &str, values: &[String]| {
        html! { @if !values.is_empty() {
            div { span class="dim" { (label) ": " } (values.join(", ")) }
        } }
    };
    html! {
        ul class="attention" { @for it in &summary.services { li {
            strong { (it.name) }
            div {
                @if it.image.is_empty() { "Built from source" } @else { span class="dim" { "Image: " } code { (it.image) } }
                (line("Ports", &it.ports)) (line("Closed ports", &it.closed_ports))
                (line("URLs", &it.urls)) (line("Volumes", &it.volumes))
            }
        } } }
        (widgets::list(&summary.changes))
        @for refusal in &summary.refusals { p class="error" { (prose(refusal)) } }
        @for warning in &summary.warnings { p class="banner" { (prose(warning)) } }
    }
}
