//! A user's interventions: pausing a job, and retrying or skipping an action of a run.
//!
//! Each only marks the records. The planner then starts and cancels the tasks.

use super::draft::{Draft, author};
use super::due;
use super::slots::{self, is_done, last_attempt};
use nodectl_model::app::job::{CLEANUP, CatchUp, JobSpec};
use nodectl_model::cluster::records::JOB_RUN;
use nodectl_model::syntax::suggest::nearest;
use nodectl_model::task::State;
use nodectl_model::task::job::{HISTORY_PREFIX, Pause, Run, STATE_PREFIX, Trigger};

/// A pause outlasts its job, in case a rollback restores it. This bounds such records: twice the jobs of an app.
const RECORDS_PER_APP_MAX: usize = 200;
/// Active runs, including those that wait to continue. Every step of the job reads them all.
const CONTINUED_MAX: usize = 50;

impl Draft<'_> {
    /// Returns false if the job is already paused.
    ///
    /// # Errors
    /// The job was removed, or its app has too many paused jobs.
    pub fn pause(&mut self, by: &str, reason: &str) -> Result<bool, String> {
        if self.record.pause.is_some() {
            return Ok(false);
        }
        if self.spec.is_none() {
            return Err(format!("job {} was removed", self.key));
        }

        let app = &self.key.app;
        let records = self.state.settings_under(&format!("{STATE_PREFIX}{}/{}/", app.tenant, app.app));
        if records.count() > RECORDS_PER_APP_MAX {
            return Err(format!(
                "app {app} has too many jobs that were removed while paused; forget some with `nodectl job resume`"
            ));
        }

        let pause = Pause { since_ms: self.now_ms, by: author(by), reason: reason.to_owned() };
        self.notify(None, pause.to_string());
        self.record.pause = Some(pause);

        Ok(true)
    }

    /// Returns the runs for the due times of the pause, or `None` if the job is not paused.
    ///
    /// # Errors
    /// The queue has no room for all due times, and the job does not catch up by itself.
    pub fn resume(&mut self, by: &str, policy: Option<CatchUp>) -> Result<Option<Vec<Run>>, String> {
        if self.record.pause.take().is_none() {
            return Ok(None);
        }
        self.notify(None, format!("resumed by {by}"));

        let last_number = self.record.last_number;
        due::end_pause(self, policy)?;

        let held = self.record.queue.iter_mut().chain(&mut self.record.waits.runs);
        for request in held.filter(|request| request.trigger != Trigger::Backfill) {
            request.ready_ms = Some(self.now_ms);
        }

        let queued = self.record.unstarted().filter(|request| request.number > last_number);
        Ok(Some(self.finished.iter().cloned().chain(queued.cloned().map(Run::queued)).collect()))
    }

    /// Gives an action of a run, or all that failed, one more attempt.
    ///
    /// # Errors
    /// The run or the action does not exist, or has not failed.
    pub fn retry(&mut self, number: u64, action: Option<&str>, by: &str) -> Result<Run, String> {
        let (mut run, spec) = self.find_run(number)?;
        let has_failed_only_cleanup = run.cleanup.as_ref().is_some_and(|it| it.outcome == State::Succeeded);
        let action = action.or(has_failed_only_cleanup.then_some(CLEANUP));
        let is_cleanup = check_action(&run, spec, action)?;

        let chosen = slots::of(&run, spec, is_cleanup).into_iter().filter(|slot| {
            let name = slot.action.name.as_str();
            action.is_none_or(|action| action == name) && !run.skipped_actions.contains_key(name)
        });
        let last = chosen.filter_map(|slot| slots::last_position(&run, slot.action.name.as_str(), slot.node));
        let failed: Vec<usize> = last
            .filter(|at| !matches!(run.tasks[*at].state, State::Running | State::Succeeded | State::Skipped))
            .collect();

        // A run or a cleanup can also end before its tasks have started, as when it finds no node in time.
        let may_be_unstarted = run.finished_at_ms.is_some() && (action.is_none() || is_cleanup);
        let is_complete = slots::of(&run, spec, is_cleanup).iter().all(|slot| slot.is_done(&run));
        if failed.is_empty() && (is_complete || !may_be_unstarted) {
            return Err(match action {
                Some(action) => {
                    format!("{action} has not failed in run {number}: {}", progress(&run, action))
                }
                None => format!("no action of run {number} has failed"),
            });
        }

        failed.into_iter().for_each(|at| run.tasks[at].is_repeated = true);
        let subject = action.filter(|name| *name != self.key.name.as_str());
        let subject = subject.map(|name| format!("{name} of ")).unwrap_or_default();
        self.continue_run(run, is_cleanup, format!("a retry of {subject}run {number} was requested by {by}"))
    }

    /// Lets a run go on without an action, whose running tasks are cancelled. `None` is the only action.
    ///
    /// # Errors
    /// The run or the action does not exist, or has succeeded.
    pub fn skip(&mut self, number: u64, action: Option<&str>, by: &str) -> Result<Run, String> {
        let (mut run, spec) = self.find_run(number)?;
        let action = match (action, &spec.actions[..]) {
            (Some(action), _) => action,
            (None, [only]) => only.name.as_str(),
            (None, _) => return Err(format!("name the action to skip: {}", action_names(spec).join(", "))),
        };
        let is_cleanup = check_action(&run, spec, Some(action))?;

        let slots = slots::of(&run, spec, is_cleanup);
        if slots.iter().filter(|slot| slot.action.name.as_str() == action).all(|slot| slot.is_done(&run)) {
            return Err(format!("{action} cannot be skipped in run {number}: {}", progress(&run, action)));
        }

        run.skipped_actions.insert(action.to_owned(), author(by));
        self.continue_run(run, is_cleanup, format!("{action} of run {number} was skipped by {by}"))
    }
}

impl<'a> Draft<'a> {
    /// A run that can go on, and the definition that it would go on with.
    fn find_run(&self, number: u64) -> Result<(Run, &'a JobSpec), String> {
        let (state, key) = (self.state, self.key);
        let active = self.active.iter().find(|run| run.request.number == number).cloned();
        let run = active.or_else(|| state.readable(&JOB_RUN, &key.run_setting(HISTORY_PREFIX, number)));
        let Some(run) = run else {
            return Err(match self.record.unstarted().any(|request| request.number == number) {
                true => format!("run {number} of job {key} has not started"),
                false => format!("run {number} is not in the history of job {key}"),
            });
        };

        let again = "run the job again with `nodectl job backfill` or `nodectl job run`";
        match (run.state, self.suspension()) {
            _ if run.stopping.is_some() => Err(format!("run {number} is stopping; wait until it has ended")),
            (State::Running, _) => match state.job_in_release(key, run.release) {
                Some((_, spec)) => Ok((run, spec)),
                None => Err(format!("release v{} no longer exists", run.release)),
            },
            (State::Succeeded, _) => Err(format!("run {number} has succeeded; {again}")),
            _ if run.started_at_ms.is_none() => Err(format!("run {number} never started; {again}")),
            (_, Some(reason)) => Err(format!("run {number} cannot continue: {reason}")),
            _ if self.spec.is_some_and(|spec| spec.is_everywhere() == run.nodes.is_empty()) => {
                Err(format!("run {number} does not fit the job's present `everywhere`; {again}"))
            }
            (_, None) => self.spec.map(|spec| (run, spec)).ok_or_else(|| format!("job {key} was removed")),
        }
    }

    /// Stores a changed run. One that has ended becomes active again, and waits for its turn.
    fn continue_run(&mut self, mut run: Run, is_cleanup: bool, notice: String) -> Result<Run, String> {
        let number = run.request.number;
        if run.finished_at_ms.is_some() {
            if self.active.len() >= CONTINUED_MAX {
                return Err(format!(
                    "job {} has {CONTINUED_MAX} active runs; wait until some have ended",
                    self.key
                ));
            }

            self.remove_from_history(number);
            (run.state, run.message) = (State::Queued, String::new());
            (run.finished_at_ms, run.continued_at_ms, run.skips) = (None, Some(self.now_ms), None);
        }

        // The cleanup follows the actions again, even if it was skipped the last time.
        if !is_cleanup && run.cleanup.take().is_some() {
            run.skipped_actions.remove(CLEANUP);
        }

        self.active.retain(|other| other.request.number != number);
        self.active.push(run.clone());
        self.active.sort_by_key(|run| run.request.number);
        self.notify(None, notice);

        Ok(run)
    }
}

/// Checks that the action exists and fits the run's phase. Returns whether it is the cleanup.
fn check_action(run: &Run, spec: &JobSpec, action: Option<&str>) -> Result<bool, String> {
    let (names, number) = (action_names(spec), run.request.number);
    if let Some(action) = action.filter(|action| !names.contains(action)) {
        return Err(match nearest(action, names.iter().copied()) {
            Some(suggestion) => {
                format!("job {} has no action {action:?}: did you mean {suggestion}?", spec.name)
            }
            None => format!("job {} has no action {action:?}: choose from {}", spec.name, names.join(", ")),
        });
    }

    let is_cleanup = spec.cleanup.is_some() && action == Some(CLEANUP);
    match (is_cleanup, run.cleanup.is_some()) {
        (true, false) => Err(format!("the cleanup of run {number} has not started")),
        (false, true) if run.state == State::Running => {
            Err(format!("run {number} is running its cleanup; wait until it has ended"))
        }
        _ => Ok(is_cleanup),
    }
}

fn action_names(spec: &JobSpec) -> Vec<&str> {
    spec.all_actions().map(|action| action.name.as_str()).collect()
}

fn progress(run: &Run, action: &str) -> &'static str {
    match last_attempt(run, action, None) {
        _ if run.skipped_actions.contains_key(action) => "it was skipped",
        None => "it has not started",
        Some(_) if is_done(run, action, None) => "it has succeeded",
        Some(_) => "it is running",
    }
}
