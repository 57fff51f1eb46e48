//! Nodes on which instances failed while their release was healthy elsewhere.
//!
//! Each eviction is recorded in a setting under `node-failures/`. Placement avoids the node for that
//! process, and for every process once several apps have failed there: a quarantine. Both expire by
//! time alone, and neither keeps an instance from its only possible node.
//!
//! [`Suspects::is_unfit`] is the one check of a node's fitness for new work of any kind.

use super::Node;
use crate::ClusterState;
use crate::apply::Effects;
use crate::backoff::Backoff;
use crate::cluster::condition::Kind;
use crate::cluster::records::NODE_FAILURES;
use crate::cluster::settings::SettingChange;
use crate::event::EventKind;
use crate::ids::{AppKey, NodeId, ProcessKey, ProcessName, ReleaseNumber};
use crate::instance::Instance;
use crate::syntax::quantity::Span;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(crate) const KEY_PREFIX: &str = "node-failures/";
/// How long a failure keeps its process off the node, and counts towards a quarantine.
const FAILURE_LIFETIME: Duration = Duration::from_secs(3600);
const APPS_TO_QUARANTINE: usize = 2;
const PERIOD: Backoff = Backoff::from_secs(5 * 60, 4 * 3600);
/// After this long without a quarantine, the period starts over.
const RESET_AFTER: Duration = Duration::from_secs(24 * 3600);
/// Keeps a record well within the size of a setting.
const FAILURES_KEPT: usize = 100;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// Oldest first.
    failures: Vec<Failure>,
    /// Quarantines in a row.
    quarantines: u32,
    /// The end of the latest one.
    until_ms: u64,
}

#[derive(Serialize, Deserialize)]
struct Failure {
    process: ProcessKey,
    release: u64,
    at_ms: u64,
}

/// The failures and quarantines that are in force at one moment.
pub struct Suspects {
    records: BTreeMap<NodeId, Record>,
    quarantined: BTreeMap<NodeId, Timestamp>,
    under_pressure: BTreeMap<NodeId, Kind>,
}

impl Suspects {
    /// Whether the node should get only the instances, tasks, builds and volumes that fit nowhere else.
    pub fn is_unfit(&self, node: NodeId) -> bool {
        self.quarantined.contains_key(&node) || self.under_pressure.contains_key(&node)
    }

    /// The nodes that are avoided for a lack of disk space or memory, with their condition.
    pub fn under_pressure(&self) -> &BTreeMap<NodeId, Kind> {
        &self.under_pressure
    }

    /// The quarantined nodes, with the end of each quarantine.
    pub fn quarantined(&self) -> &BTreeMap<NodeId, Timestamp> {
        &self.quarantined
    }

    /// The nodes that a process should not be placed on, and whether it failed there itself.
    pub fn avoided_by(&self, app: &AppKey, process: &ProcessName) -> BTreeMap<NodeId, bool> {
        let own = self.failures().filter(|(_, f)| f.process.app == *app && f.process.process == *process);
        let unfit = self.quarantined.keys().chain(self.under_pressure.keys());
        unfit.map(|node| (*node, false)).chain(own.map(|(node, _)| (node, true))).collect()
    }

    pub fn failed_release(&self, process: &ProcessKey, release: ReleaseNumber) -> BTreeSet<NodeId> {
        let own = self.failures().filter(|(_, f)| f.process == *process && f.release == release.0);
        own.map(|(node, _)| node).collect()
    }

    /// Each process with a node that it failed on, and until when it avoids that node.
    pub fn avoidances(&self) -> BTreeMap<(&ProcessKey, NodeId), Timestamp> {
        self.failures().map(|(node, failure)| ((&failure.process, node), failure.expires_at())).collect()
    }

    fn failures(&self) -> impl Iterator<Item = (NodeId, &Failure)> {
        self.records.iter().flat_map(|(node, record)| record.failures.iter().map(move |f| (*node, f)))
    }

    /// Whether its zone has another node that takes instances and is not quarantined.
    fn has_alternative(&self, state: &ClusterState, node: &Node, now: Timestamp) -> bool {
        let is_clear = |id| self.records.get(id).is_none_or(|record| record.until_ms <= now.unix_ms);
        let mut others = state.nodes.values().filter(|other| other.id != node.id && other.zone == node.zone);
        others.any(|other| other.accepts_instances() && is_clear(&other.id))
    }
}

impl Failure {
    fn expires_at(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.at_ms).saturating_add(FAILURE_LIFETIME)
    }
}

impl Record {
    /// Starts the next quarantine and returns its length.
    fn quarantine(&mut self, now: Timestamp) -> Duration {
        if now.since(Timestamp::from_unix_ms(self.until_ms)) >= RESET_AFTER {
            self.quarantines = 0;
        }
        let period = PERIOD.delay(self.quarantines);
        self.quarantines = self.quarantines.saturating_add(1);
        self.until_ms = now.saturating_add(period).unix_ms;
        period
    }
}

impl ClusterState {
    /// A quarantine is suspended while its node is the last one of its zone.
    pub fn suspects(&self, now: Timestamp) -> Suspects {
        let records = self.settings_under(KEY_PREFIX).filter_map(|(node, setting)| {
            let mut record: Record = setting.readable(&NODE_FAILURES)?;
            record.failures.retain(|failure| failure.expires_at() > now);
            Some((node.parse().ok()?, record))
        });
        let mut suspects = Suspects {
            records: records.collect(),
            quarantined: BTreeMap::new(),
            under_pressure: self.nodes_under_pressure(),
        };
        let is_in_force = |(id, record): &(&NodeId, &Record)| {
            record.until_ms > now.unix_ms
                && self.nodes.get(*id).is_some_and(|node| suspects.has_alternative(self, node, now))
        };
        let in_force = suspects.records.iter().filter(is_in_force);
        let quarantined =
            in_force.map(|(id, record)| (*id, Timestamp::from_unix_ms(record.until_ms))).collect();
        suspects.quarantined = quarantined;
        suspects
    }

    /// Empty if no better node exists, so that placement still balances zones.
    fn nodes_under_pressure(&self) -> BTreeMap<NodeId, Kind> {
        let pressure = |node: &Node| {
            [Kind::DiskPressure, Kind::MemoryPressure].into_iter().find(|kind| node.has_finding(*kind))
        };
        if !self.nodes.values().any(|node| node.accepts_instances() && pressure(node).is_none()) {
            return BTreeMap::new();
        }
        self.nodes.values().filter_map(|node| Some((node.id, pressure(node)?))).collect()
    }

    /// Records that an instance is evicted from its node, which may start a quarantine.
    pub(crate) fn record_node_failure(&mut self, fx: &mut Effects<'_>, instance: &Instance) {
        let Some(node) = self.nodes.get(&instance.node).cloned() else { return };
        let now = self.now;
        let mut suspects = self.suspects(now);
        let mut record = suspects.records.remove(&node.id).unwrap_or_default();
        let (process, release) = (instance.process_key(), instance.release.0);
        record.failures.retain(|old| old.process != process || old.release != release);
        record.failures.push(Failure { process, release, at_ms: now.unix_ms });
        record.failures.drain(..record.failures.len().saturating_sub(FAILURES_KEPT));

        // Failures before the end of the last quarantine do not count again.
        let new = record.failures.iter().filter(|failure| failure.at_ms >= record.until_ms);
        let apps: BTreeSet<AppKey> = new.map(|failure| failure.process.app.clone()).collect();
        if apps.len() >= APPS_TO_QUARANTINE {
            let apps = apps.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            let outcome = match suspects.has_alternative(self, &node, now) {
                true => format!("is quarantined for {}", Span(record.quarantine(now))),
                false => format!("is not quarantined, because it is the last node of zone {}", node.zone),
            };
            let message = format!("node {} {outcome}: {apps} failed on it and ran elsewhere", node.name);
            fx.event(EventKind::NodeChanged, None, node.name.to_string(), message).node = Some(node.id);
        }

        let removed = suspects.records.keys().filter(|id| !self.nodes.contains_key(*id));
        let mut changes: Vec<SettingChange> = removed.map(|id| SettingChange::remove(key(*id))).collect();
        changes.push(NODE_FAILURES.set(key(node.id), &record));

        // If the settings are full, the instance is still replaced, only without avoiding the node.
        let _ = self.change_settings(&changes);
    }

    /// Ends a node's quarantine and forgets its failures. Returns whether there were any.
    pub(crate) fn clear_node_failures(&mut self, fx: &mut Effects<'_>, id: NodeId) -> bool {
        let Some(name) = self.nodes.get(&id).map(|node| node.name.to_string()) else { return false };
        let had_record = self.settings.remove(&key(id)).is_some();
        if had_record {
            let message = format!("node {name} is no longer avoided for its past failures");
            fx.event(EventKind::NodeChanged, None, name, message).node = Some(id);
            fx.touched.nodes.insert(id);
        }
        had_record
    }
}

fn key(node: NodeId) -> String {
    format!("{KEY_PREFIX}{node}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_period_doubles_up_to_a_limit_and_starts_over_after_a_quiet_day() {
        let mut record = Record::default();
        let mut minutes_after = |pause| {
            let now = Timestamp::from_unix_ms(record.until_ms).saturating_add(pause);
            record.quarantine(now).as_secs() / 60
        };
        assert_eq!([(); 8].map(|()| minutes_after(Duration::ZERO)), [5, 10, 20, 40, 80, 160, 240, 240]);
        assert_eq!(minutes_after(RESET_AFTER), 5);
    }
}
