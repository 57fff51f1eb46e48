//! Decides whether the end of an attempt is a failure, and when the next one starts.

use super::{State, Track, UNASKED_SETTLES};
use nodectl_model::app::ProcessSpec;
use nodectl_model::backoff::Backoff;
use nodectl_model::instance::{Exit, NOT_RESTARTED};
use nodectl_model::reason::{Message, Reason};
use nodectl_model::time::Timestamp;
use std::time::Duration;

/// Being ready for this long resets the failure count: a recurring crash would have recurred by then.
pub(super) const HEALTHY_WHILE: Duration = Duration::from_secs(30);
/// An attempt that was ready for this long has booted, so its crash is probably due to a request. Waiting longer
/// would not cure that, and would fail all other requests.
const BOOTED_AFTER: Duration = Duration::from_secs(2);
/// Such crashes count up to here: enough to revert a release and raise an alert, and too few for the proxy to give up
/// on the instance.
const CRASHES_AFTER_BOOT_MAX: u32 = 3;
const RESTART: Backoff = Backoff::from_secs(1, 300);

impl Track {
    /// Handles an attempt's exit or failed start.
    pub(super) fn end(
        &mut self,
        exit: Exit,
        log_tail: Vec<String>,
        process: Option<&ProcessSpec>,
        now: Timestamp,
    ) {
        if matches!(self.state, State::Stopping | State::Gone) {
            // `Seen::Stopped` ends it. The two arrive on different channels, in either order.
            self.last_exit = Some(exit);
            return;
        }

        let ready_for = self.ready_since.map(|since| now.since(since)).unwrap_or_default();
        let healthy = ready_for >= HEALTHY_WHILE;
        // A limit on restarts needs the full count.
        let always_serves =
            process.is_some_and(|it| it.port.is_some() && it.container.restart.retries().is_none());
        let has_booted = always_serves && ready_for >= BOOTED_AFTER && !matches!(exit, Exit::Unhealthy(_));
        self.failures_since_boot =
            if healthy || has_booted { 1 } else { self.failures_since_boot.saturating_add(1) };
        let failures_max = self.failures_since_boot.max(CRASHES_AFTER_BOOT_MAX);
        self.failures = if healthy { 1 } else { self.failures.saturating_add(1).min(failures_max) };

        // Queue workers exit after some jobs, to free their memory. One that exits at once does no work.
        let ran_for = self.started_at.map(|at| now.since(at)).unwrap_or_default();
        let is_worker = process.is_some_and(|it| it.port.is_none());
        if is_worker && exit == Exit::Code(0) && self.proved && ran_for >= UNASKED_SETTLES {
            self.forgive();
        }

        self.is_resuming = (self.is_resuming && !healthy) || exit == Exit::ShimLost;
        self.state = State::Idle { not_before: now.saturating_add(backoff(self.failures_since_boot)) };

        if let Some(process) = process.filter(|process| !self.is_restarted(process, &exit)) {
            // A process with a port is meant to serve, so its exit is never a success.
            if exit == Exit::Code(0) && process.port.is_none() {
                self.failures = 0;
            }
            if process.once {
                self.state = State::Gone;
            } else {
                self.has_exited = true;
            }
        }

        self.ready = false;
        self.ready_since = None;
        self.address = None;
        self.started_at = None;
        self.message = if self.has_exited {
            Message::new(Reason::NotRestarted, NOT_RESTARTED)
        } else {
            Message::default()
        };
        self.last_exit = Some(exit);
        self.log_tail = log_tail;
    }

    /// Applies the restart policy to an exit that `failures` already counts.
    fn is_restarted(&self, process: &ProcessSpec, exit: &Exit) -> bool {
        let Some(retries) = process.container.restart.retries() else { return !process.once };
        match exit {
            Exit::Code(0) => false,
            _ if process.once => self.failures <= retries,
            // The policy is for the process's own exits, not for those that the node causes.
            Exit::StartFailed(_) | Exit::ShimLost | Exit::Unhealthy(_) => true,
            _ => self.failures <= retries || self.is_resuming,
        }
    }

    /// Follows the disk floor's hold, whose `message` is for users. A hold is no failure, and has no backoff.
    pub(crate) fn follow_hold(&mut self, message: Option<&str>, now: Timestamp) {
        let is_idle = matches!(self.state, State::Idle { .. }) && !self.has_exited;
        let text = message.unwrap_or_default();
        let is_current = self.is_held == message.is_some() && (!self.is_held || self.message.text == text);
        if !is_idle || is_current {
            return;
        }

        self.is_held = message.is_some();
        self.message = text.into();
        self.state = State::Idle { not_before: now };
        self.forgive();
        self.step += 1;
    }

    fn forgive(&mut self) {
        self.failures = 0;
        self.failures_since_boot = 0;
    }
}

/// How long to wait after the `failures`-th failure in a row.
pub fn backoff(failures: u32) -> Duration {
    RESTART.delay(failures.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Answer;
    use crate::track::Seen;
    use nodectl_model::ids::InstanceId;
    use nodectl_model::instance::Observed;

    #[test]
    fn restart_delay_grows_only_while_the_app_fails_to_boot() {
        let process = ProcessSpec { port: Some(8080), ..ProcessSpec::default() };
        let mut now = Timestamp::default();
        let mut track = Track::absent(InstanceId(1), &Observed::default(), now);
        let mut crash_after = |seconds| {
            track.begin_attempt();
            track.see(Seen::Started { address: None }, Some(&process), now);
            track.see(Seen::Probed(Answer::Well), Some(&process), now);
            now = now.saturating_add(Duration::from_secs(seconds));
            track.see(Seen::Exited { exit: Exit::Code(1), log_tail: Vec::new() }, Some(&process), now);
            let observed = track.observed();
            (observed.retry_at.unwrap().since(now).as_secs(), observed.failures)
        };

        assert_eq!([19; 5].map(&mut crash_after), [(1, 1), (1, 2), (1, 3), (1, 3), (1, 3)]);
        assert_eq!([0; 4].map(&mut crash_after), [(2, 3), (4, 3), (8, 4), (16, 5)]);
        assert_eq!([19, 30].map(&mut crash_after), [(1, 3), (1, 1)]);
    }

    #[test]
    fn restart_of_a_node_does_not_revive_a_crash_loop_that_has_ended() {
        let now = Timestamp::default().saturating_add(Duration::from_hours(1));
        let started_at = Some(Timestamp::default());
        for (ready, expected) in [(true, 1), (false, 4)] {
            let last = Observed { attempt: 5, failures: 4, ready, started_at, ..Observed::default() };
            assert_eq!(Track::absent(InstanceId(1), &last, now).observed().failures, expected);
        }
    }

    #[test]
    fn worker_that_exits_with_0_after_some_work_is_not_crashing() {
        // The delay and the failures after five exits.
        for (port, code, seconds, expected) in
            [(None, 0, 3, (1, 0)), (None, 0, 0, (16, 5)), (None, 1, 3, (16, 5)), (Some(8080), 0, 3, (1, 3))]
        {
            let process = ProcessSpec { port, ..ProcessSpec::default() };
            let mut now = Timestamp::default();
            let mut track = Track::absent(InstanceId(1), &Observed::default(), now);
            for _ in 0..5 {
                track.begin_attempt();
                track.see(Seen::Started { address: None }, Some(&process), now);
                track.see(Seen::Probed(Answer::Well), Some(&process), now);
                now = now.saturating_add(Duration::from_secs(seconds));
                track.see(Seen::Exited { exit: Exit::Code(code), log_tail: Vec::new() }, Some(&process), now);
            }

            let observed = track.observed();
            let delay = observed.retry_at.unwrap().since(now).as_secs();
            assert_eq!((delay, observed.failures), expected, "{port:?}, status {code} after {seconds} s");
        }
    }
}
