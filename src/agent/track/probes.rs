//! How probe and uptest results change an instance's readiness.

use super::super::Answer;
use super::{SAID_FOR, State, Track, Uptests};
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::reason::{Message, Reason};
use nodectl_model::time::Timestamp;

/// Liveness is more lenient than readiness. An instance leaves routing after `unhealthy` consecutive bad
/// results of any kind. It is killed after three times as many consecutive failures or timeouts. An
/// instance that responds is alive, and restarts do not fix a shared cause such as a lost database. If a
/// process has its own `liveness` check, that check replaces this rule.
const LIVENESS_FACTOR: u32 = 3;

impl Track {
    pub(super) fn needs_uptests(&self, process: &ProcessSpec) -> bool {
        process.uptests.is_some() && self.uptests != Uptests::Passed
    }

    /// The instance could serve now, so the grace period no longer applies, however long the tests take.
    pub(super) fn await_uptests(&mut self) {
        self.proved = true;
        (self.unwell, self.failed, self.well) = (0, 0, 1);
        self.message = "its uptests are running".into();
        if self.uptests != Uptests::Running {
            self.uptests = Uptests::Due;
        }
    }

    pub(super) fn uptested(&mut self, failure: Option<UptestResult>, now: Timestamp) {
        if self.state != State::Up || self.uptests != Uptests::Running {
            return;
        }
        if let Some(failure) = failure {
            self.uptest_output = Some(failure.output.lines().map(str::to_owned).collect());
            return self.kill(Message::new(Reason::UptestFailed, failure.summary().unwrap_or_default()));
        }
        self.uptests = Uptests::Passed;

        // After a bad probe, the next good one makes it ready.
        if self.well > 0 {
            self.become_ready(Message::default(), now);
        }
    }

    /// `but` is the problem that a degraded instance reports, or empty.
    pub(super) fn become_ready(&mut self, but: Message, now: Timestamp) {
        self.proved = true;
        (self.unwell, self.failed) = (0, 0);
        self.message = but;
        if !self.ready && self.state == State::Up {
            self.ready = true;
            self.ready_since.get_or_insert(now);
        }
    }

    /// The message, and the reason if a hung instance is spared. An alert looks for that.
    pub(super) fn reported_message(&self) -> Message {
        if self.state == State::Preparing
            && let Some(sidecar) = self.sidecars.iter().find(|sidecar| sidecar.is_starting())
        {
            return format!("waiting for its sidecar {}", sidecar.name).into();
        }
        if !self.awaits_exec || self.state != State::Up {
            return self.message.clone();
        }
        let separator = if self.message.is_empty() { "" } else { "; " };
        let note = "it does not respond, and is not restarted while a command of `nodectl exec` runs";
        self.message.reworded(format!("{}{separator}{note}", self.message)).with(Reason::AwaitsExec)
    }

    /// Sets the message, rate-limited: check output may differ every time, and each change is replicated.
    fn set_message(&mut self, reason: &Message, now: Timestamp) {
        let is_fresh = self.said_at.is_some_and(|at| now.since(at) < SAID_FOR);
        // The user is waiting to learn of a wrong port.
        let is_urgent = reason.has(Reason::ListensElsewhere) && !self.message.has(Reason::ListensElsewhere);
        let has_begun_to_serve = reason.reasons.awaits_page()
            && (!self.message.reasons.awaits_page() || self.message.has(Reason::PageSilent));
        if self.message != *reason
            && (self.message.is_empty() || is_urgent || has_begun_to_serve || !is_fresh)
        {
            reason.clone_into(&mut self.message);
            self.said_at = Some(now);
        }
    }

    fn leave_routing(&mut self, reason: &Message, now: Timestamp) {
        // Routing depends on whether it is busy, so that change is never delayed.
        if self.ready || self.message.has(Reason::Busy) != reason.has(Reason::Busy) {
            self.message = Message::default();
        }
        self.ready = false;
        self.well = 0;
        self.ready_since = None;
        self.set_message(reason, now);
    }

    pub(super) fn probed(&mut self, answer: Answer, process: Option<&ProcessSpec>, now: Timestamp) {
        if self.state != State::Up {
            return;
        }
        let Some(process) = process else { return };

        let is_busy = answer.is_timeout() && (self.ready || self.message.has(Reason::Busy));
        let (reason, is_failure) = match answer {
            Answer::Well | Answer::Degraded(_) if self.needs_uptests(process) => return self.await_uptests(),
            Answer::Well | Answer::Degraded(_)
                if self.proved && !self.ready && self.is_below_healthy_threshold(process) =>
            {
                return;
            }
            Answer::Well => return self.become_ready(Message::default(), now),
            Answer::Degraded(reason) => return self.become_ready(reason, now),
            Answer::Maintenance(reason) => {
                // The instance asked for this, so leave routing now. It is up, so its grace period ends.
                self.proved = true;
                (self.unwell, self.failed) = (0, 0);
                if self.needs_uptests(process) && self.uptests == Uptests::Unstarted {
                    self.uptests = Uptests::Postponed;
                }
                return self.leave_routing(&reason, now);
            }
            Answer::Unwell(reason) | Answer::Busy(reason) => (reason, false),
            Answer::Failed(reason) | Answer::Timeout(reason) => (reason, true),
        };

        if !self.proved {
            let waited = self.started_at.map(|at| now.since(at)).unwrap_or_default();
            let limit = process.health.start_time_limit();
            // The leader ends the wait for a page, because only it can ask the old release.
            if waited >= limit && !reason.reasons.awaits_page() {
                let text = format!("not healthy within {} s: {reason}", limit.as_secs());
                self.kill(reason.reworded(text).with(Reason::NotHealthyInTime));
            } else {
                self.set_message(&reason, now);
            }
            return;
        }

        self.well = 0;
        self.unwell = self.unwell.saturating_add(1);
        self.failed = if is_failure { self.failed.saturating_add(1) } else { 0 };
        if self.unwell >= process.health.unhealthy {
            let message = match is_busy {
                true => reason.reworded(format!("busy or stuck: {reason}")).with(Reason::Busy),
                false => reason.clone(),
            };
            self.leave_routing(&message, now);
        }

        let is_spent = self.failed >= process.health.unhealthy.saturating_mul(LIVENESS_FACTOR);
        if is_spent && process.liveness.is_none() {
            let text = format!("not healthy: its check failed {} times in a row: {reason}", self.failed);
            self.kill(reason.reworded(text));
        }
    }

    /// Counts a good result. Returns whether the `healthy` threshold is still unmet.
    fn is_below_healthy_threshold(&mut self, process: &ProcessSpec) -> bool {
        self.well = self.well.saturating_add(1);
        self.well < process.health.healthy
    }

    pub(super) fn lives(&mut self, answer: Answer, process: Option<&ProcessSpec>) {
        if let Answer::Failed(reason) = &answer
            && reason.has(Reason::Hung)
            && self.state == State::Up
        {
            return self.kill(reason.clone());
        }

        let Some(liveness) = process.and_then(|process| process.liveness.as_ref()) else { return };
        let (Answer::Unwell(reason)
        | Answer::Failed(reason)
        | Answer::Timeout(reason)
        | Answer::Busy(reason)) = answer
        else {
            self.dead = 0;
            return;
        };
        self.dead = self.dead.saturating_add(1);
        if self.state == State::Up && self.dead >= liveness.unhealthy {
            let text = format!("not alive: its liveness check failed {} times in a row: {reason}", self.dead);
            self.kill(reason.reworded(text));
        }
    }
}
