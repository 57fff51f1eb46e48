//! Rules for the leader's samples: a lock that blocks sessions, a Valkey near its limit and a worker's new errors.

use super::{DATABASE_LOCKED, DATABASE_MEMORY, Inputs, Observation, spec_of};
use crate::alert::records::Alert;
use nodectl_model::app::alert::{ERROR_RATIO, WORKER_ERRORS};
use nodectl_model::database::activity::Activity;
use nodectl_model::database::valkey_limit::ExcessiveLimit;
use nodectl_model::ids::AppKey;
use nodectl_model::resources::Bytes;
use std::time::Duration;

/// An ordinary migration holds its lock for less.
const LOCKED_DELAY: Duration = Duration::from_secs(30);
/// A new leader keeps the alerts that are firing for this long, or until it has a sample.
const FIRST_SAMPLE_WITHIN: Duration = Duration::from_secs(120);

pub(super) fn evaluate(inputs: &Inputs<'_>, found: &mut Vec<Observation>) {
    let latest = inputs.findings.lock();
    for key in inputs.state.databases.keys() {
        match latest.databases.get(key) {
            Some(activity) => {
                found.extend(locked(key, activity).into_iter().chain(memory(inputs, key, activity)))
            }
            None => found.extend(
                [DATABASE_LOCKED, DATABASE_MEMORY].iter().filter_map(|it| inherited(inputs, it, key)),
            ),
        }
    }

    for key in inputs.state.apps.keys() {
        let Some(errors) = latest.workers.get(key) else {
            found.extend(inherited(inputs, WORKER_ERRORS, key));
            continue;
        };
        let is_disabled = spec_of(inputs.state, key).is_some_and(|spec| spec.disabled.contains(ERROR_RATIO));
        if let Some(errors) = errors.last().filter(|_| !is_disabled) {
            let summary = format!("{key}/{} keeps logging a new error", errors.process);
            found.push(alert(WORKER_ERRORS, key, &summary).with_details(&errors.text).into());
        }
    }
}

fn locked(key: &AppKey, activity: &Activity) -> Option<Observation> {
    let blocker = activity.blockers.iter().find(|blocker| !blocker.is_advisory)?;
    let summary = format!("sessions of database {key} are waiting for a lock");
    let details = format!("session {} ({}) holds it", blocker.pid, blocker.client);
    Some(Observation {
        alert: alert(DATABASE_LOCKED, key, &summary).with_details(&details),
        delay: LOCKED_DELAY,
    })
}

fn memory(inputs: &Inputs<'_>, key: &AppKey, activity: &Activity) -> Option<Observation> {
    let is_known = firing(inputs, DATABASE_MEMORY, key).is_some();
    let memory = activity.memory?;
    let summary = format!("database {key} is running out of memory");

    let releases = inputs.state.current_releases(inputs.state.app(key)?);
    let limit = releases.flat_map(|release| release.spec.processes.values()).find_map(ExcessiveLimit::of);
    if let Some(needed_bytes) = limit.and_then(|limit| limit.needed_memory_bytes(memory)) {
        let details = format!("it needs {}, or may be killed while it rewrites its log", Bytes(needed_bytes));
        return Some(
            alert(DATABASE_MEMORY, key, &summary).critical(memory.is_full()).with_details(&details).into(),
        );
    }

    if !memory.is_short(is_known) {
        return None;
    }
    let details =
        if memory.is_full() { "it is full, and refuses writes" } else { "at its limit, it refuses writes" };
    Some(alert(DATABASE_MEMORY, key, &summary).critical(memory.is_full()).with_details(details).into())
}

fn inherited(inputs: &Inputs<'_>, rule: &str, key: &AppKey) -> Option<Observation> {
    if inputs.led_for >= FIRST_SAMPLE_WITHIN {
        return None;
    }
    firing(inputs, rule, key).cloned().map(Observation::from)
}

fn firing<'a>(inputs: &Inputs<'a>, rule: &str, key: &AppKey) -> Option<&'a Alert> {
    inputs.records.firing(&Alert::id_of(rule, Some(key), key.app.as_str()))
}

fn alert(rule: &str, key: &AppKey, summary: &str) -> Alert {
    Alert::new(rule, Some(key), key.app.as_str(), summary)
}
