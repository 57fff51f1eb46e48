//! The agent's per-instance state and its transitions. Pure.

mod exits;
mod probes;

pub use exits::backoff;

use super::Answer;
use nodectl_model::app::sidecar::SidecarStatus;
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::app::{Check, ProcessSpec};
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::{Exit, NOT_RESTARTED, Observed, Phase};
use nodectl_model::reason::{Message, Reason};
use nodectl_model::time::Timestamp;
use std::net::SocketAddr;
use std::time::Duration;

/// Minimum time before one health check message replaces another.
const SAID_FOR: Duration = Duration::from_secs(5);

/// A process that cannot be probed is ready after running this long. A program that lacks a file or a setting
/// exits well within this time.
const UNASKED_SETTLES: Duration = Duration::from_secs(1);

/// The lifecycle state of the current attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Not running. May start at `not_before`.
    Idle { not_before: Timestamp },
    /// The container is being created.
    Preparing,
    /// The container runs.
    Up,
    /// A stop was requested.
    Stopping,
    /// Killed as unhealthy; waiting for the exit.
    Killed,
    /// Permanently stopped and cleaned up.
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
    /// The main process exited and the container was removed.
    Exited {
        exit: Exit,
        log_tail: Vec<String>,
    },
    Probed(Answer),
    /// The result of the `liveness` check.
    Lives(Answer),
    /// Whether only a user's command keeps it from being restarted for a hang.
    AwaitsExec(bool),
    /// Its uptests have ended.
    Uptested {
        failure: Option<UptestResult>,
    },
    /// A requested stop is complete and the container was removed.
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
    /// The failures since an attempt last booted, including its own. They decide the restart delay.
    failures_since_boot: u32,
    last_exit: Option<Exit>,
    message: Message,
    /// When a health check last set `message`.
    said_at: Option<Timestamp>,
    started_at: Option<Timestamp>,
    ready_since: Option<Timestamp>,
    /// Whether a probe of this attempt has ever found it up.
    proved: bool,
    /// Consecutive bad results, and consecutive failures or timeouts.
    unwell: u32,
    failed: u32,
    /// Consecutive good results while out of routing.
    well: u32,
    /// Consecutive failures of the `liveness` check.
    dead: u32,
    kill_reason: Option<Message>,
    kill_sent: bool,
    uptests: Uptests,
    /// The output of the uptest that this attempt is killed for.
    uptest_output: Option<Vec<String>>,
    log_tail: Vec<String>,
    /// Adopted with no local event yet, so all its state comes from the cluster.
    is_hearsay: bool,
    /// The highest attempt number known to be used. The next attempt gets a higher one.
    heard_attempt: u32,
    /// It is idle, and its restart policy allows no further attempt.
    has_exited: bool,
    /// Its node interrupted it. What it needs may still be starting too, so it is restarted after any failure
    /// until it has been healthy.
    is_resuming: bool,
    /// It is idle until its disk has space.
    is_held: bool,
    awaits_exec: bool,
    sidecars: Vec<SidecarStatus>,
}

impl Track {
    /// Tracks an instance that is new to this agent and has no container here. Numbering continues from
    /// `observed`, the cluster's last report.
    pub fn absent(instance: InstanceId, observed: &Observed, now: Timestamp) -> Self {
        let was_up = observed.attempt > 0 && observed.phase != Phase::Backoff;
        let retry_at = observed.retry_at.filter(|_| observed.phase == Phase::Backoff).unwrap_or(now);
        // The clock may have been set back, so cap the wait at the full backoff.
        let not_before = retry_at.min(now.saturating_add(backoff(observed.failures)));
        // The count is reset only by an exit, so it may be of a crash loop that ended long ago.
        let was_healthy =
            observed.ready && observed.started_at.is_some_and(|at| now.since(at) >= exits::HEALTHY_WHILE);
        let failures = if was_healthy { observed.failures.min(1) } else { observed.failures };
        Track {
            instance,
            attempt: observed.attempt,
            // A report of readiness is now wrong. Supersede it even if the instance cannot start yet.
            step: observed.step.saturating_add(u32::from(observed.ready)),
            state: State::Idle { not_before },
            ready: false,
            address: None,
            failures,
            failures_since_boot: failures,
            last_exit: observed.last_exit.clone(),
            message: match (was_up, observed.has_exited()) {
                (true, _) => "was not running when its node came up".into(),
                (_, true) => Message::new(Reason::NotRestarted, NOT_RESTARTED),
                _ => Message::default(),
            },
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
            has_exited: observed.has_exited(),
            is_resuming: was_up,
            is_held: false,
            awaits_exec: false,
            sidecars: Vec::new(),
        }
    }

    /// Tracks a container that was found running. The last report for the same attempt still applies, so a
    /// ready instance stays in routing without a gap.
    pub fn adopted(
        instance: InstanceId,
        attempt: u32,
        address: Option<SocketAddr>,
        observed: &Observed,
        now: Timestamp,
    ) -> Self {
        let known = observed.attempt == attempt;
        // The clock may have been set back, so cap the start time at now.
        let started_at = observed.started_at.filter(|_| known).map(|at| at.min(now));
        Track {
            attempt,
            step: if known { observed.step } else { 0 },
            state: State::Up,
            ready: known && observed.ready,
            address,
            started_at,
            ready_since: started_at.filter(|_| known && observed.ready),
            // An attempt that was up once stays proved, even if it is not ready now.
            proved: known && observed.phase == Phase::Running,
            message: if known && observed.is_busy() { observed.message.clone() } else { Message::default() },
            is_hearsay: true,
            has_exited: false,
            is_resuming: false,
            sidecars: observed.sidecars.clone(),
            ..Track::absent(instance, observed, Timestamp::default())
        }
    }

    /// Merges the cluster's record of the instance. The previous node process may have sent reports newer
    /// than this process's first view. Without catching up, new reports would be discarded as stale.
    pub fn catch_up(&mut self, observed: &Observed, now: Timestamp) {
        if observed.phase == Phase::Running && self.uptests == Uptests::Unstarted {
            self.uptests = Uptests::Passed;
        }

        let current = self.observed();
        if observed.attempt < current.attempt
            || (observed.attempt == current.attempt && observed.step < current.step)
        {
            return;
        }

        self.begin_after(observed.attempt);
        let begun = self.heard_attempt;
        if observed.attempt > self.attempt {
            match self.state {
                State::Idle { .. } => self.replace(Track::absent(self.instance, observed, now)),
                State::Gone => (self.attempt, self.step) = (observed.attempt, observed.step),
                // An attempt with a lower number gets no traffic and its reports are ignored. Restart it with
                // a higher number.
                State::Preparing | State::Up => {
                    if self.state == State::Up {
                        self.kill("superseded by a later attempt".into());
                    }
                    return;
                }
                State::Stopping | State::Killed => return,
            }
        } else if self.is_hearsay && observed.step > self.step && self.state == State::Up {
            let address = self.address;
            self.replace(Track::adopted(self.instance, self.attempt, address, observed, now));
        }

        self.begin_after(begun);
        let mut current = self.observed();
        current.step = observed.step;
        // Added as a report is sent, so they are no difference.
        current.portless_ip = observed.portless_ip;
        current.kept_layers.clone_from(&observed.kept_layers);
        self.step = if current == *observed { observed.step } else { observed.step.saturating_add(1) };
    }

    /// Takes the cluster's account of the attempt. This node knows better about the sidecars.
    fn replace(&mut self, other: Track) {
        *self = Track { sidecars: std::mem::take(&mut self.sidecars), ..other };
    }

    /// Adds the sidecars' status to the next report. `None`: the instance has none on this node, or has just been
    /// adopted.
    pub(crate) fn follow_sidecars(&mut self, statuses: Option<&[SidecarStatus]>) {
        if self.state == State::Gone || (self.state == State::Up && statuses.is_none()) {
            return;
        }
        let statuses = statuses.unwrap_or_default();
        if self.sidecars != statuses {
            self.sidecars = statuses.to_vec();
            self.step += 1;
        }
    }

    /// Whether sidecars may run, even between two attempts.
    pub(crate) fn has_sidecars(&self) -> bool {
        !self.sidecars.is_empty()
    }

    /// Shifts the stored timestamps after the wall clock was adjusted by `by_ms`.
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

    /// Records that `attempt` was already started, so that the next one gets a higher number.
    pub fn begin_after(&mut self, attempt: u32) {
        self.heard_attempt = self.heard_attempt.max(attempt);
    }

    /// Sets the address of an adopted container once it is known.
    pub fn learn_address(&mut self, address: SocketAddr) {
        if self.state == State::Up && self.address.is_none() {
            self.address = Some(address);
            self.step += 1;
        }
    }

    /// Whether the instance is cleaned up and will not restart.
    pub fn is_gone(&self) -> bool {
        self.state == State::Gone
    }

    /// Whether its restart policy keeps it from starting again.
    pub(crate) fn has_exited(&self) -> bool {
        self.has_exited
    }

    /// Whether the instance may have a container.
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
        self.awaits_exec = false;
        self.uptest_output = None;

        if self.uptests != Uptests::Passed {
            self.uptests = Uptests::Unstarted;
        }
        self.message = Message::default();
        self.step += 1;
    }

    /// Whether this or an earlier node process ever started an attempt.
    pub fn has_begun(&self) -> bool {
        self.attempt.max(self.heard_attempt) > 0
    }

    /// Finishes a run-once instance that was started but has no container. The cluster's record, `observed`, may
    /// say how it ended. An unknown outcome counts as a failure, since it may have stopped at any point.
    /// Returns `true` if a report is due.
    pub fn end_unseen(&mut self, observed: &Observed) -> bool {
        if observed.phase == Phase::Stopped {
            self.state = State::Gone;
            self.step = observed.step;
            self.message.clone_from(&observed.message);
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

    pub(crate) fn note(&mut self, message: String) {
        self.message = message.into();
    }

    pub fn finish(&mut self) {
        self.state = State::Gone;
        self.sidecars.clear();
        self.ready = false;
        self.address = None;
        self.step += 1;
    }

    /// Handles an event for the current attempt. Returns `true` if a report is due. Sets the state to
    /// `Killed` when the liveness threshold is reached; the caller performs the kill.
    pub fn see(&mut self, seen: Seen, process: Option<&ProcessSpec>, now: Timestamp) -> bool {
        let before = (self.state, self.ready, self.reported_message(), self.uptests);
        self.is_hearsay = false;
        match seen {
            Seen::Started { address } => {
                self.address = address;
                self.started_at = Some(now);
                if self.state == State::Preparing {
                    self.state = State::Up;
                }
                // A run-once process serves nothing: it is up once it runs, and never ready.
                self.proved = process.is_some_and(|process| process.once);
            }
            Seen::StartFailed { why: reason } => {
                self.end(Exit::StartFailed(reason), Vec::new(), process, now)
            }
            Seen::Exited { exit, log_tail } => {
                let exit = match self.kill_reason.take() {
                    Some(reason) => Exit::Unhealthy(reason),
                    None => exit,
                };
                let log_tail = self.uptest_output.take().unwrap_or(log_tail);
                self.end(exit, log_tail, process, now);
            }
            Seen::Uptested { failure } => self.uptested(failure, now),
            Seen::Probed(answer) => self.probed(answer, process, now),
            Seen::Lives(answer) => self.lives(answer, process),
            Seen::AwaitsExec(awaits_exec) => self.awaits_exec = awaits_exec,
            Seen::Stopped => {
                self.finish();
                return true;
            }
        }

        let changed = before != (self.state, self.ready, self.reported_message(), self.uptests);
        if changed {
            self.step += 1;
        }

        changed
    }

    /// Whether the process has a port or a command to probe.
    pub fn is_asked(process: &ProcessSpec) -> bool {
        process.port.or(process.health.target.port).is_some()
            || matches!(process.health.check, Check::Command { .. })
    }

    /// Marks a process that cannot be probed as ready after `UNASKED_SETTLES`. Returns when to call again, if
    /// at all. The caller must report a change to ready.
    pub fn settle(&mut self, process: Option<&ProcessSpec>, now: Timestamp) -> Option<Timestamp> {
        let settles = process.is_some_and(|process| !process.once && !Track::is_asked(process));
        if !settles || self.ready || self.state != State::Up || self.uptests == Uptests::Running {
            return None;
        }

        // An adopted container with no start time counts as having run long enough.
        let at = self.started_at.map_or(now, |started| started.saturating_add(UNASKED_SETTLES));
        if at > now {
            return Some(at);
        }

        if process.is_some_and(|process| self.needs_uptests(process)) {
            self.await_uptests();
        } else {
            self.become_ready(Message::default(), now);
        }

        self.step += 1;
        None
    }

    fn kill(&mut self, reason: Message) {
        self.state = State::Killed;
        self.ready = false;
        self.message = reason.clone();
        self.kill_reason = Some(reason);
    }

    /// Stores the last log lines of an unready attempt, which often show the cause. Returns `true` if a
    /// report is due.
    pub fn hear(&mut self, log_tail: Vec<String>) -> bool {
        let has_changed = self.state == State::Up && !self.ready && self.log_tail != log_tail;
        if has_changed {
            self.log_tail = log_tail;
            self.step += 1;
        }
        has_changed
    }

    /// Whether the instance is waiting for its first start rather than a restart.
    fn is_new(&self) -> bool {
        self.attempt == 0 && self.failures == 0
    }

    /// The status to report to the cluster.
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
            State::Idle { not_before } if !self.is_new() && !self.has_exited && !self.is_held => {
                Some(not_before)
            }
            _ => None,
        };
        Observed {
            attempt: self.attempt,
            step: self.step,
            phase,
            ready: self.ready,
            address: self.address,
            last_exit: self.last_exit.clone(),
            message: self.reported_message(),
            started_at: self.started_at,
            retry_at,
            failures: self.failures,
            log_tail: self.log_tail.clone(),
            sidecars: self.sidecars.clone(),
            ..Observed::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exit_that_arrives_after_the_stop_keeps_the_failure_of_pre_stop() {
        let now = Timestamp { unix_ms: 0 };
        let mut track = Track::absent(InstanceId(1), &Observed::default(), now);
        track.begin_attempt();
        track.see(Seen::Started { address: None }, None, now);
        track.begin_stop();

        track.note("pre_stop exited with status 3".into());
        track.see(Seen::Stopped, None, now);
        track.see(Seen::Exited { exit: Exit::Code(0), log_tail: Vec::new() }, None, now);

        let Observed { phase, message, .. } = track.observed();
        assert_eq!((phase, &*message), (Phase::Stopped, "pre_stop exited with status 3"));
    }
}
