//! The list of nodes, one node, and the simulated loss of a node or a zone.

use super::monitoring::usage;
use super::{Context, Page, app, overview, topology};
use crate::actions::remedies;
use crate::states::{self, Tone};
use crate::widgets::{self, Bytes, badge, link, meter, plural, section};
use maud::{Html, html};
use nodectl_model::cluster::condition::Kind;
use nodectl_proto::{rpc, v1};

/// The node's role and reservations.
pub(super) fn view<'a>(context: &'a Context, node: &v1::Node) -> Option<&'a v1::NodeView> {
    context.snapshot.nodes.iter().find(|view| view.node.as_ref().is_some_and(|it| it.id == node.id))
}

fn role<'a>(context: &'a Context, node: &v1::Node) -> &'a str {
    if context.leader() == Some(node.name.as_str()) {
        "leader"
    } else {
        view(context, node).map_or("", |view| &view.role)
    }
}

pub(super) fn list(context: &Context) -> Page {
    let mut nodes: Vec<_> = context.nodes().into_values().collect();
    nodes.retain(|it| {
        context.matches(&|| format!("{} {} {} {}", it.name, it.zone, it.pool, states::node(it).1))
    });
    nodes.sort_by_key(|&node| (states::node(node).0, &node.name));

    let mut rows = nodes.into_iter().map(|node| {
        let (view, capacity) = (view(context, node), node.capacity.unwrap_or_default());
        let used = view.and_then(|view| view.used).unwrap_or_default();
        html! { tr id={ "node-" (node.name) } {
            td { (link("nodes", &node.name)) }
            td { (badge(states::node(node))) }
            td { (link("zones", &node.zone)) }
            td { (role(context, node)) }
            td { (view.map_or(0, |view| view.instances)) }
            td {
                (meter("Reserved CPU", used.cpu_milli, capacity.cpu_milli)) " of "
                    (widgets::number(capacity.cpu_milli as f64 / 1000.0))
            }
            td {
                (meter("Reserved memory", used.memory_bytes, capacity.memory_bytes)) " of "
                    (Bytes(capacity.memory_bytes))
            }
            td { (node.version) }
        } }
    });

    let columns =
        ["Node", "State", "Zone", "Role", "Instances", "CPU reserved", "Memory reserved", "Version"];
    let cluster = context.snapshot.cluster.as_deref();
    let tolerance = html! { ul class="attention" {
        (survival("node", cluster.and_then(|it| it.any_node.as_ref())))
        (survival("zone", cluster.and_then(|it| it.any_zone.as_ref())))
    } };
    let actions = html! { (widgets::filter("Filter nodes", context.field("q"))) (context.button("Add node", "node-add", &[])) };
    let parts = vec![
        widgets::heading("Nodes", html! {}, actions),
        stranded_volumes(context),
        widgets::table(&columns, "No node matches the filter.", &mut rows),
        section("Fault tolerance", html! {}, tolerance),
    ];
    Page::new("Nodes", "nodectl node ls", parts)
}

/// The volumes of removed nodes, and the way to get their apps back. Empty without any.
fn stranded_volumes(context: &Context) -> Html {
    let conditions = context.snapshot.cluster.iter().flat_map(|cluster| &cluster.conditions);
    let stranded: Vec<_> = conditions.filter(|it| it.kind == Kind::VolumeStranded.as_str()).collect();
    if stranded.is_empty() {
        return html! {};
    }

    let body = html! {
        p { "Their apps stay down until you restore these volumes, or delete them under " a href="/ui/volumes" { "Volumes" } "." }
        ul class="attention" { @for it in stranded.iter().take(widgets::ROWS_MAX) {
            li { (badge((Tone::Failed, "stranded"))) div { (remedies::render(context, &it.message)) } }
        } }
        (widgets::omitted(stranded.len(), widgets::ROWS_MAX))
    };
    section("Volumes of removed nodes", context.button("Restore from backups", "restore-lost", &[]), body)
}

fn survival(unit: &str, survival: Option<&v1::Survival>) -> Html {
    let Some(survival) = survival else {
        return html! { li { (badge((Tone::Stopped, "unknown"))) div { "The loss of one " (unit) } } };
    };

    let state = match (survival.is_given, survival.interruptions.is_empty()) {
        (true, true) => (Tone::Ready, "tolerated"),
        (true, false) => (Tone::Degraded, "downtime"),
        (false, _) => (Tone::Failed, "at risk"),
    };
    html! { li { (badge(state)) div {
        "The loss of any one " (unit)
        @if !survival.quorum_needs.is_empty() {
            div class="dim" { "The quorum needs " (survival.quorum_needs.join(", ")) "." }
        }
        @for short in survival.short.iter().take(3) {
            div class="dim" { (shortfall(short)) }
        }
        @for it in survival.interruptions.iter().take(3) {
            div class="dim" { (interruption(it)) " without " (it.without) "." }
        }
    } } }
}

/// The reasons why instances would have no place. More capacity helps only if some is missing.
fn shortfall(short: &v1::Short) -> String {
    let without = &short.without;
    let mut reasons = Vec::new();
    if short.missing.unwrap_or_default() != v1::Resources::default() {
        reasons.push(format!("Too little capacity without {without}."));
    }

    match short.pinned.as_slice() {
        [] if reasons.is_empty() => reasons.push(format!("Some instances could not move off {without}.")),
        [] => {}
        [one] => reasons.push(format!("{one} is pinned to {without} by its volume.")),
        [one, more @ ..] => {
            reasons.push(format!("{one} and {} more are pinned to {without} by their volumes.", more.len()));
        }
    }
    reasons.join(" ")
}

fn interruption(it: &v1::Interruption) -> String {
    format!("{} would be down for about {} s", it.process, it.recovers_after_ms.div_ceil(1000))
}

pub(super) async fn render(context: &Context, name: &str) -> Page {
    let Some(node) = context.nodes().into_values().find(|node| node.name == name) else {
        // The page of a node that was just removed may still be open, and linked from its alerts.
        let mut page = Page::not_found(&format!("There is no node {name}."));
        page.parts.push(stranded_volumes(context));
        return page;
    };

    let facts = html! {
        (badge(states::node(node)))
        span { (role(context, node)) }
        span { "zone " (link("zones", &node.zone)) }
        span { (node.addresses.join(", ")) }
        span { (node.platform) ", " (node.version) }
        @for (key, value) in &node.labels { code { (key) "=" (value) } }
    };

    let of_node = [("node", name)];
    let actions = html! {
        @if node.cordoned || node.draining {
            (context.button("Allow new instances", "uncordon", &of_node))
        } @else { (context.button("Stop new instances", "cordon", &of_node)) }
        @if !node.draining { (context.button("Drain", "drain", &of_node)) }
        @if node.status() == v1::NodeStatus::Down {
            (context.button("Restore its volumes", "restore-lost", &of_node))
            (context.button("Remove", "node-remove", &of_node))
        } @else {
            (context.button("Reboot", "node-reboot", &of_node))
            @if context.snapshot.nodes.len() > 1 { (context.button("Remove", "node-leave", &of_node)) }
        }
    };

    let conditions = context.snapshot.cluster.iter().flat_map(|cluster| &cluster.conditions);
    let conditions: Vec<_> = conditions.filter(|it| it.node.as_deref() == Some(name)).collect();
    let others = context.other_instances().await;
    let mut instances: Vec<_> = context.apps().iter().flat_map(|app| &app.instances).chain(&others).collect();
    instances.retain(|it| it.node_id == node.id);

    let reserved = view(context, node).and_then(|view| view.used).unwrap_or_default();
    let heading = widgets::heading(name, facts, actions);
    let tabs = usage::tabs(context, "Node");
    let charts = Box::pin(usage::node_charts(context, node, reserved)).await;
    if usage::is_metrics_tab(context) {
        return Page::new(name, "nodectl app top", vec![heading, tabs, charts]);
    }

    let request = v1::SimulateRequest { lose_nodes: vec![name.to_owned()], ..Default::default() };
    let parts = vec![
        heading,
        tabs,
        html! {
            @if !conditions.is_empty() {
                ul class="attention" { @for it in &conditions { (overview::condition(it).1) } }
            }
        },
        charts,
        topology::instance_table(context, &instances),
        app::why(context, name, &[]).await,
        section("Disk", html! {}, disk(context, name).await),
        section("If this node is lost", html! {}, simulation(context, request).await),
    ];

    Page::new(name, &format!("nodectl cluster simulate --lose {name}"), parts)
}

async fn disk(context: &Context, name: &str) -> Html {
    let disk = match context.sample(rpc::disks::GET, v1::DiskRequest { node: name.to_owned() }).await {
        Ok(disk) => disk,
        Err(error) => return widgets::unavailable(&error),
    };

    let mut rows = disk.uses.iter().map(|used| {
        html! { tr { td { (used.name) } td { (Bytes(used.bytes)) } } }
    });
    html! {
        p { (Bytes(disk.free_bytes)) " of " (Bytes(disk.total_bytes)) " free" }
        (widgets::table(&["Use", "Size"], "The disk is empty.", &mut rows))
    }
}

pub(super) async fn zone(context: &Context, name: &str) -> Page {
    let mut nodes: Vec<_> = context.nodes().into_values().filter(|node| node.zone == name).collect();
    if nodes.is_empty() {
        return Page::not_found(&format!("There is no zone {name}."));
    }
    nodes.sort_by_key(|&node| &node.name);

    let facts = html! {
        span { (plural(nodes.len(), "node")) } @for node in nodes.iter().take(10) { (link("nodes", &node.name)) }
    };
    let request = v1::SimulateRequest { lose_zones: vec![name.to_owned()], ..Default::default() };

    let title = states::zone_title(name);
    let parts = vec![
        widgets::heading(&title, facts, html! {}),
        section(
            "If this zone is lost",
            html! { span class="dim" { "A simulation; nothing changes." } },
            simulation(context, request).await,
        ),
    ];
    Page::new(&title, &format!("nodectl cluster simulate --lose zone:{name}"), parts)
}

async fn simulation(context: &Context, request: v1::SimulateRequest) -> Html {
    let reply = match context.sample(rpc::cluster::SIMULATE, request).await {
        Ok(reply) => reply,
        Err(error) => return widgets::unavailable(&error),
    };

    let mut moves = reply.moves.iter().map(|it| {
        html! { tr {
            td { (instance_link(&it.name)) } td { (it.from) } td { (it.to) }
        } }
    });
    let interruptions: Vec<String> = reply.interruptions.iter().map(interruption).collect();
    let losses: Vec<String> = reply.volumes.iter().map(describe_loss).collect();
    let mut others: Vec<String> = reply.databases.iter().map(|it| it.message.clone()).collect();
    others.extend(reply.preempted.iter().map(|it| format!("preempts {it}")));
    let has_new_unplaced = reply.unplaced.iter().any(|it| !reply.unplaced_before.contains(it));

    html! {
        ul class="attention" {
            @if reply.without_quorum {
                li {
                    (badge((Tone::Failed, "no quorum"))) div {
                        "Apps on other nodes keep serving, but nothing moves until enough servers return."
                    }
                }
            }
            @if !losses.is_empty() {
                li { (badge((Tone::Failed, "data loss"))) div { (widgets::list(&losses)) } }
            }
            @if !others.is_empty() {
                li { (badge((Tone::Degraded, "affected"))) div { (widgets::list(&others)) } }
            }
            @if has_new_unplaced {
                li { (badge((Tone::Failed, "unplaced"))) div { (widgets::list(&reply.unplaced)) } }
            }
            @if !interruptions.is_empty() {
                li { (badge((Tone::Degraded, "downtime"))) div { (widgets::list(&interruptions)) } }
            }
            @if !reply.without_quorum && !has_new_unplaced && losses.is_empty() {
                li { (badge((Tone::Ready, "recovers"))) div {
                    (plural(reply.moves.len(), "instance")) " would move, within about "
                        (reply.within_ms.div_ceil(1000)) " s."
                } }
            }
        }
        @if !reply.without_quorum && !reply.moves.is_empty() {
            (widgets::table(&["Instance", "From", "To"], "", &mut moves))
        }
    }
}

/// `name` is `APP/PROCESS.SLOT`, with `TENANT/` before it outside the default tenant.
fn instance_link(name: &str) -> Html {
    let (tenant, instance) =
        name.split_once('/').filter(|(_, rest)| rest.contains('/')).unwrap_or(("default", name));
    html! { a href=(crate::scope::url(tenant, &format!("apps/{instance}"))) { (name) } }
}

fn describe_loss(loss: &v1::SimulatedVolumeLoss) -> String {
    let newest_copy_ms = loss.standby_age_ms.into_iter().chain(loss.backup_age_ms).min();
    match newest_copy_ms.map(|age_ms| age_ms.div_ceil(60_000) as usize) {
        Some(minutes) => {
            format!("{} would lose its last {} of changes", loss.volume, plural(minutes, "minute"))
        }
        None => format!("{} has no backup and would lose everything", loss.volume),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_of_a_volume_counts_from_its_newest_copy() {
        let loss = v1::SimulatedVolumeLoss { volume: "shop/data.1".into(), ..Default::default() };
        assert_eq!(describe_loss(&loss), "shop/data.1 has no backup and would lose everything");

        let loss =
            v1::SimulatedVolumeLoss { backup_age_ms: Some(3_600_000), standby_age_ms: Some(90_000), ..loss };
        assert_eq!(describe_loss(&loss), "shop/data.1 would lose its last 2 minutes of changes");
    }

    #[test]
    fn capacity_is_not_blamed_for_an_instance_that_its_volume_pins() {
        let mut short =
            v1::Short { without: "node-1".into(), missing: None, pinned: vec!["db/web.1".into()] };
        assert_eq!(shortfall(&short), "db/web.1 is pinned to node-1 by its volume.");

        short.missing = Some(v1::Resources { memory_bytes: 1, ..Default::default() });
        assert!(shortfall(&short).starts_with("Too little capacity without node-1. db/web.1"));
    }
}
