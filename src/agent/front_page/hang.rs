//! Finds a deadlocked instance that has only the default check. The kernel still accepts its connections.
//!
//! The visitors' requests are the probe. Once all of them have been unanswered for the route's timeout, the instance
//! gets a long check, as in `busy.rs`, which `activity.rs` extends while it works. Its next attempt must answer once
//! before it can count as hung, so a stalled database causes no restart loop.

use crate::activity::{ExecNotice, Patience, QUIET_MIN};
use crate::probe::Probe;
use crate::track::Seen;
use crate::{Answer, Containers, Gate, busy, requests};
use nodectl_base::clock;
use nodectl_model::app::front_page::FrontPage;
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use nodectl_model::reason::{Message, Reason};
use nodectl_model::routes::counted::Unanswered;
use nodectl_runtime::network::incoming::Incoming;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
const READINGS_PER_POLL: u32 = 6;
/// The time between two restarts on a node, and between those of neighbouring slots on any nodes.
const RESTART_GAP: Duration = Duration::from_secs(15);
const SLOT_GROUPS: u32 = 4;
/// More than the head of a request.
const UPLOAD_BYTES_MIN: u64 = 16 << 10;

/// Spaces out a node's restarts, since instances that hang together probably wait for the same service.
#[derive(Default)]
pub(crate) struct RestartTurns {
    next_at: Mutex<Option<Instant>>,
}

impl RestartTurns {
    async fn wait(&self, gap: Duration) {
        while let Err(next_at) = self.take(Instant::now(), gap) {
            sleep_until(next_at).await;
        }
    }

    fn take(&self, now: Instant, gap: Duration) -> Result<(), Instant> {
        let mut next_at = self.next_at.lock().expect("no panic while it is held");
        if let Some(at) = next_at.filter(|at| *at > now) {
            return Err(at);
        }
        *next_at = Some(now + gap);
        Ok(())
    }
}

pub(crate) struct HangCheck<G, C> {
    gate: Arc<G>,
    containers: Arc<C>,
    instance: InstanceId,
    attempt: u32,
    address: SocketAddr,
    page: FrontPage,
    pub timing: Timing,
}

pub(crate) struct Timing {
    pub poll_interval: Duration,
    pub request_timeout: Duration,
    pub long_check: Duration,
    pub restart_gap: Duration,
}

impl<G: Gate, C: Containers> HangCheck<G, C> {
    /// `None` if the process has a check of its own, or its front page may not be requested.
    pub fn of(assignment: &Assignment, probe: &Probe, gate: Arc<G>, containers: Arc<C>) -> Option<Self> {
        let instance = &assignment.instance;
        let page = FrontPage::of(&instance.app, &assignment.release.spec, &instance.process);
        let request_timeout = busy::request_timeout(assignment);
        let stagger = RESTART_GAP * (instance.slot.saturating_sub(1) % SLOT_GROUPS);
        Some(Self {
            gate,
            containers,
            instance: instance.id,
            attempt: probe.attempt,
            address: probe.address?,
            page: page.filter(|_| instance.checks_hangs && probe.liveness.is_none())?,
            timing: Timing {
                poll_interval: POLL_INTERVAL,
                request_timeout,
                long_check: request_timeout.max(QUIET_MIN) + stagger,
                restart_gap: RESTART_GAP,
            },
        })
    }

    /// Returns the failure for which the instance must be restarted.
    pub async fn until_hung(&self, turns: &RestartTurns, report: &(impl Fn(Seen) -> bool + Sync)) -> Answer {
        let mut checked = None;
        loop {
            let silence = self.until_silent(checked).await;
            tracing::debug!(
                instance = self.instance.0,
                "an instance leaves its requests unanswered; checking it"
            );
            let began = Instant::now();

            // The request stays open until the restart, so that a late response still prevents it.
            let request =
                Box::pin(self.containers.request_page(self.instance, self.attempt, self.address, &self.page));
            let is_hung = async {
                self.until_idle(began, report).await;
                turns.wait(self.timing.restart_gap).await;
                !self.was_active(silence, began).await
            };
            tokio::select! {
                _ = request => checked = Some(silence),
                is_hung = is_hung => if is_hung {
                    let seconds = (self.timing.request_timeout + began.elapsed()).as_secs();
                    let text = format!("not responding: it answered no request for {seconds} s");
                    return Answer::Failed(Message::new(Reason::Hung, text));
                }
            }
            report(Seen::AwaitsExec(false));
        }
    }

    /// Waits until requests have had no response for their timeout. Those up to `checked` do not count.
    async fn until_silent(&self, checked: Option<Unanswered>) -> Unanswered {
        let mut last_response = None;
        let mut since = Instant::now();
        loop {
            clock::tick(self.timing.poll_interval).await;
            let silence = self.gate.unanswered(self.instance, self.attempt).await.filter(|it| {
                Some(*it) != checked
                    && (it.responded_at_us > 0 || self.containers.has_answered(self.instance, self.attempt))
            });

            let response = silence.map(|it| it.responded_at_us);
            if response != last_response {
                last_response = response;
                since = Instant::now();
            }
            if let Some(silence) = silence.filter(|_| since.elapsed() >= self.timing.request_timeout) {
                return silence;
            }
        }
    }

    /// Waits for the end of the long check that `began`, and then for as long as the instance has an excuse.
    async fn until_idle(&self, began: Instant, report: &(impl Fn(Seen) -> bool + Sync)) {
        let Timing { poll_interval, request_timeout, long_check, .. } = self.timing;
        let mut patience =
            Patience::new(request_timeout, began.checked_sub(request_timeout).unwrap_or(began));

        // Short enough to tell the moments in which requests arrive from the others.
        let step = poll_interval / READINGS_PER_POLL;

        // The instance may log the arrival of the check's own request.
        sleep(poll_interval).await;
        let mut earlier = self.containers.activity(self.instance, self.attempt);
        let mut read_at = Instant::now();
        let mut notice = ExecNotice::default();
        patience.excuses(earlier, read_at);
        loop {
            sleep(step).await;
            let latest = self.containers.activity(self.instance, self.attempt);
            let previous_at = std::mem::replace(&mut read_at, Instant::now());

            let connections = self.containers.connections(self.instance, self.attempt).await;
            let period = previous_at.elapsed() + step;
            if connections
                .iter()
                .any(|it| it.received_bytes > 0 && !it.has_queued_data && it.since_received < period)
            {
                patience.overlook(earlier, latest);
            }

            let is_due = began.elapsed() >= long_check;
            notice.update(is_due && latest.has_exec, report);
            if !patience.excuses(latest, read_at) && is_due {
                return;
            }
            earlier = latest;
        }
    }

    /// Whether the instance has an `exec` now, or has responded, streamed, read an upload or been paused since `began`.
    async fn was_active(&self, silence: Unanswered, began: Instant) -> bool {
        let period = began.elapsed();
        let is_transferring = |connection: &Incoming| {
            let is_uploading = connection.received_bytes >= UPLOAD_BYTES_MIN
                && connection.since_received < POLL_INTERVAL
                && !connection.has_queued_data;
            is_uploading || requests::has_sent_within(connection, period)
        };

        let latest = self.gate.unanswered(self.instance, self.attempt).await;
        latest.is_none_or(|latest| latest.responded_at_us != silence.responded_at_us)
            || self.containers.activity(self.instance, self.attempt).has_exec
            || self.containers.paused_until(self.instance).is_some_and(|end| end > began.into_std())
            || self.gate.has_streamed(self.instance, self.attempt, period).await
            || self.containers.connections(self.instance, self.attempt).await.iter().any(is_transferring)
    }
}
