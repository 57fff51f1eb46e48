//! A working copy of one job's records, and the conditional command that stores its changes.

use super::{health, history};
use nodectl_model::ClusterState;
use nodectl_model::app::job::JobSpec;
use nodectl_model::app::secret::VALUE_BYTES_MAX;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::ids::NodeId;
use nodectl_model::task::State;
use nodectl_model::task::job::{
    ACTIVE_PREFIX, HEALTH_PREFIX, HISTORY_PREFIX, Health, JobKey, JobState, Run, RunRequest, STATE_PREFIX,
    Trigger,
};
use nodectl_model::time::Timestamp;
use std::collections::BTreeSet;

/// A year of daily runs. The queue must fit into one setting.
pub const QUEUE_MAX: usize = 400;
const AUTHOR_BYTES_MAX: usize = 40;

pub struct Draft<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) key: &'a JobKey,
    pub(super) now_ms: u64,
    /// `None` once the serving release no longer has the job.
    pub(super) spec: Option<&'a JobSpec>,
    pub record: JobState,
    pub(super) active: Vec<Run>,
    pub(super) wake_ms: Option<u64>,
    pub(super) new_nodes: BTreeSet<NodeId>,
    pub(super) health: Health,
    finished: Vec<Run>,
    notices: Vec<Notice>,
    stored: (JobState, Vec<Run>, Health),
}

impl<'a> Draft<'a> {
    pub fn load(state: &'a ClusterState, key: &'a JobKey, now: Timestamp) -> Self {
        let stored = (state.job_state(key), state.job_runs(ACTIVE_PREFIX, key), state.job_health(key));
        let (record, active, health) = stored.clone();
        Self {
            state,
            key,
            now_ms: now.unix_ms,
            spec: state.job(key).map(|(_, spec)| spec),
            record,
            active,
            wake_ms: None,
            new_nodes: BTreeSet::new(),
            health,
            finished: Vec::new(),
            notices: Vec::new(),
            stored,
        }
    }

    /// Queues a run for each due time, except backfill times that have an unfinished run.
    ///
    /// # Errors
    /// The app is stopped, or the queue is full.
    pub fn request(&mut self, trigger: Trigger, times: &[u64], by: &str) -> Result<Vec<Run>, String> {
        if let Some(reason) = self.suspension() {
            return Err(format!("{reason}; start it with `nodectl start {}`", self.key.app));
        }

        let unfinished: BTreeSet<u64> = self.unfinished().map(|request| request.due_ms).collect();
        let mut times = times.to_vec();
        times.retain(|due| trigger != Trigger::Backfill || !unfinished.contains(due));
        if self.record.queue.len() + times.len() > QUEUE_MAX {
            return Err(format!(
                "job {} would have more than {QUEUE_MAX} queued runs; request fewer, or wait for the queue to drain",
                self.key
            ));
        }

        let runs: Vec<Run> =
            times.iter().map(|due| Run::queued(self.new_request(trigger, *due, by))).collect();
        self.record.queue.extend(runs.iter().map(|run| run.request.clone()));

        match &runs[..] {
            [] => {}
            [run] => self.notify(None, format!("run {} requested by {by}", run.request.number)),
            [first, .., last] => self.notify(
                None,
                format!("runs {} to {} requested by {by}", first.request.number, last.request.number),
            ),
        }

        Ok(runs)
    }

    /// Cancels one run, or all queued and active ones. Returns the runs that this affects.
    pub fn cancel(&mut self, number: Option<u64>, reason: &str) -> Vec<Run> {
        let is_chosen = |request: &RunRequest| number.is_none_or(|number| number == request.number);
        let mut cancelled = Vec::new();
        for run in self.active.iter_mut().filter(|run| is_chosen(&run.request)) {
            if run.stopping.is_none() {
                (run.stopping, run.message) = (Some(State::Cancelled), reason.to_owned());
            }
            cancelled.push(run.clone());
        }

        let queued: Vec<_> = self.record.queue.extract_if(.., |request| is_chosen(request)).collect();
        for request in queued {
            let run = Run { state: State::Cancelled, message: reason.to_owned(), ..Run::queued(request) };
            cancelled.push(run.clone());
            self.finish(run);
        }

        cancelled
    }

    /// Stops reporting a failed backfill run, and returns it. `None` if it is not reported.
    pub fn dismiss(&mut self, number: u64, by: &str) -> Option<Run> {
        let (&due_ms, _) = self.health.failed_backfills.iter().find(|(_, failed)| **failed == number)?;
        self.health.failed_backfills.remove(&due_ms);
        self.notify(None, format!("the failure of run {number} was dismissed by {by}"));

        let stored = self.state.setting(&self.key.run_setting(HISTORY_PREFIX, number));
        let request = RunRequest { number, trigger: Trigger::Backfill, due_ms, by: String::new() };
        Some(
            stored.and_then(|run| run.json()).unwrap_or(Run { state: State::Failed, ..Run::queued(request) }),
        )
    }

    /// The command that stores the changes, if there are any. It keeps at most `history_max` finished runs.
    pub fn into_action(mut self, history_max: usize) -> Option<Action> {
        let key = self.key;
        self.health = health::current(&self);

        let is_deleted = self.spec.is_none() && self.active.is_empty();
        let length = self.spec.map_or(history_max, |spec| history_max.min(spec.history as usize));
        let mut changes = match is_deleted {
            true => self.history_changes(0, 0),
            false => self.history_changes(length, history_max),
        };
        let (old_record, old_active, old_health) = &self.stored;
        for run in self.active.iter().filter(|run| !old_active.contains(run)) {
            changes.push(write_run(key, ACTIVE_PREFIX, run));
        }

        for number in old_active.iter().map(|run| run.request.number) {
            if !self.active.iter().any(|run| run.request.number == number) {
                changes.push(SettingChange::remove(key.run_setting(ACTIVE_PREFIX, number)));
            }
        }

        if self.health != *old_health {
            changes.push(match self.health == Health::default() {
                true => SettingChange::remove(key.setting(HEALTH_PREFIX)),
                false => SettingChange::json(key.setting(HEALTH_PREFIX), &self.health),
            });
        }

        let path = key.setting(STATE_PREFIX);
        let version = self.state.setting_version(&path);
        let guard = match is_deleted {
            true if version == 0 => return None,
            true => SettingChange::remove(path),
            false if changes.is_empty() && self.record == *old_record => return None,
            false => SettingChange::json(path, &self.record),
        };
        changes.push(guard.if_version(version));

        Some(Action::Record { changes, notices: self.notices })
    }

    /// The reason that no run may start.
    pub(super) fn suspension(&self) -> Option<&'static str> {
        match self.state.app(&self.key.app) {
            Some(app) if app.removing => Some("the app was removed"),
            Some(app) if app.stopped => Some("the app is stopped"),
            Some(_) if self.spec.is_none() => Some("the job was removed"),
            Some(_) => None,
            None => Some("the app was removed"),
        }
    }

    /// The requests of the active and queued runs.
    pub(super) fn unfinished(&self) -> impl Iterator<Item = &RunRequest> {
        self.active.iter().map(|run| &run.request).chain(&self.record.queue)
    }

    pub(super) fn new_request(&mut self, trigger: Trigger, due_ms: u64, by: &str) -> RunRequest {
        self.record.last_number += 1;
        let by = by[..by.floor_char_boundary(AUTHOR_BYTES_MAX)].to_owned();
        RunRequest { number: self.record.last_number, trigger, due_ms, by }
    }

    /// Moves a run in a final state to the history.
    pub(super) fn finish(&mut self, mut run: Run) {
        (run.finished_at_ms, run.stopping) = (Some(self.now_ms), None);
        if let Some(skips) = run.skips {
            let separator = if run.message.is_empty() { "" } else { "; " };
            let subject = if skips.count == 1 { "due time was" } else { "due times were" };
            run.message += &format!("{separator}{} {subject} skipped while it ran", skips.count);
        }

        let verdict = run.state.name().replace('_', " ");
        let separator = if run.message.is_empty() { "" } else { ": " };
        let summary = format!("run {} {verdict}{separator}{}", run.request.number, run.message);
        health::record_end(&mut self.health, &run, &summary);

        self.notify(None, summary);
        self.finished.push(run);
    }

    pub(super) fn notify(&mut self, node: Option<NodeId>, message: String) {
        let (app, target) = (Some(self.key.app.clone()), self.key.to_string());
        self.notices.push(Notice { kind: EventKind::Job, app, target, node, message });
    }

    pub(super) fn wake_by(&mut self, at_ms: u64) {
        self.wake_ms = Some(self.wake_ms.map_or(at_ms, |old| old.min(at_ms)));
    }

    /// Adds the finished runs, and drops those that the history has no room for.
    fn history_changes(&self, length: usize, length_max: usize) -> Vec<SettingChange> {
        let prefix = format!("{}/", self.key.setting(HISTORY_PREFIX));
        let mut stored: Vec<_> = self.state.settings_under(&prefix).collect();
        let (mut changes, mut surplus) = (Vec::new(), BTreeSet::new());
        if stored.len() + self.finished.len() > length {
            stored.sort_by_key(|(_, record)| record.version);
            let parsed = stored.iter().map(|(_, record)| record.json::<Run>().unwrap_or_default());
            let runs: Vec<Run> = parsed.chain(self.finished.iter().cloned()).collect();
            surplus = history::surplus(&runs, &self.health, length, length_max);

            let dropped = stored.iter().zip(&runs).filter(|(_, run)| surplus.contains(&run.request.number));
            changes.extend(dropped.map(|((name, _), _)| SettingChange::remove(format!("{prefix}{name}"))));
        }

        let new = self.finished.iter().filter(|run| !surplus.contains(&run.request.number));
        changes.extend(new.map(|run| write_run(self.key, HISTORY_PREFIX, run)));
        changes
    }
}

/// A run with very many tasks loses their messages if it would not fit otherwise. Their logs have them.
fn write_run(key: &JobKey, prefix: &str, run: &Run) -> SettingChange {
    let path = key.run_setting(prefix, run.request.number);
    match serde_json::to_string(run) {
        Ok(text) if text.len() <= VALUE_BYTES_MAX => SettingChange::set(path, text),
        _ => {
            let mut run = run.clone();
            run.tasks.iter_mut().for_each(|task| task.message.clear());
            SettingChange::json(path, &run)
        }
    }
}
