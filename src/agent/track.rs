//! The agent's per-instance state and its transitions. Pure.

use super::Answer;
use crate::model::app::uptest::UptestResult;
use crate::model::app::{Check, ProcessSpec};
use crate::model::ids::InstanceId;
use crate::model::instance::{Exit, Observed, Phase};
use crate::model::time::Timestamp;
use std::net::SocketAddr;
use std::time::Duration;

/// An attempt that was ready for this long makes earlier failures history: the time in
/// which a crash that repeats itself would have repeated itself.
const HEALTHY_WHILE: Duration = Duration::from_secs(30);
/// Restart backoff grows from 1 s to 5 min.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const LONGEST_DELAY: Duration = Duration::from_secs(300);
/// Liveness is laxer than readiness: an instance is taken out of routing after `unhealthy` bad answers
/// in a row, whatever they are. It is killed after three times as many that were none at all, or said that
/// it can't go on: whoever answers lives, and what ails all instances at once, such as a lost database,
/// is not mended by starting all of them anew. A process with a `liveness` of its own is killed by that alone.
const LIVENESS_FACTOR: u32 = 3;
/// A reason that a check gave stands at least for so long before another takes its place.
const SAID_FOR: Duration = Duration::from_secs(5);

/// What cannot be asked is ready once it has run for this long: a program that lacks a file or
/// a setting says so, and ends, well within it.
const UNASKED_SETTLES: Duration = Duration::from_secs(1);

/// How far the current attempt is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Nothing runs; may be started from this moment on.
    Idle { not_before: Timestamp },
    /// Being made.
    Preparing,
    /// The container runs.
    Up,
    /// Told to stop.
    Stopping,
    /// Killed for its health; its exit is awaited.
    Killed,
    /// Stopped for good, nothing left.
    Gone,
}

/// The uptests between an instance's first good probe and its readiness.
///
/// A pass holds for later attempts, so that a broken test cannot keep a crashed or rebooted instance
/// down. `Phase::Running` is reported only after a pass, which is how it survives a node restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Uptests {
    /// The process has none, or this attempt has not answered a probe yet.
    Unstarted,
    /// The instance is up, but in maintenance.
    Postponed,
    Due,
    Running,
    Passed,
}

/// Something that happened to an attempt.
#[derive(Clone, Debug, PartialEq)]
pub enum Seen {
    /// The container runs, and has this address.
    Started {
        address: Option<SocketAddr>,
    },
    StartFailed {
        why: String,
    },
    /// Its first process ended, and what was left of it was removed.
    Exited {
        exit: Exit,
        log_tail: Vec<String>,
    },
    Probed(Answer),
    /// The answer to its `liveness`.
    Lives(Answer),
    /// Its uptests have ended.
    Uptested {
        failure: Option<UptestResult>,
    },
    /// A stop that we asked for is complete, and nothing is left.
    Stopped,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Track {
    pub instance: InstanceId,
    pub attempt: u32,
    step: u32,
    pub state: State,
    pub ready: bool,
    address: Option<SocketAddr>,
    failures: u32,
    last_exit: Option<Exit>,
    message: String,
    /// Since when, where a check said it.
    said_at: Option<Timestamp>,
    started_at: Option<Timestamp>,
    ready_since: Option<Timestamp>,
    /// Whether a probe of this attempt has ever found it up.
    proved: bool,
    /// In a row: answers that were not well, and those among the last ones that were failures.
    unwell: u32,
    failed: u32,
    /// In a row, while it gets no requests: good answers.
    well: u32,
    /// In a row: answers to its `liveness` that were failures.
    dead: u32,
    kill_reason: Option<String>,
    kill_sent: bool,
    uptests: Uptests,
    /// The output of the uptest that this attempt is killed for.
    uptest_output: Option<Vec<String>>,
    log_tail: Vec<String>,
    /// Adopted, and nothing was seen of it yet: all that is known was heard from the cluster.
    is_hearsay: bool,
    /// The latest attempt that the cluster has heard of: the next has a higher number.
    heard_attempt: u32,
}

impl Track {
    /// An instance that this agent has not dealt with, and of which nothing runs here.
    /// `observed` is what the cluster last heard: numbering goes on from there.
    pub fn absent(instance: InstanceId, observed: &Observed, now: Timestamp) -> Self {
        let was_up = observed.attempt > 0 && observed.phase != Phase::Backoff;
        let retry_at = observed.retry_at.filter(|_| observed.phase == Phase::Backoff).unwrap_or(now);
        // The clock may have been set back since: no pause is longer than its own length.
        let not_before = retry_at.min(now.saturating_add(backoff(observed.failures)));
        Track {
            instance,
            attempt: observed.attempt,
            // What was said of it last is not so any more: news, whether or not it may start at once.
            step: observed.step.saturating_add(u32::from(observed.ready)),
            state: State::Idle { not_before },
            ready: false,
            address: None,
            failures: observed.failures,
            last_exit: observed.last_exit.clone(),
            message: if was_up { "was not running when its node came up".into() } else { String::new() },
            said_at: None,
            started_at: None,
            ready_since: None,
            proved: false,
            unwell: 0,
            failed: 0,
            well: 0,
            dead: 0,
            kill_reason: None,
            kill_sent: false,
            uptests: if observed.phase == Phase::Running { Uptests::Passed } else { Uptests::Unstarted },
            uptest_output: None,
            log_tail: observed.log_tail.clone(),
            is_hearsay: false,
            heard_attempt: observed.attempt,
        }
    }

    /// A container that was found running. What was last reported of this very attempt
    /// stands, so an instance that was ready stays in routing without a gap.
    pub fn adopted(
        instance: InstanceId,
        attempt: u32,
        address: Option<SocketAddr>,
        observed: &Observed,
        now: Timestamp,
    ) -> Self {
        let known = observed.attempt == attempt;
        // As above: it has not started later than now.
        let started_at = observed.started_at.filter(|_| known).map(|at| at.min(now));
        Track {
            attempt,
            step: if known { observed.step } else { 0 },
            state: State::Up,
            ready: known && observed.ready,
            address,
            started_at,
            ready_since: started_at.filter(|_| known && observed.ready),
            // What has been up once is judged as such, whether or not it is ready now.
            proved: known && observed.phase == Phase::Running,
            message: String::new(),
            is_hearsay: true,
            ..Track::absent(instance, observed, Timestamp::default())
        }
    }

    /// Takes in what the cluster has heard of the instance. An earlier life of this node may
    /// have said more than the view knew with which this life began: then this life's words
    /// would be taken for old ones.
    pub fn catch_up(&mut self, heard: &Observed, now: Timestamp) {
        if heard.phase == Phase::Running && self.uptests == Uptests::Unstarted {
            self.uptests = Uptests::Passed;
        }
        let said = self.observed();
        if heard.attempt < said.attempt || (heard.attempt == said.attempt && heard.step < said.step) {
            return;
        }
        self.begin_after(heard.attempt);
        let begun = self.heard_attempt;
        if heard.attempt > self.attempt {
            match self.state {
                State::Idle { .. } => *self = Track::absent(self.instance, heard, now),
                State::Gone => (self.attempt, self.step) = (heard.attempt, heard.step),
                // What runs under the lower number is never heard of, and never entered: it is
                // started anew under a higher one.
                State::Preparing | State::Up => {
                    if self.state == State::Up {
                        self.kill("superseded by a later attempt".into());
                    }
                    return;
                }
                State::Stopping | State::Killed => return,
            }
        } else if self.is_hearsay && heard.step > self.step && self.state == State::Up {
            let address = self.address;
            *self = Track::adopted(self.instance, self.attempt, address, heard, now);
        }
        self.begin_after(begun);
        let mut said = self.observed();
        said.step = heard.step;
        self.step = if said == *heard { heard.step } else { heard.step.saturating_add(1) };
    }

    /// The node's clock was set by so much: what is noted in its time is meant in the new one.
    pub fn shift(&mut self, by_ms: i64) {
        let shift = |at: &mut Timestamp| at.unix_ms = at.unix_ms.saturating_add_signed(by_ms);
        if let State::Idle { not_before } = &mut self.state {
            shift(not_before);
        }
        self.started_at.iter_mut().for_each(shift);
        self.ready_since.iter_mut().for_each(shift);
    }

    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// An earlier life of this node has begun this attempt: the next has a higher number.
    pub fn begin_after(&mut self, attempt: u32) {
        self.heard_attempt = self.heard_attempt.max(attempt);
    }

    /// Where a container that was adopted listens, once that can be known.
    pub fn learn_address(&mut self, address: SocketAddr) {
        if self.state == State::Up && self.address.is_none() {
            self.address = Some(address);
            self.step += 1;
        }
    }

    /// Nothing of it is here and it is not to be started again.
    pub fn is_gone(&self) -> bool {
        self.state == State::Gone
    }

    /// Whether a container of it may exist.
    pub fn may_exist(&self) -> bool {
        !matches!(self.state, State::Idle { .. } | State::Gone)
    }

    pub fn begin_attempt(&mut self) {
        self.attempt = self.attempt.max(self.heard_attempt) + 1;
        self.step = 0;
        self.state = State::Preparing;
        self.ready = false;
        self.address = None;
        self.started_at = None;
        self.ready_since = None;
        self.proved = false;
        (self.unwell, self.failed, self.well, self.dead) = (0, 0, 0, 0);
        self.kill_reason = None;
        self.kill_sent = false;
        self.uptest_output = None;
        if self.uptests != Uptests::Passed {
            self.uptests = Uptests::Unstarted;
        }
        self.message.clear();
        self.step += 1;
    }

    /// Whether an attempt of it was ever begun, in this life of the node or before.
    pub fn has_begun(&self) -> bool {
        self.attempt.max(self.heard_attempt) > 0
    }

    /// It runs once, has begun, and is not here: it is over. `heard`: what the cluster knows, which may be
    /// how it ended. Else nobody does, and that is a failure: it may have stopped anywhere. `true` if a report
    /// is due.
    pub fn end_unseen(&mut self, heard: &Observed) -> bool {
        if heard.phase == Phase::Stopped {
            self.state = State::Gone;
            self.step = heard.step;
            self.message.clone_from(&heard.message);
            return false;
        }
        self.attempt = self.attempt.max(self.heard_attempt);
        self.last_exit = Some(Exit::ShimLost);
        self.failures = 1;
        self.message = "it was not running when its node came up, and will not be rerun".into();
        self.finish();
        true
    }

    /// `true` once for an attempt that is to be killed.
    pub fn take_kill(&mut self) -> bool {
        self.state == State::Killed && !std::mem::replace(&mut self.kill_sent, true)
    }

    /// `true` once for an attempt whose uptests are to be run.
    pub(super) fn take_uptests(&mut self) -> bool {
        let is_due = self.uptests == Uptests::Due;
        if is_due {
            self.uptests = Uptests::Running;
        }
        is_due
    }

    pub fn begin_stop(&mut self) {
        self.state = State::Stopping;
        self.ready = false;
        self.step += 1;
    }

    pub fn finish(&mut self) {
        self.state = State::Gone;
        self.ready = false;
        self.address = None;
        self.step += 1;
    }

    /// Takes in what was seen of the current attempt. `true` if a report is due. Sets the
    /// state `Killed` when liveness is spent; the caller then kills.
    pub fn see(&mut self, seen: Seen, process: Option<&ProcessSpec>, now: Timestamp) -> bool {
        let before = (self.state, self.ready, self.message.clone(), self.uptests);
        self.is_hearsay = false;
        match seen {
            Seen::Started { address } => {
                self.address = address;
                self.started_at = Some(now);
                if self.state == State::Preparing {
                    self.state = State::Up;
                }
                // Nobody waits for it to serve: it is up when it runs, and never ready.
                self.proved = process.is_some_and(|process| process.once);
            }
            Seen::StartFailed { why } => self.end(Exit::StartFailed(why), Vec::new(), process, now),
            Seen::Exited { exit, log_tail } => {
                let exit = match self.kill_reason.take() {
                    Some(why) => Exit::Unhealthy(why),
                    None => exit,
                };
                let log_tail = self.uptest_output.take().unwrap_or(log_tail);
                self.end(exit, log_tail, process, now);
            }
            Seen::Uptested { failure } => self.uptested(failure, now),
            Seen::Probed(answer) => self.probed(answer, process, now),
            Seen::Lives(answer) => self.lives(answer, process),
            Seen::Stopped => {
                self.finish();
                return true;
            }
        }
        let changed = before != (self.state, self.ready, self.message.clone(), self.uptests);
        if changed {
            self.step += 1;
        }
        changed
    }

    /// Whether there is anything to ask it by.
    pub fn is_asked(process: &ProcessSpec) -> bool {
        process.port.or(process.health.target.port).is_some()
            || matches!(process.health.check, Check::Command { .. })
    }

    /// For a process that has nothing to be asked by: ready when it has run for a moment. When
    /// to look again, or `None`. A caller that finds it ready then has to report it.
    pub fn settle(&mut self, process: Option<&ProcessSpec>, now: Timestamp) -> Option<Timestamp> {
        let settles = process.is_some_and(|process| !process.once && !Track::is_asked(process));
        if !settles || self.ready || self.state != State::Up || self.uptests == Uptests::Running {
            return None;
        }
        // Adopted, and started by a node that did not say when: long enough ago.
        let at = self.started_at.map_or(now, |started| started.saturating_add(UNASKED_SETTLES));
        if at > now {
            return Some(at);
        }
        if process.is_some_and(|process| self.needs_uptests(process)) {
            self.await_uptests();
        } else {
            self.become_ready(String::new(), now);
        }
        self.step += 1;
        None
    }

    fn needs_uptests(&self, process: &ProcessSpec) -> bool {
        process.uptests.is_some() && self.uptests != Uptests::Passed
    }

    /// It could serve now. Its grace is over, however long the tests take.
    fn await_uptests(&mut self) {
        self.proved = true;
        (self.unwell, self.failed, self.well) = (0, 0, 1);
        self.message = "its uptests are running".into();
        if self.uptests != Uptests::Running {
            self.uptests = Uptests::Due;
        }
    }

    fn uptested(&mut self, failure: Option<UptestResult>, now: Timestamp) {
        if self.state != State::Up || self.uptests != Uptests::Running {
            return;
        }
        if let Some(failure) = failure {
            self.uptest_output = Some(failure.output.lines().map(str::to_owned).collect());
            return self.kill(failure.summary().unwrap_or_default());
        }
        self.uptests = Uptests::Passed;
        // After a bad probe, the next good one makes it ready.
        if self.well > 0 {
            self.become_ready(String::new(), now);
        }
    }

    /// `but`: what it says itself that is not as it should be.
    fn become_ready(&mut self, but: String, now: Timestamp) {
        self.proved = true;
        (self.unwell, self.failed) = (0, 0);
        self.message = but;
        if !self.ready && self.state == State::Up {
            self.ready = true;
            self.ready_since.get_or_insert(now);
        }
    }

    /// What its checks say may be another text each time, and each is a change for all of the cluster.
    fn say(&mut self, why: &str, now: Timestamp) {
        let is_fresh = self.said_at.is_some_and(|at| now.since(at) < SAID_FOR);
        if self.message != why && (self.message.is_empty() || !is_fresh) {
            why.clone_into(&mut self.message);
            self.said_at = Some(now);
        }
    }

    fn leave_routing(&mut self, why: &str, now: Timestamp) {
        if self.ready {
            self.message.clear();
        }
        self.ready = false;
        self.well = 0;
        self.ready_since = None;
        self.say(why, now);
    }

    fn probed(&mut self, answer: Answer, process: Option<&ProcessSpec>, now: Timestamp) {
        if self.state != State::Up {
            return;
        }
        let Some(process) = process else { return };
        let (why, is_failure) = match answer {
            Answer::Well | Answer::Degraded(_) if self.needs_uptests(process) => return self.await_uptests(),
            Answer::Well | Answer::Degraded(_) if self.proved && !self.ready && self.is_doubted(process) => {
                return;
            }
            Answer::Well => return self.become_ready(String::new(), now),
            Answer::Degraded(why) => return self.become_ready(why, now),
            Answer::Maintenance(why) => {
                // Its own wish, so at once; and it is up, so its grace is over.
                self.proved = true;
                (self.unwell, self.failed) = (0, 0);
                if self.needs_uptests(process) && self.uptests == Uptests::Unstarted {
                    self.uptests = Uptests::Postponed;
                }
                return self.leave_routing(&why, now);
            }
            Answer::Unwell(why) => (why, false),
            Answer::Failed(why) => (why, true),
        };
        if !self.proved {
            let waited = self.started_at.map(|at| now.since(at)).unwrap_or_default();
            if waited >= process.health.grace {
                let why = format!("not healthy within {} s: {why}", process.health.grace.as_secs());
                self.kill(why);
            } else {
                self.say(&why, now);
            }
            return;
        }
        self.well = 0;
        self.unwell = self.unwell.saturating_add(1);
        self.failed = if is_failure { self.failed.saturating_add(1) } else { 0 };
        if self.unwell >= process.health.unhealthy {
            self.leave_routing(&why, now);
        }
        let is_spent = self.failed >= process.health.unhealthy.saturating_mul(LIVENESS_FACTOR);
        if is_spent && process.liveness.is_none() {
            self.kill(format!("not healthy: its check failed {} times in a row: {why}", self.failed));
        }
    }

    /// It answers well again, and not yet often enough in a row.
    fn is_doubted(&mut self, process: &ProcessSpec) -> bool {
        self.well = self.well.saturating_add(1);
        self.well < process.health.healthy
    }

    fn lives(&mut self, answer: Answer, process: Option<&ProcessSpec>) {
        let Some(liveness) = process.and_then(|process| process.liveness.as_ref()) else { return };
        let (Answer::Unwell(why) | Answer::Failed(why)) = answer else {
            self.dead = 0;
            return;
        };
        self.dead = self.dead.saturating_add(1);
        if self.state == State::Up && self.dead >= liveness.unhealthy {
            self.kill(format!("not alive: its liveness check failed {} times in a row: {why}", self.dead));
        }
    }

    fn kill(&mut self, why: String) {
        self.state = State::Killed;
        self.ready = false;
        self.message = why.clone();
        self.kill_reason = Some(why);
    }

    /// The attempt is over by itself.
    fn end(&mut self, exit: Exit, log_tail: Vec<String>, process: Option<&ProcessSpec>, now: Timestamp) {
        if self.state == State::Stopping {
            // The stop's own end is still to come.
            self.last_exit = Some(exit);
            return;
        }
        if process.is_some_and(|process| process.once) {
            self.failures = u32::from(exit != Exit::Code(0));
            self.state = State::Gone;
        } else {
            let healthy = self.ready_since.is_some_and(|since| now.since(since) >= HEALTHY_WHILE);
            self.failures = if healthy { 1 } else { self.failures.saturating_add(1) };
            self.state = State::Idle { not_before: now.saturating_add(backoff(self.failures)) };
        }
        self.ready = false;
        self.ready_since = None;
        self.address = None;
        self.started_at = None;
        self.message.clear();
        self.last_exit = Some(exit);
        self.log_tail = log_tail;
    }

    /// Takes in the last lines of a log of an attempt that is not ready: why it is not is
    /// often said there. `true` if a report is due.
    pub fn hear(&mut self, log_tail: Vec<String>) -> bool {
        let news = self.state == State::Up && !self.ready && self.log_tail != log_tail;
        if news {
            self.log_tail = log_tail;
            self.step += 1;
        }
        news
    }

    /// Nothing was ever begun: it waits for its first start, not for another.
    fn is_new(&self) -> bool {
        self.attempt == 0 && self.failures == 0
    }

    /// What the cluster is told.
    pub fn observed(&self) -> Observed {
        let phase = match self.state {
            State::Idle { .. } if self.is_new() => Phase::Pending,
            State::Idle { .. } => Phase::Backoff,
            State::Preparing => Phase::Preparing,
            State::Up if self.proved && matches!(self.uptests, Uptests::Unstarted | Uptests::Passed) => {
                Phase::Running
            }
            State::Up => Phase::Starting,
            State::Stopping | State::Killed => Phase::Stopping,
            State::Gone => Phase::Stopped,
        };
        let retry_at = match self.state {
            State::Idle { not_before } if !self.is_new() => Some(not_before),
            _ => None,
        };
        Observed {
            attempt: self.attempt,
            step: self.step,
            phase,
            ready: self.ready,
            address: self.address,
            last_exit: self.last_exit.clone(),
            message: self.message.clone(),
            started_at: self.started_at,
            retry_at,
            failures: self.failures,
            log_tail: self.log_tail.clone(),
        }
    }
}

/// How long to wait after the `failures`-th failure in a row.
pub fn backoff(failures: u32) -> Duration {
    let doublings = failures.saturating_sub(1).min(16);
    (FIRST_DELAY * 2u32.pow(doublings)).min(LONGEST_DELAY)
}
