//! Priorities: the rule for which process may preempt which, and the records of preemptions.
//! `scheduler::preemption` chooses the victims.

use crate::ClusterState;
use crate::app::ProcessSpec;
use crate::app::volume::Source;
use crate::apply::Effects;
use crate::cluster::records::{PREEMPTION, PRIORITY_LIMIT};
use crate::cluster::settings::SettingChange;
use crate::event::{EventKind, Fact};
use crate::ids::{AppKey, InstanceId, NodeId, ProcessKey, ProcessName, ReleaseNumber, TenantName};
use crate::instance::Desired;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The priority of previews, and the default of jobs.
pub const LOW: u32 = 25;
/// The default of processes.
pub const NORMAL: u32 = 50;
pub const HIGH: u32 = 75;
pub const MAX: u32 = 100;
const NAMES: [(&str, u32); 3] = [("low", LOW), ("normal", NORMAL), ("high", HIGH)];

/// The settings area with each tenant's priority limit.
pub const LIMITS: &str = "scheduler/priority/";
/// The settings area with the last [`Preemption`] of each slot.
pub(crate) const PREEMPTIONS: &str = "scheduler/preempted/";
/// One plan's worth of victims.
const RECORDS_MAX: usize = 1000;
/// Longer than the slowest stop, and long enough to explain the night on the next morning.
const RECORD_LIFETIME: Duration = Duration::from_hours(24);

/// Reads a priority's name or number.
///
/// # Errors
/// A phrase that follows the key's name.
pub fn parse(text: &str) -> Result<u32, String> {
    let named = NAMES.iter().find(|(name, _)| name.eq_ignore_ascii_case(text.trim()));
    let priority = named.map(|(_, priority)| *priority).or_else(|| text.trim().parse().ok());
    priority.filter(|priority| *priority <= MAX).ok_or_else(|| {
        format!("must be \"low\", \"normal\", \"high\" or a number from 0 to {MAX}; it is {text:?}")
    })
}

/// A priority together with its tenant's limit. The order is that of importance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank<'a> {
    /// The priority that counts against other tenants.
    pub limited: u32,
    /// The priority that counts within the tenant.
    pub priority: u32,
    tenant: &'a TenantName,
}

impl Rank<'_> {
    /// Whether this may preempt `other`. It implies `self > other`, so preemptions form no cycle.
    pub fn outranks(&self, other: &Rank<'_>) -> bool {
        if self.tenant == other.tenant {
            self.priority > other.priority
        } else {
            self.limited > other.limited
        }
    }
}

/// The process for which an instance is stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preemptor {
    pub process: ProcessKey,
    pub release: ReleaseNumber,
}

/// An instance that was stopped to make room.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preemption {
    pub app: AppKey,
    pub process: ProcessName,
    pub slot: u32,
    pub instance: u64,
    pub node: u128,
    pub by_app: AppKey,
    pub by_process: ProcessName,
    pub by_release: u64,
}

impl Preemption {
    pub fn node(&self) -> NodeId {
        NodeId(self.node)
    }

    /// `shop/web.1`, with its tenant unless that is the default one.
    pub fn victim_name(&self) -> String {
        format!("{}/{}.{}", self.app.qualified(), self.process, self.slot)
    }

    /// `shop/web`, with its tenant unless that is the default one.
    pub fn preemptor_name(&self) -> String {
        format!("{}/{}", self.by_app.qualified(), self.by_process)
    }

    fn key(&self) -> String {
        format!("{PREEMPTIONS}{}/{}/{}/{}", self.app.tenant, self.app.app, self.process, self.slot)
    }
}

impl ClusterState {
    /// The highest priority that counts against other tenants.
    pub fn priority_limit(&self, tenant: &TenantName) -> u32 {
        match self.read(&PRIORITY_LIMIT, &format!("{LIMITS}{tenant}")) {
            Ok(Some(limit)) => limit,
            // A lower limit would let other tenants preempt this one.
            Err(_) if self.restricts_unreadable() => NORMAL,
            _ if tenant.is_default() => MAX,
            _ => NORMAL,
        }
    }

    pub fn rank<'a>(&self, tenant: &'a TenantName, priority: u32) -> Rank<'a> {
        Rank { limited: priority.min(self.priority_limit(tenant)), priority, tenant }
    }

    pub fn process_rank<'a>(&self, app: &'a AppKey, spec: &ProcessSpec) -> Rank<'a> {
        self.rank(&app.tenant, spec.priority.unwrap_or(NORMAL))
    }

    /// Whether instances of the process may be victims. Those with data on their node could not move, and a
    /// release command is never repeated.
    pub fn is_preemptible(&self, app: &AppKey, spec: &ProcessSpec) -> bool {
        let has_data = spec.mounts.iter().any(|mount| !matches!(mount.source, Source::Tmpfs { .. }));
        !has_data
            && !spec.once
            && spec.container.restart != crate::app::restart::Restart::NO
            && !self.databases.contains_key(app)
    }

    /// The preemptions of the last day, each with its time.
    pub fn preemptions(&self, now: Timestamp) -> impl Iterator<Item = (Timestamp, Preemption)> + use<'_> {
        let records = self.settings_under(PREEMPTIONS).map(|(_, record)| record);
        let recent = records.filter(move |record| now.since(record.updated_at) < RECORD_LIFETIME);
        recent.filter_map(|record| Some((record.updated_at, record.readable(&PREEMPTION)?)))
    }

    /// The preemptions that the state `earlier` does not have.
    pub fn preemptions_since(&self, earlier: &ClusterState) -> Vec<Preemption> {
        let added = self
            .settings_under(PREEMPTIONS)
            .filter(|(name, record)| earlier.setting(&format!("{PREEMPTIONS}{name}")) != Some(*record));
        added.filter_map(|(_, record)| record.readable(&PREEMPTION)).collect()
    }

    /// Stops an instance for `by`. Events name no process of another tenant.
    pub(crate) fn preempt(&mut self, fx: &mut Effects<'_>, id: InstanceId, by: &Preemptor) {
        let Some(victim) = self.instance(id).filter(|victim| victim.desired == Desired::Run).cloned() else {
            fx.refused += 1;
            return;
        };

        let (preemptor_name, victim_name) = match victim.app.tenant == by.process.app.tenant {
            true => (by.process.to_string(), victim.name()),
            false => ("a process of another tenant".to_owned(), "an instance of another tenant".to_owned()),
        };
        self.stop_instance(
            fx,
            &victim,
            format!("preempted by {preemptor_name}, which has a higher priority"),
        );
        fx.events.last_mut().expect("a stop has an event").stating(Fact::InstancePreempted);

        let node = self.nodes.get(&victim.node).map(|node| node.name.to_string()).unwrap_or_default();
        let message = format!("preempting {victim_name} to make room on {node}");
        fx.event(EventKind::InstanceStopping, Some(&by.process.app), by.process.to_string(), message).node =
            Some(victim.node);
        fx.touch(&by.process.app);

        self.record_preemption(&Preemption {
            app: victim.app.clone(),
            process: victim.process.clone(),
            slot: victim.slot,
            instance: id.0,
            node: victim.node.0,
            by_app: by.process.app.clone(),
            by_process: by.process.process.clone(),
            by_release: by.release.0,
        });
    }

    fn record_preemption(&mut self, preemption: &Preemption) {
        let records = || self.settings_under(PREEMPTIONS);
        let oldest = records().min_by_key(|(_, record)| record.updated_at);
        let dropped = oldest.filter(|(_, record)| {
            self.now.since(record.updated_at) >= RECORD_LIFETIME || records().count() >= RECORDS_MAX
        });

        let removal = dropped.map(|(name, _)| SettingChange::remove(format!("{PREEMPTIONS}{name}")));
        let changes: Vec<SettingChange> =
            removal.into_iter().chain([PREEMPTION.set(preemption.key(), preemption)]).collect();
        // Only a full table refuses it. The victim has stopped all the same.
        let _ = self.change_settings(&changes);
    }

    /// Drops the records that name a removed app.
    pub(crate) fn forget_preemptions(&mut self, app: &AppKey) {
        let records = self.settings_under(PREEMPTIONS).filter_map(|(_, record)| record.readable(&PREEMPTION));
        let named = records.filter(|record| record.app == *app || record.by_app == *app);
        for key in named.map(|record| record.key()).collect::<Vec<_>>() {
            self.settings.remove(&key);
        }
    }

    /// Has every app planned again after a limit has changed, since any of them may now preempt.
    pub(crate) fn touch_preemptors(&self, fx: &mut Effects<'_>, changes: &[SettingChange]) {
        if changes.iter().any(|change| change.key.starts_with(LIMITS)) {
            fx.touched.apps.extend(self.apps.keys().cloned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_above_the_limit_counts_only_within_its_tenant() {
        let mut state = ClusterState::default();
        let [ours, theirs] = ["ours", "theirs"].map(|name| TenantName::new(name).unwrap());
        let outranks = |state: &ClusterState, priority, tenant, other| {
            state.rank(&ours, priority).outranks(&state.rank(tenant, other))
        };

        assert!(outranks(&state, MAX, &ours, HIGH) && outranks(&state, NORMAL, &theirs, LOW));
        assert!(!outranks(&state, MAX, &theirs, NORMAL) && !outranks(&state, NORMAL, &ours, NORMAL));

        state.change_settings(&[PRIORITY_LIMIT.set(format!("{LIMITS}ours"), &HIGH)]).unwrap();
        assert!(outranks(&state, MAX, &theirs, MAX));
    }

    #[test]
    fn priorities_are_names_or_numbers() {
        assert_eq!(["low", "High", "0", " 100"].map(|text| parse(text).unwrap()), [LOW, HIGH, 0, MAX]);
        assert!(["101", "-1", "1.5", "urgent", ""].iter().all(|text| parse(text).is_err()));
    }
}
