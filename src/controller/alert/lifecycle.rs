//! Turns the rules' observations into transitions of the stored alerts. Pure.
//!
//! ```text
//! absent ── observed for its delay ──► firing ── unobserved for 10 s ──► resolved ──► absent
//! ```
//! An alert that starts out covered by an outage notifies nobody unless it outlasts that outage.

use super::records::{ALERTS, Alert, Records, SILENCES};
use super::rules::Observation;
use nodectl_model::cluster::settings::{SettingChange, SettingOp};
use nodectl_model::command::Action;
use nodectl_model::event::Notice;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Keeps a problem that briefly disappears from being notified twice.
pub(super) const RESOLVE_DELAY: Duration = Duration::from_secs(10);
/// The time that apps get to recover after an outage, before they alert on their own.
const RECOVERY_DELAY: Duration = Duration::from_secs(60);
/// Limits the log entries of an alert whose summary keeps changing.
const REWORD_INTERVAL_MS: u64 = 60_000;
const RESOLVED_KEPT_MS: u64 = 3_600_000;
/// A resolved notice is retried for a week.
const OWED_KEPT_MS: u64 = 7 * 24 * 3_600_000;
/// Of stored app alerts. It leaves room for other settings.
const ALERTS_MAX: usize = 20_000;
/// Further transitions go into the next command.
const COMMAND_BYTES_MAX: usize = 256 << 10;

/// The timers of transitions that are not due yet. A new leader starts them again.
#[derive(Default)]
pub(super) struct Tracker {
    pending_since: BTreeMap<String, Timestamp>,
    clear_since: BTreeMap<String, Timestamp>,
    /// The last command was full. Callers plan again before they notify, so that the notification of
    /// an outage counts every affected app.
    pub has_backlog: bool,
}

impl Tracker {
    /// Returns the command for the due transitions, if there are any. `accepted` holds stored alerts
    /// with new deliveries added. A command that is lost is planned again.
    pub fn plan(
        &mut self,
        records: &Records,
        observed: &[Observation],
        mut accepted: BTreeMap<String, Alert>,
        now: Timestamp,
    ) -> Option<Action> {
        let previous = std::mem::take(self);
        let mut command = Command::default();
        let mut remaining = ALERTS_MAX.saturating_sub(records.alerts.len());
        let mut seen = BTreeSet::new();
        for Observation { alert: new, delay } in observed {
            if !seen.insert(new.id.as_str()) {
                continue;
            }

            let delivered = accepted.remove(&new.id);
            let stored = delivered.as_ref().or(records.alerts.get(&new.id).map(|alert| &**alert));
            let firing = stored.filter(|alert| alert.is_firing());
            let delay = match firing {
                None => Some(*delay),
                Some(old) if old.covered_by.is_some() && new.covered_by.is_none() => {
                    Some(RECOVERY_DELAY.max(*delay))
                }
                Some(_) => None,
            };
            let is_due = delay.is_some_and(|delay| {
                run_timer(&previous.pending_since, &mut self.pending_since, &new.id, now) >= delay
            });

            let has_capacity = stored.is_some() || new.app.is_none() || remaining > 0;
            if is_due && has_capacity {
                remaining = remaining.saturating_sub(usize::from(stored.is_none()));
                command.store(&start(new, stored, now), Some("firing"));
            } else if let Some(old) = firing
                && let Some(updated) = update(old, new, now)
            {
                command.store(&updated, (updated.revision != old.revision).then_some("still firing"));
            } else if let Some(delivered) = &delivered {
                command.store(delivered, None);
            }
        }

        for (id, stored) in records.alerts.iter().filter(|(id, _)| !seen.contains(id.as_str())) {
            let delivered = accepted.remove(id);
            let alert = delivered.as_ref().unwrap_or(stored);
            if alert.is_firing()
                && run_timer(&previous.clear_since, &mut self.clear_since, id, now) >= RESOLVE_DELAY
            {
                command.store(&resolve(alert, records, now), Some("resolved"));
            } else if delivered.is_some() {
                command.store(alert, None);
            } else if is_obsolete(alert, records, now) {
                command.push(SettingChange::remove(format!("{ALERTS}{id}")).if_version(alert.version), None);
            }
        }

        for (id, silence) in records.silences.iter().filter(|(_, silence)| silence.ends_ms <= now.unix_ms) {
            command
                .push(SettingChange::remove(format!("{SILENCES}{id}")), Some(silence.notice(id, "expired")));
        }

        let Command { changes, notices, bytes } = command;
        self.has_backlog = bytes >= COMMAND_BYTES_MAX;
        (!changes.is_empty()).then_some(Action::Record { changes, notices })
    }
}

/// Carries a timer over from the last step or starts it, and returns its elapsed time.
fn run_timer(
    previous: &BTreeMap<String, Timestamp>,
    current: &mut BTreeMap<String, Timestamp>,
    id: &str,
    now: Timestamp,
) -> Duration {
    let since = previous.get(id).copied().unwrap_or(now);
    current.insert(id.to_owned(), since);
    now.since(since)
}

/// A new occurrence. Receivers that missed the end of the last one are still owed a resolved notice.
pub(super) fn start(new: &Alert, stored: Option<&Alert>, now: Timestamp) -> Alert {
    Alert {
        version: stored.map_or(0, |old| old.version),
        owed: stored.map(|old| old.owed.clone()).unwrap_or_default(),
        started_ms: now.unix_ms,
        updated_ms: now.unix_ms,
        ..new.clone()
    }
}

/// The severity never falls and an alert never becomes covered, because either would drop receivers
/// that were already notified.
fn update(old: &Alert, new: &Alert, now: Timestamp) -> Option<Alert> {
    let has_changed = (new.is_critical && !old.is_critical) || new.incident != old.incident;
    let covered_by = old.covered_by.as_ref().map(|cause| new.covered_by.as_ref().unwrap_or(cause));
    let is_rerouted =
        (&new.team, &new.runbook, covered_by) != (&old.team, &old.runbook, old.covered_by.as_ref());
    let is_reworded = new.summary != old.summary && now.unix_ms >= old.updated_ms + REWORD_INTERVAL_MS;

    (has_changed || is_rerouted || is_reworded).then(|| Alert {
        is_critical: old.is_critical || new.is_critical,
        summary: new.summary.clone(),
        details: new.details.clone(),
        team: new.team.clone(),
        runbook: new.runbook.clone(),
        incident: new.incident,
        covered_by: covered_by.cloned(),
        updated_ms: now.unix_ms,
        revision: old.revision + u32::from(has_changed),
        ..old.clone()
    })
}

/// Owes a notice to every receiver that may have been notified, since a failover can lose the record
/// of a delivery. That also tells a receiver that was unreachable throughout.
pub(super) fn resolve(alert: &Alert, records: &Records, now: Timestamp) -> Alert {
    let mut owed: BTreeSet<String> = alert.owed.iter().chain(alert.deliveries.keys()).cloned().collect();
    let was_always_silenced =
        records.silences_of(alert, now.unix_ms).any(|silence| silence.created_ms <= alert.started_ms);
    if alert.covered_by.is_none() && !was_always_silenced {
        let selecting = records.receivers.iter().filter(|(name, receiver)| receiver.selects(name, alert));
        owed.extend(selecting.map(|(name, _)| name.clone()));
    }
    Alert { resolved_ms: Some(now.unix_ms), owed, ..alert.clone() }
}

fn is_obsolete(alert: &Alert, records: &Records, now: Timestamp) -> bool {
    let is_owed = alert.owed.iter().any(|name| records.receivers.contains_key(name));
    let kept_ms = if is_owed { OWED_KEPT_MS } else { RESOLVED_KEPT_MS };
    alert.resolved_ms.is_some_and(|at_ms| now.unix_ms >= at_ms + kept_ms)
}

#[derive(Default)]
struct Command {
    changes: Vec<SettingChange>,
    notices: Vec<Notice>,
    bytes: usize,
}

impl Command {
    fn store(&mut self, alert: &Alert, transition: Option<&str>) {
        if self.bytes < COMMAND_BYTES_MAX {
            self.push(alert.write(), transition.map(|transition| alert.notice(transition)));
        }
    }

    fn push(&mut self, change: SettingChange, notice: Option<Notice>) {
        if self.bytes >= COMMAND_BYTES_MAX {
            return;
        }
        self.bytes += change.key.len() + notice.as_ref().map_or(0, |notice| notice.message.len());
        if let SettingOp::Set { value, .. } = &change.op {
            self.bytes += value.len();
        }
        self.changes.push(change);
        self.notices.extend(notice);
    }
}
