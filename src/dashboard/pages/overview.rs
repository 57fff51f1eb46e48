//! The overview: what needs attention, recent incidents, the topology and recent events.

use super::monitoring::activity;
use super::{Context, Page, topology};
use crate::states::{self, Tone};
use crate::widgets::{self, badge, link, plural, prose, section};
use maud::{Html, html};
use nodectl_proto::v1;

/// Of each list. The other pages have the rest.
const ITEMS_MAX: usize = 8;

pub(super) async fn render(context: &Context) -> Page {
    let (apps, nodes) = (context.apps(), context.nodes());
    let (ready, wanted) =
        apps.iter().map(states::counts).fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
    let up = nodes.values().filter(|node| node.status() == v1::NodeStatus::Up).count();

    let is_administrator = context.identity().is_administrator;
    let facts = html! {
        span { (plural(apps.len(), "app")) }
        span { (ready) " of " (plural(wanted as usize, "instance")) " ready" }
        @if is_administrator { span { (up) " of " (plural(nodes.len(), "node")) " up" } }
        @if let Some(leader) = context.leader() { span { "leader " (link("nodes", leader)) } }
    };
    let new_app = html! { a class="button primary" href="/ui/new" { "New app" } };
    let has_zones = (is_administrator || !apps.is_empty()) && !context.has_one_node();
    let shows_all = has_zones && context.identity().sees_whole_cluster();
    let others = if shows_all { context.other_instances().await } else { Vec::new() };
    let instances: Vec<_> = apps.iter().flat_map(|app| &app.instances).chain(&others).collect();

    // The steps of a normal start would fill the list.
    let is_routine =
        |it: &v1::Event| it.kind == "instance-phase" && matches!(&*it.message, "preparing" | "starting");
    let events: Vec<_> =
        context.snapshot.events.iter().rev().filter(|it| !is_routine(it)).take(ITEMS_MAX).collect();
    let events = activity::table(&events);

    let app_table = super::apps::table(context, ITEMS_MAX).await;
    let backups = Box::pin(super::storage::backup_store::report(context, false)).await;
    let parts = vec![
        widgets::heading("Overview", facts, new_app),
        trial_notice(context),
        attention(context),
        super::source::builds::notices(context, ""),
        super::monitoring::alerts::summary(context, "").await,
        Box::pin(super::monitoring::incidents::recent(context)).await,
        Box::pin(super::dependencies::summary(context)).await,
        html! { @if apps.is_empty() { (super::apps::first_app()) } },
        html! { @if has_zones {
            (section("Zones", topology::legend(), topology::render(context, instances, is_administrator)))
        } },
        html! { @if !apps.is_empty() { (section("Apps", html! { a href="/ui/apps" { "All apps" } }, app_table)) } },
        backups,
        services(context),
        section("Recent events", html! { a href="/ui/activity" { "All activity" } }, events),
    ];

    Page::new("Overview", if is_administrator { "nodectl cluster show" } else { "nodectl app ls" }, parts)
}

fn trial_notice(context: &Context) -> Html {
    use nodectl_model::cluster::trial::{HOST_NOTICE, NOTICE};

    let status = context.snapshot.status.as_ref().filter(|status| status.is_trial);
    let notice = status.map(|status| if status.has_host_processes { HOST_NOTICE } else { NOTICE });
    html! { @if let Some(notice) = notice { p class="banner" { (notice) } } }
}

fn attention(context: &Context) -> Html {
    let conditions = context.snapshot.cluster.iter().flat_map(|cluster| &cluster.conditions);
    let mut items: Vec<(Tone, Html)> = conditions.map(condition).collect();
    for status in context.apps() {
        let (tone, label) = states::app(status);
        if tone >= Tone::Ready {
            continue;
        }

        let (name, (ready, wanted)) = (states::app_name(status), states::counts(status));
        let item = html! { li id={ "attention-" (name) } {
            (badge((tone, &label)))
            div {
                (link("apps", name)) @if wanted > 0 { " has " (ready) " of " (wanted) " ready" }
                @if let Some(problem) = status.reasons().first() { div class="dim" { (prose(problem)) } }
            }
        } };
        items.push((tone, item));
    }

    if items.is_empty() {
        // A node's condition can lag behind its state.
        let is_current = context.snapshot.staleness(context.now_ms).is_none()
            && !context.apps().is_empty()
            && context.nodes().values().all(|node| states::node(node).0 != Tone::Failed);
        let nodes = if context.identity().is_administrator { ", and all nodes are up" } else { "" };
        let message = format!("All apps have their instances{nodes}");
        return html! { @if is_current { p class="calm" { (badge((Tone::Ready, message.as_str()))) } } };
    }
    items.sort_by_key(|(tone, _)| *tone);

    let list = html! {
        ul class="attention" { @for (_, item) in items.iter().take(ITEMS_MAX) { (item) } }
        (widgets::omitted(items.len(), ITEMS_MAX))
    };
    section("Needs attention", html! {}, list)
}

fn services(context: &Context) -> Html {
    let mut services: Vec<_> =
        context.snapshot.cluster.iter().flat_map(|cluster| &cluster.services).collect();
    if services.is_empty() {
        return html! {};
    }
    services.sort_by_key(|service| Tone::of(&service.status));

    // Not a table, whose last column would hide the error on a phone.
    let list = html! { ul class="attention" { @for it in services.iter().take(widgets::ROWS_MAX) {
        li id={ "service-" (it.kind) "-" (it.name) } {
            (widgets::word_badge(&it.status))
            div {
                (it.kind.replace('-', " ")) " " (it.name)
                @if let Some(at_ms) = it.last_success_at_ms { span class="dim" { " · last success " (widgets::time(at_ms)) } }
                div class="dim" { (it.error) }
            }
        }
    } } };
    section(
        "External dependencies",
        html! {},
        html! { (list) (widgets::omitted(services.len(), widgets::ROWS_MAX)) },
    )
}

pub(super) fn condition(condition: &v1::ClusterCondition) -> (Tone, Html) {
    let item = html! { li {
        (widgets::word_badge(&condition.severity))
        div {
            (prose(&condition.message))
            @if let Some(node) = &condition.node { " · " (link("nodes", node)) }
            div class="dim" { (prose(&condition.fix)) }
        }
    } };
    (Tone::of(&condition.severity), item)
}
