//! Writes `[[job]]`. Only a spec with volumes records which process a job inherits from. In others, the one that leaves
//! the fewest keys to override is chosen.

use super::document::{Table, Value};
use super::process::{inheritable, write_inheritable, write_placement};
use crate::app::job::{JobAction, JobSpec};
use crate::app::{AppSpec, ProcessSpec};
use crate::ids::ProcessName;
use crate::manifest::job::JOB_KEYS;
use crate::manifest::resolve::primary_process;
use crate::manifest::rollout::release::of_main;

pub(super) fn write(job: &JobSpec, app: &AppSpec) -> Table {
    let mut table = own_keys(job);
    table.0.extend(settings(job, app).0);
    table
}

/// As [`write`], with the keys that the job inherits in place of the process that it inherits them from.
pub(super) fn write_resolved(job: &JobSpec) -> Table {
    let mut table = own_keys(job);
    write_inheritable(&job.process, &mut table);
    write_placement(&job.process.placement, &mut table);
    table
}

/// The keys that a job cannot inherit.
fn own_keys(job: &JobSpec) -> Table {
    let usual = JobSpec::new(job.name.clone());
    let mut table = Table::default().with("name", job.name.as_str());
    table.put_some("schedule", job.schedule.as_deref());
    table.put_unless("timezone", job.timezone.as_str(), usual.timezone.as_str());
    table.put_unless("jitter", job.jitter, usual.jitter);
    table.put_unless("catch_up", job.catch_up.name(), usual.catch_up.name());
    table.put_filled("after", Value::texts(&job.after));

    table.put_unless("overlap", job.overlap.name(), job.default_overlap().name());
    table.put_unless("timeout", job.timeout, usual.timeout);
    table.put_some("expected_runtime", job.expected_runtime);
    table.put_unless("retry_delay", job.retry_delay, usual.retry_delay);
    table.put_unless("history", job.history, usual.history);
    table.put_unless("everywhere", job.is_everywhere(), false);

    match &job.actions[..] {
        [only] if only.name == job.name && only.timeout.is_none() => {
            table.put("command", Value::texts(&only.command));
            table.put_unless("retries", only.retries, 0);
        }
        actions => table.put("action", Value::tables(actions.iter().map(action))),
    }

    if let Some(cleanup) = &job.cleanup {
        let mut keys = action(cleanup);
        keys.remove("name");
        table.put("cleanup", keys);
    }

    table.put_unless("mount_volumes", !job.process.container.skips_volumes, true);
    table
}

fn action(action: &JobAction) -> Table {
    let mut table = Table::default().with("name", action.name.as_str());
    table.put("command", Value::texts(&action.command));
    table.put_filled("requires", Value::texts(&action.requires));
    table.put_unless("retries", action.retries, 0);
    table.put_some("timeout", action.timeout);
    table
}

/// `process`, unless it is the default, and the keys that differ from that process.
fn settings(job: &JobSpec, app: &AppSpec) -> Table {
    let name = process_of_job(job, app);
    let base = name.as_ref().and_then(|name| app.processes.get(name));
    let (_, mut table) = overrides(job, base.unwrap_or(&ProcessSpec::default()));
    table.put_some(
        "process",
        name.as_ref().filter(|it| Some(*it) != primary_process(app)).map(ProcessName::as_str),
    );
    table
}

/// The process that the job inherits from; `None` in an app that has only jobs.
pub(crate) fn process_of_job(job: &JobSpec, app: &AppSpec) -> Option<ProcessName> {
    let recorded = app.metadata.job_processes.get(&job.name);
    if let Some(name) = recorded.filter(|name| app.processes.contains_key(*name)) {
        return Some(name.clone());
    }

    let primary = primary_process(app);
    let candidates = app.processes.iter().filter(|(_, process)| !process.once);
    let best = candidates.min_by_key(|(name, process)| {
        let (flaws, table) = overrides(job, process);
        let needs_key = Some(*name) != primary;
        (flaws, table.0.len() + usize::from(needs_key), needs_key)
    });
    best.map(|(name, _)| name.clone())
}

/// Whether the job would inherit something from `base` that it cannot override, whether it would reserve more
/// memory, and the overrides.
fn overrides(job: &JobSpec, base: &ProcessSpec) -> ([bool; 2], Table) {
    let mut base = of_main(base, Vec::new());
    if job.is_everywhere() {
        base.placement = Default::default();
    }

    let (mut inherited, mut own) = (inheritable(&base), inheritable(&job.process));
    let [inherited_env, own_env] = [&mut inherited, &mut own]
        .map(|table| table.remove("env").and_then(|env| env.as_table().cloned()).unwrap_or_default());
    let (lacks_key, mut table) = differing(&inherited, own);
    let (lacks_variable, env) = differing(&inherited_env, own_env);
    table.put_filled("env", env);
    if job.process.states_default_memory() && !base.states_default_memory() && table.get("memory").is_none() {
        table.put("memory", Value::size(job.process.memory_bytes));
    }
    // Both a written and an inherited `memory` count as stated, and are reserved in full.
    let would_state = base.states_default_memory() || table.get("memory").is_some();
    let reserves_more =
        would_state && job.process.has_default_memory() && !job.process.states_default_memory();

    // `where` replaces the conditions of `cluster` too.
    if table.get("cluster").is_some() {
        table.put_some("where", inheritable(&job.process).remove("where"));
    }
    table.0.retain(|(key, value)| key != "cluster" || *value != Value::from(Table::default()));

    let written = table.0.len();
    table.0.retain(|(key, _)| JOB_KEYS.known.contains(&key.as_str()));
    let is_lossy =
        lacks_key || lacks_variable || table.0.len() < written || base.sidecars != job.process.sidecars;
    ([is_lossy, reserves_more], table)
}

/// Whether `own` lacks a key of `inherited`, and its entries that differ.
fn differing(inherited: &Table, mut own: Table) -> (bool, Table) {
    let lacks_key = inherited.0.iter().any(|(key, _)| own.get(key).is_none());
    own.0.retain(|(key, value)| inherited.get(key) != Some(value));
    (lacks_key, own)
}
