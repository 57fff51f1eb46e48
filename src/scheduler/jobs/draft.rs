//! A working copy of one job's records, and the conditional command that stores its changes.

use super::{health, history, upstream};
use nodectl_model::ClusterState;
use nodectl_model::app::job::JobSpec;
use nodectl_model::app::job::schedule::Schedule;
use nodectl_model::app::secret::VALUE_BYTES_MAX;
use nodectl_model::cluster::records::{JOB_HEALTH, JOB_RUN, JOB_STATE};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::event::{EventKind, Fact, Notice};
use nodectl_model::ids::NodeId;
use nodectl_model::task::State;
use nodectl_model::task::job::{
    ACTIVE_PREFIX, HEALTH_PREFIX, HISTORY_PREFIX, Health, JobKey, JobState, Run, RunRequest, STATE_PREFIX,
    Trigger,
};
use nodectl_model::time::Timestamp;
use std::borrow::Cow;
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
    /// `spec` with the schedule that it takes from `after`.
    pub(super) scheduled: Option<Cow<'a, JobSpec>>,
    pub record: JobState,
    pub(super) active: Vec<Run>,
    pub(super) wake_ms: Option<u64>,
    pub(super) new_nodes: BTreeSet<NodeId>,
    pub(super) health: Health,
    pub(super) finished: Vec<Run>,
    /// The runs that leave the history to go on.
    reopened: BTreeSet<u64>,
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
            scheduled: state.scheduled_job(key),
            record,
            active,
            wake_ms: None,
            new_nodes: BTreeSet::new(),
            health,
            finished: Vec::new(),
            reopened: BTreeSet::new(),
            notices: Vec::new(),
            stored,
        }
    }

    /// Queues a run for each due time, except backfill times that have an unfinished run. A backfill waits
    /// for the upstream jobs.
    ///
    /// # Errors
    /// The app is stopped, or the queue is full.
    pub fn request(&mut self, trigger: Trigger, times: &[u64], by: &str) -> Result<Vec<Run>, String> {
        if let Some(reason) = self.suspension() {
            return Err(format!("{reason}; start it with `nodectl app start {}`", self.key.app));
        }

        let unfinished: BTreeSet<u64> = self.unfinished().map(|request| request.due_ms).collect();
        let mut times = times.to_vec();
        times.retain(|due| trigger != Trigger::Backfill || !unfinished.contains(due));
        if times.len() > self.room() {
            return Err(format!(
                "job {} would have more than {QUEUE_MAX} queued runs; request fewer, or wait for the queue to drain",
                self.key
            ));
        }

        let runs: Vec<Run> =
            times.iter().map(|due| Run::queued(self.new_request(trigger, *due, by))).collect();
        let is_held = trigger == Trigger::Backfill && self.spec.is_some_and(|spec| !spec.after.is_empty());
        let list = if is_held { &mut self.record.waits.runs } else { &mut self.record.queue };
        list.extend(runs.iter().map(|run| run.request.clone()));
        self.record.waits.missed.retain(|due_ms, _| !times.contains(due_ms));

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

    /// Queues the runs for these due times that wait for upstream jobs, and returns them.
    pub fn ignore_upstream(&mut self, times: &[u64], by: &str) -> Vec<Run> {
        let waiting = self.record.waits.runs.extract_if(.., |request| times.contains(&request.due_ms));
        let mut requests: Vec<RunRequest> = waiting.collect();
        for request in requests.iter_mut().filter(|request| request.trigger != Trigger::Backfill) {
            request.ready_ms = Some(self.now_ms);
        }

        if !requests.is_empty() {
            let subject = if requests.len() == 1 { "run does" } else { "runs do" };
            self.notify(
                None,
                format!("{} {subject} not wait for upstream jobs, as {by} asked", requests.len()),
            );
        }
        self.record.queue.extend(requests.iter().cloned());
        requests.into_iter().map(Run::queued).collect()
    }

    /// Whether the run's actions have ended and its cleanup has not.
    pub fn is_cleaning_up(&self, number: u64) -> bool {
        self.active.iter().any(|run| run.request.number == number && is_cleaning_up(run))
    }

    /// Cancels one run, or all queued and active ones, but no cleanup. Returns the runs that this affects.
    pub fn cancel(&mut self, number: Option<u64>, reason: &str) -> Vec<Run> {
        let is_chosen = |request: &RunRequest| number.is_none_or(|number| number == request.number);
        let mut cancelled = Vec::new();
        for run in self.active.iter_mut().filter(|run| is_chosen(&run.request) && !is_cleaning_up(run)) {
            if run.stopping.is_none() {
                (run.stopping, run.message) = (Some(State::Cancelled), reason.to_owned());
            }
            cancelled.push(run.clone());
        }

        let mut queued: Vec<_> = self.record.queue.extract_if(.., |request| is_chosen(request)).collect();
        queued.extend(self.record.waits.runs.extract_if(.., |request| is_chosen(request)));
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
        let request = RunRequest { number, trigger: Trigger::Backfill, due_ms, ..RunRequest::default() };
        Some(
            stored
                .and_then(|run| run.readable(&JOB_RUN))
                .unwrap_or(Run { state: State::Failed, ..Run::queued(request) }),
        )
    }

    /// The command that stores the changes, if there are any. It keeps at most `history_max` finished runs.
    pub fn into_action(mut self, history_max: usize) -> Option<Action> {
        let key = self.key;
        if self.state.check_job_records(key).is_err() && self.state.app(&key.app).is_some() {
            return None;
        }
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
                false => JOB_HEALTH.set(key.setting(HEALTH_PREFIX), &self.health),
            });
        }

        // A pause outlasts its job, so that a rollback that restores the job does not start it.
        let keeps_pause =
            self.record.pause.is_some() && self.state.app(&key.app).is_some_and(|app| !app.removing);
        if is_deleted {
            self.record = JobState { pause: self.record.pause.take(), ..JobState::default() };
        }

        let path = key.setting(STATE_PREFIX);
        let version = self.state.setting_version(&path);
        let guard = match is_deleted && !keeps_pause {
            true if version == 0 => return None,
            true => SettingChange::remove(path),
            false if changes.is_empty() && self.record == *old_record => return None,
            false => JOB_STATE.set(path, &self.record),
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

    /// Whether due times become runs.
    pub(super) fn is_scheduling(&self) -> bool {
        self.suspension().is_none() && self.record.pause.is_none()
    }

    /// The requests of the active, queued and waiting runs.
    pub(super) fn unfinished(&self) -> impl Iterator<Item = &RunRequest> {
        self.active.iter().map(|run| &run.request).chain(self.record.unstarted())
    }

    /// The number of runs that may still be queued.
    pub(super) fn room(&self) -> usize {
        QUEUE_MAX.saturating_sub(self.record.queue.len() + self.record.waits.runs.len())
    }

    pub(super) fn was_waiting(&self, number: u64) -> bool {
        self.stored.0.waits.runs.iter().any(|request| request.number == number)
    }

    pub(super) fn remove_from_history(&mut self, number: u64) {
        self.reopened.insert(number);
    }

    pub(super) fn new_request(&mut self, trigger: Trigger, due_ms: u64, by: &str) -> RunRequest {
        self.record.last_number += 1;
        RunRequest { number: self.record.last_number, trigger, due_ms, by: author(by), ready_ms: None }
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
        self.record_result(&run);

        let has_failed = health::is_failure(run.state);
        self.notify(None, summary);
        self.state_fact(Fact::RunEnded { number: run.request.number, has_failed });
        self.finished.push(run);
    }

    pub(super) fn notify(&mut self, node: Option<NodeId>, message: String) {
        let (app, target) = (Some(self.key.app.clone()), self.key.to_string());
        self.notices.push(Notice { kind: EventKind::Job, app, target, node, message, fact: None });
    }

    /// Adds a fact to the last notice.
    pub(super) fn state_fact(&mut self, fact: Fact) {
        self.notices.last_mut().expect("a fact follows its notice").fact = Some(fact);
    }

    pub(super) fn wake_by(&mut self, at_ms: u64) {
        self.wake_ms = Some(self.wake_ms.map_or(at_ms, |old| old.min(at_ms)));
    }

    /// Updates the records that outlast the history: the totals, and the periods that downstream jobs read.
    fn record_result(&mut self, run: &Run) {
        let totals = &mut self.record.totals;
        *totals.runs.entry(run.state.name().to_owned()).or_default() += 1;
        let Some(start_ms) = run.last_start_ms() else { return };

        let duration_ms = self.now_ms.saturating_sub(start_ms);
        totals.duration_ms += duration_ms;
        totals.last_duration_ms = Some(duration_ms);
        if run.state == State::Succeeded && run.request.trigger != Trigger::Backfill {
            totals.last_success_ms = Some(self.now_ms);
        }

        let schedule = self.scheduled.as_deref().and_then(Schedule::of);
        let period = upstream::period(schedule.as_ref(), run.request.due_ms);
        if run.state == State::Succeeded {
            self.record.successes.insert(period);
        } else if health::is_failure(run.state) && run.request.trigger != Trigger::Manual {
            self.record.successes.remove(period);
        }
    }

    /// Adds the finished runs, and drops those that the history has no room for.
    fn history_changes(&self, length: usize, length_max: usize) -> Vec<SettingChange> {
        let prefix = format!("{}/", self.key.setting(HISTORY_PREFIX));
        let mut stored: Vec<_> = self.state.settings_under(&prefix).collect();
        let is_reopened =
            |name: &str| name.parse::<u64>().is_ok_and(|number| self.reopened.contains(&number));
        let mut changes: Vec<SettingChange> = stored
            .extract_if(.., |(name, _)| is_reopened(name))
            .map(|(name, _)| SettingChange::remove(format!("{prefix}{name}")))
            .collect();

        let mut surplus = BTreeSet::new();
        if stored.len() + self.finished.len() > length {
            stored.sort_by_key(|(_, record)| record.version);
            let parsed = stored.iter().map(|(_, record)| record.readable(&JOB_RUN).unwrap_or_default());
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

/// The name of a user, cut so that a full queue fits into its setting.
pub(super) fn author(by: &str) -> String {
    by[..by.floor_char_boundary(AUTHOR_BYTES_MAX)].to_owned()
}

fn is_cleaning_up(run: &Run) -> bool {
    run.state == State::Running && run.cleanup.is_some()
}

/// A run with very many tasks loses their messages if it would not fit otherwise. Their logs have them.
fn write_run(key: &JobKey, prefix: &str, run: &Run) -> SettingChange {
    let path = key.run_setting(prefix, run.request.number);
    match serde_json::to_string(run) {
        Ok(text) if text.len() <= VALUE_BYTES_MAX => SettingChange::set(path, text),
        _ => {
            let mut run = run.clone();
            run.tasks.iter_mut().for_each(|task| task.message.clear());
            JOB_RUN.set(path, &run)
        }
    }
}
