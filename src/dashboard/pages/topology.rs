//! Zones as columns, nodes as rows and instances as marks; and the table of instances.

use super::Context;
use crate::states::{self, State, Tone};
use crate::widgets::{self, badge, link, plural};
use maud::{Html, html};
use nodectl_proto::v1;
use std::collections::BTreeMap;

/// Above this many instances, each node shows counts instead of marks.
const MARKS_MAX: usize = 1000;
const NODES_PER_ZONE_MAX: usize = 10;

pub(super) fn legend() -> Html {
    html! { span class="legend" { @for tone in Tone::ALL { (badge((tone, tone.name()))) } } }
}

/// With `is_cluster`, it includes the nodes without instances, and shows reserved memory.
pub(super) fn render(context: &Context, instances: Vec<&v1::Instance>, is_cluster: bool) -> Html {
    let has_marks = instances.len() <= MARKS_MAX;
    let mut by_node: BTreeMap<&str, Vec<&v1::Instance>> = BTreeMap::new();
    for instance in instances {
        by_node.entry(&instance.node_id).or_default().push(instance);
    }

    let mut zones: BTreeMap<&str, Vec<&v1::Node>> = BTreeMap::new();
    for node in context.nodes().into_values() {
        let nodes = zones.entry(&node.zone).or_default();
        if is_cluster || by_node.contains_key(node.id.as_str()) {
            nodes.push(node);
        }
    }

    let on = |node: &v1::Node| by_node.get(node.id.as_str()).cloned().unwrap_or_default();
    for nodes in zones.values_mut() {
        // If they do not all fit, those in trouble come first. The length puts node-9 before node-10.
        let is_long = nodes.len() > NODES_PER_ZONE_MAX;
        nodes.sort_by_cached_key(|&node| {
            let tones = on(node).into_iter().map(|instance| states::instance(instance, Some(node)).0);
            let worst = tones.fold(states::node(node).0, Tone::min);
            (is_long.then_some(worst), node.name.len(), &node.name)
        });
    }

    html! { div class="zones" { @for (zone, nodes) in &zones {
        div class="zone" id={ "zone-" (zone) } {
            header {
                h3 { (states::zone_title(zone)) }
                span class="dim" { (plural(nodes.iter().map(|node| on(node).len()).sum(), "instance")) }
                @if context.identity().is_administrator {
                    a href={ "/ui/zones/" (zone) } aria-label={ "What if it is lost: zone " (zone) }
                        { "What if it is lost?" }
                }
            }
            @for node in nodes.iter().take(NODES_PER_ZONE_MAX) {
                div class="node" id={ "node-" (node.name) } {
                    div {
                        (context.node_link(&node.name))
                        @if states::node(node).0 != Tone::Ready { (badge(states::node(node))) }
                        @if is_cluster { (memory(context, node)) }
                    }
                    (marks(node, &on(node), has_marks))
                }
            }
            (widgets::omitted(nodes.len(), NODES_PER_ZONE_MAX))
        }
    } } }
}

fn memory(context: &Context, node: &v1::Node) -> Html {
    let used = super::nodes::view(context, node).and_then(|view| view.used).unwrap_or_default().memory_bytes;
    let meter = widgets::meter("Reserved memory", used, node.capacity.unwrap_or_default().memory_bytes);
    html! { span class="capacity" title="Reserved memory" { "memory " (meter) } }
}

fn marks(node: &v1::Node, instances: &[&v1::Instance], has_marks: bool) -> Html {
    let state = |instance: &v1::Instance| states::instance(instance, Some(node));
    let mut counts: BTreeMap<Tone, usize> = BTreeMap::new();
    for instance in instances {
        *counts.entry(state(instance).0).or_default() += 1;
    }

    let labels: Vec<String> = counts.iter().map(|(tone, count)| format!("{count} {}", tone.name())).collect();
    html! {
        @if instances.is_empty() {
            p class="marks dim" { "No instances" }
        } @else if has_marks {
            p class="marks" role="img" aria-label=(labels.join(", ")) { @for instance in instances {
                @let (tone, word) = state(instance);
                i class=(tone.name()) title={ (states::target(instance)) " v" (instance.release) " " (word) } {}
            } }
        } @else {
            p class="marks legend" {
                @for (tone, label) in counts.keys().zip(&labels) { (badge((*tone, label.as_str()))) }
            }
        }
    }
}

fn instance_link(context: &Context, instance: &v1::Instance) -> Html {
    let target = states::target(instance);
    let tenant = instance.app.as_ref().map_or("", |key| key.tenant.as_str());
    if tenant.is_empty() || tenant == context.identity().tenant {
        return link("apps", &target);
    }
    html! { a href=(crate::scope::url(tenant, &format!("apps/{target}"))) { (tenant) "/" (target) } }
}

/// The instances that match the filter. If they do not all fit, those in trouble come first.
pub(super) fn instance_table(context: &Context, instances: &[&v1::Instance]) -> Html {
    let nodes = context.nodes();
    let mut listed: Vec<(State, &v1::Instance, Option<&v1::Node>)> = Vec::new();
    for instance in instances {
        let node = nodes.get(instance.node_id.as_str()).copied();
        let state = states::instance(instance, node);
        let name = node.map_or("", |node| &node.name);
        if context
            .matches(&|| format!("{} {} {name} v{}", states::target(instance), state.1, instance.release))
        {
            listed.push((state, instance, node));
        }
    }

    let is_long = listed.len() > widgets::ROWS_MAX;
    listed.sort_by_key(|&(state, it, _)| {
        (is_long.then_some(state.0), it.app.as_ref().map(|key| &key.app), &it.process, it.slot, it.id)
    });

    let mut rows = listed.into_iter().map(|(state, instance, node)| {
        let observed = instance.observed.clone().unwrap_or_default();
        html! { tr id={ "instance-" (instance.id) } {
            td { (instance_link(context, instance)) }
            td { (badge(state)) }
            td { "v" (instance.release) }
            td { @if let Some(node) = node { (context.node_link(&node.name)) } }
            @if !context.has_one_node() { td { @if let Some(node) = node { (node.zone) } } }
            td { @if let Some(at) = observed.started_at_ms { (widgets::time(at)) } }
            td class="wrap dim" { (states::instance_note(&observed)) }
        } }
    });

    let mut columns = vec!["Instance", "State", "Release", "Node", "Zone", "Started", "Note"];
    columns.retain(|column| *column != "Zone" || !context.has_one_node());
    let table = widgets::table(&columns, "No instances.", &mut rows);
    widgets::section("Instances", widgets::filter("Filter instances", context.field("q")), table)
}
