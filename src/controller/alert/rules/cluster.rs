//! Rules for lost nodes and zones, and for the other cluster conditions.

use super::{Inputs, Observation, ZONE_DOWN};
use crate::alert::describe_down_apps;
use crate::alert::records::Alert;
use nodectl_model::cluster::condition::Kind;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{NodeId, Zone};
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// Long enough for all nodes of a lost zone to be marked as down, and for a node process to restart.
const DELAY: Duration = Duration::from_secs(15);
/// A shortage or a failed job that appears this soon after an outage begins is put down to it.
pub(super) const OUTAGE_WINDOW: Duration = Duration::from_secs(60);
const NODES_LISTED_MAX: usize = 20;

/// The zone-down and node-down alerts that can cover other alerts.
#[derive(Default)]
pub(super) struct Outages {
    /// The id of the alert that reports each node that is down.
    by_node: BTreeMap<NodeId, String>,
    /// When the last node went down, and the id of its alert.
    latest: Option<(Timestamp, String)>,
}

impl Outages {
    /// Adds the alerts for them to `found`.
    pub fn find(inputs: &Inputs<'_>, found: &mut Vec<Observation>) -> Self {
        let mut zones: BTreeMap<&Zone, (usize, Vec<&Node>)> = BTreeMap::new();
        for node in inputs.state.nodes.values().filter(|node| !inputs.state.awaits_disposal(node)) {
            let (size, down) = zones.entry(&node.zone).or_default();
            *size += 1;
            down.extend((node.status == NodeStatus::Down).then_some(&**node));
        }

        let mut outages = Self::default();
        for (zone, (size, down)) in zones.into_iter().filter(|(_, (_, down))| !down.is_empty()) {
            let zone_alert = zone_down(inputs, zone, size, &down);
            let covered_by = zone_alert.as_ref().map(|alert| alert.id.clone());
            found.extend(zone_alert.map(|alert| Observation { alert, delay: DELAY }));

            for node in down {
                let apps = describe_down_apps(inputs.state, &[node.id], inputs.now);
                let summary = format!("node {} in zone {zone} is down{apps}", node.name);
                let alert = Alert::new(Kind::NodeDown.as_str(), None, node.name.as_str(), &summary);
                let id = covered_by.clone().unwrap_or_else(|| alert.id.clone());
                outages.latest =
                    outages.latest.take().max(Some((node.down_since.unwrap_or_default(), id.clone())));
                outages.by_node.insert(node.id, id);
                let alert = Alert { covered_by: covered_by.clone(), ..alert.critical(true) };
                found.push(Observation { alert, delay: DELAY });
            }
        }

        outages
    }

    pub fn of_node(&self, node: NodeId) -> Option<String> {
        self.by_node.get(&node).cloned()
    }

    /// The latest outage, if it began within `window`.
    pub fn recent(&self, now: Timestamp, window: Duration) -> Option<String> {
        self.latest.as_ref().filter(|(since, _)| now.since(*since) < window).map(|(_, id)| id.clone())
    }

    /// The outage that covers the stored alert `id`, if it still lasts.
    pub fn covering(&self, inputs: &Inputs<'_>, id: &str) -> Option<String> {
        let cause = inputs.records.firing(id)?.covered_by.as_ref()?;
        self.by_node.values().find(|outage| *outage == cause).cloned()
    }
}

/// A zone of several nodes is down when all of them are, and until the last one is back.
fn zone_down(inputs: &Inputs<'_>, zone: &Zone, size: usize, down: &[&Node]) -> Option<Alert> {
    let is_lost = size > 1 && down.len() == size;
    if !is_lost && inputs.records.firing(&Alert::id_of(ZONE_DOWN, None, zone.as_str())).is_none() {
        return None;
    }
    let ids: Vec<NodeId> = down.iter().map(|node| node.id).collect();
    let apps = describe_down_apps(inputs.state, &ids, inputs.now);
    let summary = format!("zone {zone} has lost {} of its {size} nodes{apps}", down.len());
    let names: Vec<&str> = down.iter().take(NODES_LISTED_MAX).map(|node| node.name.as_str()).collect();
    let more = if down.len() > names.len() { ", …" } else { "" };
    let alert = Alert::new(ZONE_DOWN, None, zone.as_str(), &summary).critical(true);
    Some(alert.with_details(&format!("down: {}{more}", names.join(", "))))
}

pub(super) fn conditions(inputs: &Inputs<'_>, outages: &Outages, found: &mut Vec<Observation>) {
    for condition in inputs.state.own_conditions(inputs.now) {
        let kind = condition.kind;
        if matches!(kind, Kind::NodeDown | Kind::Rehearsal) {
            continue;
        }

        let mut finding = condition.to_finding();
        if let Some(message) = condition.alert_message {
            finding.text = message;
        }

        let app = condition.app;
        let mut alert = Alert::of_finding(&finding, app.as_ref());
        if kind == Kind::ImageUnavailable {
            let any_outage = || outages.recent(inputs.now, Duration::MAX);
            alert.covered_by = outages.covering(inputs, &alert.id).or_else(any_outage);
        }

        // Conditions of apps have no events of their own, so even a brief one is recorded.
        found.push(Observation { alert, delay: if app.is_some() { Duration::ZERO } else { DELAY } });
    }
}
