//! The parts of `why` about scaling schedules, priorities and recent preemptions.

use super::Subject;
use super::display::Span;
use nodectl_model::ClusterState;
use nodectl_model::app::priority::Preemption;
use nodectl_model::app::schedule::Forecast;
use nodectl_model::app::{App, ProcessSpec};
use nodectl_model::ids::{AppKey, InstanceId, ProcessName};
use nodectl_model::task::job::ACTIVE_PREFIX;
use nodectl_model::time::Timestamp;
use std::cmp::Reverse;

const PREEMPTIONS_SHOWN: usize = 20;

/// `may_see` selects the other apps that the lines may name.
pub fn scheduling(
    state: &ClusterState,
    subject: &Subject,
    now: Timestamp,
    may_see: &dyn Fn(&AppKey) -> bool,
) -> Vec<String> {
    let app = match subject {
        Subject::App(key) => state.app(key),
        Subject::Process(key) => state.app(&key.app),
        Subject::Instance { .. } | Subject::Node(_) => None,
    };

    let mut lines = Vec::new();
    if let Some(app) = app.filter(|app| !app.stopped && !app.removing) {
        let release = app.serving.or(app.target).and_then(|number| state.release(&app.key, number));
        let processes = release.into_iter().flat_map(|release| &release.spec.processes);
        for (name, spec) in processes.filter(|(name, spec)| !spec.once && covers(subject, &app.key, name)) {
            lines.extend(schedule(app, name, spec, now));
            lines.extend(priority(state, app, name, spec));
        }
    }

    lines.extend(preemptions(state, subject, now, may_see));
    lines.extend(app.into_iter().flat_map(|app| preempted_runs(state, &app.key, may_see)));
    lines
}

fn schedule(app: &App, name: &ProcessName, spec: &ProcessSpec, now: Timestamp) -> Option<String> {
    let (key, forecast) = (&app.key, Forecast::of(spec, now.unix_ms)?);
    Some(match (app.scale.get(name), app.open_window(spec)) {
        (Some(count), _) => format!(
            "{key}/{name} ignores its schedule while `nodectl scale` holds it at {count}; \
             `nodectl scale {name}=auto -a {key}` ends that"
        ),
        (None, Some(window)) => format!("{key}/{name} {forecast}; the window {} applies", window.period),
        (None, None) => format!("{key}/{name} {forecast}"),
    })
}

fn priority(state: &ClusterState, app: &App, name: &ProcessName, spec: &ProcessSpec) -> Option<String> {
    let rank = state.process_rank(&app.key, spec);
    let mut line = format!("{}/{name} has priority {}", app.key, rank.priority);
    if rank.limited < rank.priority {
        line +=
            &format!(", which counts as {} against other tenants (`nodectl tenant priority`)", rank.limited);
    } else if spec.priority.is_none() {
        return None;
    }

    if !state.is_preemptible(&app.key, spec) {
        line += "; it has a volume, so it is never preempted";
    }
    Some(line)
}

/// The subject's preemptions as victim or as preemptor, newest first.
fn preemptions(
    state: &ClusterState,
    subject: &Subject,
    now: Timestamp,
    may_see: &dyn Fn(&AppKey) -> bool,
) -> Vec<String> {
    let is_relevant = |record: &Preemption| match subject {
        Subject::Node(name) => state.nodes.get(&record.node()).is_some_and(|node| node.name == *name),
        Subject::Instance { slot, .. } if covers(subject, &record.app, &record.process) => {
            record.slot == *slot
        }
        _ => {
            covers(subject, &record.app, &record.process)
                || covers(subject, &record.by_app, &record.by_process)
        }
    };
    let mut records: Vec<_> = state.preemptions(now).filter(|(_, record)| is_relevant(record)).collect();
    records.sort_by_key(|(at, _)| Reverse(*at));

    let describe = |(at, record): &(Timestamp, Preemption)| {
        let victim =
            if may_see(&record.app) { record.victim_name() } else { "an instance of another app".into() };
        let preemptor = if may_see(&record.by_app) { record.preemptor_name() } else { "another app".into() };
        let node = state.nodes.get(&record.node()).map_or("a removed node", |node| node.name.as_str());
        let progress = if state.instance(InstanceId(record.instance)).is_some() {
            ", and is still stopping"
        } else {
            ""
        };
        format!("{victim} on {node} was preempted by {preemptor} {} ago{progress}", Span(now.since(*at)))
    };

    let mut lines: Vec<String> = records.iter().take(PREEMPTIONS_SHOWN).map(describe).collect();
    if records.len() > lines.len() {
        lines.push(format!("{} more instances were preempted in the last day", records.len() - lines.len()));
    }
    lines
}

/// The active runs that were preempted, if they are the app's own or gave way to it within its tenant.
fn preempted_runs(state: &ClusterState, app: &AppKey, may_see: &dyn Fn(&AppKey) -> bool) -> Vec<String> {
    let by_app = format!("preempted by {app}/");
    let mut lines = Vec::new();
    for (job, run) in state.all_job_runs(ACTIVE_PREFIX).filter(|(job, _)| job.app.tenant == app.tenant) {
        let mut reasons = run.tasks.iter().rev().filter_map(|task| task.preempted.as_ref());
        let reason =
            reasons.find(|reason| job.app == *app || (reason.starts_with(&by_app) && may_see(&job.app)));
        lines.extend(reason.map(|reason| format!("run {} of job {job} was {reason}", run.request.number)));
    }
    lines
}

fn covers(subject: &Subject, app: &AppKey, name: &ProcessName) -> bool {
    match subject {
        Subject::App(key) => key == app,
        Subject::Process(process) | Subject::Instance { process, .. } => {
            process.app == *app && process.process == *name
        }
        Subject::Node(_) => false,
    }
}
