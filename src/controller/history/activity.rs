//! Stores samples of a database's activity in its journal, and turns them into marks. Pure.

use super::journal::Entry;
use super::marks::{Mark, Weight};
use super::periods::Symptom;
use nodectl_model::database::activity::{self, Activity, Statement};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const LOCK: &str = "lock";
const ADVISORY_LOCK: &str = "advisory-lock";
const SLOW_STATEMENT: &str = "slow-statement";
const CONNECTIONS: &str = "connections";
const MEMORY_FULL: &str = "memory-full";

/// Of each sample, so that a busy database does not crowd out other events.
const KEPT_MAX: usize = 2;
/// A sample stands for this long after it, and a resource was short for about this long before it.
const SAMPLE_MS: u64 = 10_000;
/// Samples of one thing that are at most this far apart form one mark.
const JOIN_MS: u64 = 30_000;
/// A lock is an incident by itself once a session has waited for this long.
const BLOCKED_MS_MIN: u64 = 10_000;

/// The part of an [`Entry`] that only a sample has.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Sampled {
    /// The time for which it had lasted.
    pub duration_ms: u64,
    statement: String,
    client: String,
}

/// `connections` is their number, if the database is running out of them.
pub(super) fn entries(activity: &Activity, connections: Option<u32>, now_ms: u64) -> Vec<Entry> {
    let entry = |kind: &str, target: String, message: String, sampled: Sampled| {
        let mut entry = Entry::observation(now_ms, kind, target, message);
        entry.sampled = Some(sampled);
        entry
    };
    let lasting = |duration_ms| Sampled { duration_ms, ..Sampled::default() };

    let mut entries = Vec::new();
    for blocker in activity.blockers.iter().take(KEPT_MAX) {
        let kind = if blocker.is_advisory { ADVISORY_LOCK } else { LOCK };
        let sampled = lasting(blocker.first_waiting.duration_ms);
        entries.push(entry(kind, blocker.pid.to_string(), blocker.describe(), sampled));
    }
    for statement in activity.statements.iter().take(KEPT_MAX) {
        let Statement { text, client, duration_ms } = statement.clone();
        let target = blake3::hash(text.as_bytes()).to_hex()[..16].to_owned();
        let sampled = Sampled { duration_ms, statement: text, client };
        entries.push(entry(SLOW_STATEMENT, target, statement.describe(), sampled));
    }
    if let Some(((client, own), all)) = activity.busiest_client.as_ref().zip(connections) {
        let message = format!("it is running out of connections; {client} holds {own} of {}", all.max(*own));
        entries.push(entry(CONNECTIONS, String::new(), message, lasting(SAMPLE_MS)));
    }
    if let Some(memory) = activity.memory.filter(|memory| memory.is_full()) {
        entries.push(entry(MEMORY_FULL, String::new(), memory.describe(), lasting(SAMPLE_MS)));
    }
    entries
}

/// The slowest of the `running` statements and of those among the `entries`.
pub fn slowest_statements(entries: &[Entry], mut running: Vec<Statement>) -> Vec<Statement> {
    let samples =
        entries.iter().filter(|entry| entry.kind == SLOW_STATEMENT).filter_map(|it| it.sampled.clone());
    for Sampled { duration_ms, statement, client } in samples {
        running.push(Statement { text: statement, client, duration_ms });
    }
    activity::slowest(running)
}

/// One mark for each run of samples of the same thing, with the words of its worst sample.
pub(super) fn marks(entries: &[Entry]) -> Vec<Mark> {
    let mut groups = BTreeMap::<(&str, &str), Vec<(&Entry, u64)>>::new();
    for entry in entries {
        if let Some(sampled) = &entry.sampled {
            groups.entry((&entry.kind, &entry.target)).or_default().push((entry, sampled.duration_ms));
        }
    }

    let runs = groups.values().flat_map(|samples| samples.chunk_by(|a, b| b.0.at_ms <= a.0.at_ms + JOIN_MS));
    runs.filter_map(mark_of).collect()
}

fn mark_of(run: &[(&Entry, u64)]) -> Option<Mark> {
    let (worst, duration_ms) = run.iter().max_by_key(|(_, duration_ms)| *duration_ms)?;
    let began_ms = run.iter().map(|(entry, duration_ms)| entry.at_ms.saturating_sub(*duration_ms)).min()?;
    let until_ms = run.last()?.0.at_ms + SAMPLE_MS;
    let mark = |kind, weight| Mark { until_ms, ..Mark::new(began_ms, kind, weight, worst.message.clone()) };

    Some(match worst.kind.as_str() {
        LOCK if *duration_ms >= BLOCKED_MS_MIN => mark(LOCK, Weight::Fault).showing(Symptom::Blocked),
        LOCK => mark(LOCK, Weight::Fault),
        ADVISORY_LOCK => Mark { explains_only_slowness: true, ..mark(LOCK, Weight::Fault) },
        SLOW_STATEMENT => Mark { explains_only_slowness: true, ..mark(SLOW_STATEMENT, Weight::Fault) },
        CONNECTIONS => mark(CONNECTIONS, Weight::Fault),
        MEMORY_FULL => mark(MEMORY_FULL, Weight::Fault),
        _ => return None,
    })
}
