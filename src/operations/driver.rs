//! Advances one operation or standby: attempts the current step, and stores the result.
//!
//! Every write names the record's version, so a former leader cannot overwrite its successor's progress.

use crate::attempt::{Attempt, Progress, StepMemory};
use crate::effect::Level;
use crate::replay::Replay;
use crate::{Effect, Error, Outcome, Reply, Request, kinds, standby, transitions};
use nodectl_model::ClusterState;
use nodectl_model::ids::NodeId;
use nodectl_model::operation::{Cause, Operation, Step};
use nodectl_model::time::Timestamp;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A step that cannot be undone is tried this often before it needs a person.
const FAILURES_MAX: u32 = 5;
/// An attempt that began before its step's deadline may take this much longer: time for a switchover.
const ATTEMPT_GRACE: Duration = Duration::from_secs(150);

#[derive(Clone, Copy, Debug)]
pub struct Leader {
    pub node: Option<NodeId>,
    pub term: u64,
}

pub enum Next {
    /// Perform it, and pass the outcome to [`Driver::handle`].
    Perform(Box<Request>),
    /// The driver has no more work. After an error, a new one continues from the stored record.
    Stop(Result<(), Error>),
}

/// A leader's work on one operation or standby. It may be dropped at any time, as a crash would do.
#[derive(Clone)]
pub struct Driver {
    subject: Subject,
    /// The view at the start of the current attempt, and the outcomes since.
    start: Arc<Outcome>,
    outcomes: Vec<Arc<Outcome>>,
}

#[derive(Clone)]
enum Subject {
    Operation { record: Box<Operation>, leader: Leader, memory: Box<StepMemory> },
    Standby(u64),
}

impl Driver {
    /// The operations that need a driver.
    pub fn due_operations(state: &ClusterState) -> impl Iterator<Item = Operation> {
        state.active_operations().filter(move |it| it.is_advancing() || it.incarnation != state.incarnation)
    }

    /// Advances a stored operation until it ends or is blocked. `state` is a linearizable read.
    pub fn for_operation(state: ClusterState, record: Operation, leader: Leader, now: Timestamp) -> Self {
        Self::new(Subject::Operation { record: Box::new(record), leader, memory: Box::default() }, state, now)
    }

    /// Takes the standby's next step, if one is due. `state` is a linearizable read.
    pub fn for_standby(state: ClusterState, id: u64, now: Timestamp) -> Self {
        Self::new(Subject::Standby(id), state, now)
    }

    fn new(subject: Subject, state: ClusterState, now: Timestamp) -> Self {
        let start = Arc::new(Outcome { result: Ok(Reply::Done), state, now, uptime: Duration::ZERO });
        Self { subject, start, outcomes: Vec::new() }
    }

    /// Returns the same request until its outcome is handled.
    pub fn next_request(&mut self) -> Next {
        loop {
            let mut replay = Replay::new(self.start.clone(), self.outcomes.clone());
            let (record, leader, memory) = match &mut self.subject {
                Subject::Operation { record, leader, memory } => (record, *leader, memory),
                Subject::Standby(id) => {
                    let result = standby::next(&mut replay, &self.start.state, *id);
                    return replay.pending.map_or(Next::Stop(result), Next::Perform);
                }
            };

            let mut attempt =
                Attempt::new(Operation::clone(record), leader, StepMemory::clone(memory), replay);
            let result = next(&mut attempt);
            if let Some(request) = attempt.replay.pending {
                return Next::Perform(request);
            }
            if result.is_err() || !attempt.operation.is_advancing() {
                return Next::Stop(result);
            }

            **record = attempt.operation;
            **memory = attempt.memory;
            self.start = attempt.replay.latest;
            self.outcomes.clear();
        }
    }

    pub fn handle(&mut self, outcome: Outcome) {
        self.outcomes.push(Arc::new(outcome));
    }
}

/// Makes one attempt, stores its result, and pauses if the step is to be repeated.
fn next(attempt: &mut Attempt) -> Result<(), Error> {
    let mut pause = None;
    if attempt.operation.incarnation != attempt.state.incarnation {
        let now = attempt.now();
        transitions::handle_restore(&mut attempt.operation, attempt.state.incarnation, now);
    } else if attempt.operation.is_advancing() {
        let step =
            attempt.operation.step().ok_or_else(|| Error::Internal("its record has no step".into()))?;
        pause = attempt_step(attempt, step)?;
    }
    attempt.save()?;

    match pause {
        Some(pause) if pause.is_zero() => {}
        Some(pause) => attempt.perform(Effect::Sleep(pause))?,
        None if attempt.operation.is_advancing() => attempt.memory = StepMemory::default(),
        None => log_status(attempt)?,
    }
    Ok(())
}

/// Returns the pause before the next attempt, or `None` if the operation has left the step. Each leader allows the
/// whole timeout, so that neither an outage nor a change of the clock fails a step.
fn attempt_step(attempt: &mut Attempt, step: Step) -> Result<Option<Duration>, Error> {
    if attempt.memory.began.is_none() {
        log_status(attempt)?;
        attempt.memory.began = Some(attempt.replay.latest.uptime);
    }
    attempt.refresh()?;
    if stop_if_requested(attempt)? {
        return Ok(None);
    }

    let timeout = kinds::timeout(&attempt.operation.plan, step);
    let deadline = timeout.max(attempt.elapsed()).saturating_add(ATTEMPT_GRACE);
    let result = attempt.with_deadline(deadline, |attempt| kinds::next(attempt, step));
    let pause = if result.is_ok() { POLL_INTERVAL } else { RETRY_INTERVAL };
    if result != Ok(Progress::Continue) {
        attempt.memory.copy = None;
    }

    let reason = match result {
        Ok(Progress::Done) => return finish_step(attempt, step).map(|()| None),
        Ok(Progress::Continue) if attempt.elapsed() < timeout => return Ok(Some(Duration::ZERO)),
        Ok(Progress::Continue) | Err(Error::TimedOut) => Error::TimedOut.to_string(),
        Ok(Progress::Waiting(reason)) | Err(Error::Unavailable(reason)) => reason,
        Err(Error::Pending) => return Err(Error::Pending),
        Err(error) => {
            attempt.memory.failures += 1;
            if !attempt.operation.can_undo() && attempt.memory.failures < FAILURES_MAX {
                return Ok(Some(pause));
            }
            fail(attempt, &error);
            return Ok(None);
        }
    };

    if attempt.elapsed() >= timeout {
        let cause = timeout_message(&attempt.operation, step, &reason);
        fail(attempt, &Error::Conflict(cause));
        return Ok(None);
    }
    attempt.operation.wait(&reason);
    Ok(Some(pause))
}

fn finish_step(attempt: &mut Attempt, step: Step) -> Result<(), Error> {
    let now = attempt.now();
    attempt.failpoint(&step.to_string())?;

    // The next step may be too late for a request that arrived during this one.
    attempt.refresh()?;
    let is_last = attempt.operation.position + 1 == attempt.operation.steps.len();
    if is_last || !stop_if_requested(attempt)? {
        attempt.operation.advance(now);
    }
    Ok(())
}

/// Starts the undo after a cancellation or a revocation. An operation that cannot be undone finishes regardless.
fn stop_if_requested(attempt: &mut Attempt) -> Result<bool, Error> {
    if !attempt.operation.can_undo() {
        return Ok(false);
    }

    if let Some(request) = attempt.state.cancellation_of(&attempt.operation) {
        let error = Error::Cancelled { by: request.by };
        if request.abandons {
            let now = attempt.now();
            attempt.operation.cause = Some(Cause::Cancellation);
            attempt.operation.abandon(&error.to_string(), now);
        } else {
            fail(attempt, &error);
        }
        return Ok(true);
    }

    let is_authorized: bool = attempt.query(Effect::Authorize)?;
    if !is_authorized {
        let cause = format!("the access of {} was revoked or has expired", attempt.operation.author.name);
        fail(attempt, &Error::Conflict(cause));
    }
    Ok(!is_authorized)
}

fn fail(attempt: &mut Attempt, error: &Error) {
    let now = attempt.now();
    transitions::fail(&mut attempt.operation, error, now);
}

fn log_status(attempt: &mut Attempt) -> Result<(), Error> {
    attempt.perform(Effect::Log(Level::Info, attempt.operation.to_string()))
}

fn timeout_message(operation: &Operation, step: Step, reason: &str) -> String {
    let subject = operation.plan.subject();
    match step {
        Step::AwaitJobs => format!(
            "halted before {subject}, which still runs {reason}: raise --job-timeout, or end them with --interrupt-jobs"
        ),
        Step::SwitchOver => format!("halted: {subject} cannot be spared: {reason}"),
        Step::Restart => format!("halted: {subject} did not come back: {reason}"),
        Step::AwaitRecovery => format!("halted: {subject} is back, but has not recovered: {reason}"),
        _ => format!("step {step} timed out: {reason}"),
    }
}
