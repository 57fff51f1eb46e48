//! The stacks that the tenant can use, and the apps that are built on them.

use crate::pages::{Context, Page};
use crate::states::{self, Tone};
use crate::widgets::{self, badge, prose, section};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

const COMMAND: &str = "nodectl image stack ls";

pub(in crate::pages) async fn render(context: &Context) -> Page {
    let actions = context.button("New stack", "stack-create", &[]);
    let heading = widgets::heading("Stacks", html! {}, actions);
    let reply = match list(context, context.identity().sees_whole_cluster()).await {
        Ok(reply) => reply,
        Err(error) => {
            return Page::new("Stacks", COMMAND, vec![heading, widgets::unavailable(&error), html! {}]);
        }
    };

    let is_rebuildable = |app: &v1::StackApp| app.is_outdated && app.obstacle.is_empty();
    let rebuild = html! {
        @if reply.apps.iter().any(is_rebuildable) { (context.button("Rebuild outdated apps", "stack-rebuild", &[])) }
    };
    let apps = section("Apps", rebuild, apps(context, &reply.apps));
    Page::new("Stacks", COMMAND, vec![heading, stacks(context, &reply.stacks), apps])
}

/// A banner on the page of an app whose stack is outdated.
pub(in crate::pages) async fn notice(context: &Context, status: &v1::AppStatus) -> Html {
    if states::spec(status).is_none_or(|spec| spec.provenance.is_none()) {
        return html! {};
    }

    let name = states::app_name(status);
    let mut apps = list(context, false).await.unwrap_or_default().apps;
    apps.retain(|app| app.app == name && app.is_outdated);
    html! { @for app in &apps {
        p class="banner" {
            "It runs on " a href="/ui/stacks" { "stack " (app.stack) } " v" (app.version) ", which v"
                (app.latest_version) " replaces. "
            @if app.obstacle.is_empty() {
                (context.button("Rebuild", "stack-rebuild", &[("app", name)]))
            } @else {
                "It cannot be rebuilt, because " (prose(&app.obstacle)) "."
            }
        }
    } }
}

async fn list(context: &Context, all_tenants: bool) -> Result<v1::ListStacksReply, Status> {
    context.read(rpc::stacks::LIST, v1::ListStacksRequest { tenant: String::new(), all_tenants }).await
}

fn stacks(context: &Context, stacks: &[v1::StackView]) -> Html {
    let identity = context.identity();
    let mut rows = stacks.iter().map(|it| {
        let is_cluster = it.tenant.is_empty();
        let is_here = is_cluster || it.tenant == identity.tenant;
        let may_manage = identity.is_administrator || !is_cluster;
        let target = [("name", it.name.as_str()), ("cluster", if is_cluster { "on" } else { "" })];
        let home = if is_cluster { "default" } else { it.tenant.as_str() };

        html! { tr id={ "stack-" (it.tenant) "-" (it.name) } {
            td { (it.name) }
            td { @if is_cluster { "cluster" } @else { (tenant_link(context, home, "stacks", home)) } }
            td class="wrap" { code { (it.base) } }
            td { @if it.version > 0 { "v" (it.version) } @else { span class="dim" { "none" } } }
            td { @if it.version > 0 { (widgets::time(it.built_at_ms)) " by " (it.built_by) } }
            td { @if let Some(task) = &it.last_build {
                (widgets::word_badge(&task.state)) " " (tenant_link(context, home, &format!("tasks/{}", task.id), "Log"))
            } }
            td class="wrap dim" { (it.pending) }
            td class="end" { @if is_here && may_manage {
                (context.button("Build", "stack-build", &target)) (context.button("Remove", "stack-remove", &target))
            } }
        } }
    });

    let columns = ["Stack", "For", "Base", "Version", "Built", "Last build", "Note", ""];
    let empty = "No stacks yet. A stack is a base image with a provisioning script, on which apps are built.";
    widgets::table(&columns, empty, &mut rows)
}

fn apps(context: &Context, apps: &[v1::StackApp]) -> Html {
    let mut apps: Vec<&v1::StackApp> = apps.iter().collect();
    apps.sort_by_key(|app| !app.is_outdated);

    let mut rows = apps.into_iter().map(|it| {
        let is_here = it.tenant == context.identity().tenant;
        let name = if is_here { it.app.clone() } else { format!("{}/{}", it.tenant, it.app) };
        let state = match (it.is_outdated, it.latest_version) {
            (true, _) => (Tone::Degraded, "outdated"),
            (false, 0) => (Tone::Stopped, "stack removed"),
            (false, _) => (Tone::Ready, "current"),
        };

        html! { tr id={ "app-" (it.tenant) "-" (it.app) "-" (it.stack) "-" (it.version) } {
            td { (tenant_link(context, &it.tenant, &format!("apps/{}", it.app), &name)) }
            td { "v" (it.release) }
            td { (it.stack) " v" (it.version) }
            td { (badge(state)) }
            td class="wrap dim" {
                @if !it.obstacle.is_empty() { "It cannot be rebuilt, because " (prose(&it.obstacle)) "." }
            }
            td class="end" { @if is_here && it.is_outdated && it.obstacle.is_empty() {
                (context.button("Rebuild", "stack-rebuild", &[("app", it.app.as_str())]))
            } }
        } }
    });
    widgets::table(
        &["App", "Release", "Built on", "State", "Note", ""],
        "No app is built on a stack.",
        &mut rows,
    )
}

fn tenant_link(context: &Context, tenant: &str, path: &str, text: &str) -> Html {
    let is_here = tenant == context.identity().tenant;
    let url = if is_here { widgets::url(path, &[]) } else { crate::scope::url(tenant, path) };
    html! { a href=(url) { (text) } }
}
