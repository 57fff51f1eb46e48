//! A worker's client connections: admission, idle sweeps and draining.

use super::super::http::guard::{Phase, Watched};
use super::super::stats::ServiceCounters;
use super::super::tick;
use super::{LAST_PART, SILENT_MS, Worker};
use crate::http::signals::Signals;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::AbortHandle;

/// The idle and head timeout at the connection limit, so that idle or slow clients cannot lock others out.
const IDLE_WHEN_FULL: Duration = Duration::from_secs(2);
/// The idle timeout while keep-alive is off. A busier client is told to close with its next response.
const IDLE_WHEN_CLOSING: Duration = Duration::from_millis(500);
/// An idle connection frees its buffers after this long. More than one tick, which even a busy one can show.
const KEEP_BUFFERS: Duration = Duration::from_millis(150);

#[derive(Debug)]
pub(super) struct Connection {
    watched: Arc<Watched>,
    signals: Rc<Signals>,
    task: AbortHandle,
}

/// Registers a connection with its worker until the connection, or its tunnel, ends.
#[derive(Debug)]
pub struct ConnectionRegistration {
    pub worker: Rc<Worker>,
    number: u64,
}

impl Drop for ConnectionRegistration {
    fn drop(&mut self) {
        self.worker.connections.borrow_mut().remove(&self.number);
        self.worker.one_ended();
    }
}

impl Worker {
    /// Whether connections are near the limit, and most of the limit is taken by requests waiting for this
    /// service.
    pub fn is_crowded_by(&self, counters: &ServiceCounters) -> bool {
        let most = self.limits.max_connections;
        self.connections.borrow().len() >= most - most / LAST_PART
            && counters.unanswered.get() > most as u64 / 2
    }

    /// Whether to reject a request because its service is crowding the worker and has stopped responding,
    /// which would starve other services. A service that still responds is merely busy.
    pub async fn turns_away(&self, counters: &ServiceCounters) -> bool {
        let before = counters.answers.get();
        while self.is_crowded_by(counters) && counters.answers.get() == before {
            if tick::now_ms().saturating_sub(counters.silent_since_ms.get()) > SILENT_MS {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        false
    }

    pub fn is_full(&self) -> bool {
        self.connections.borrow().len() >= self.limits.max_connections
    }

    /// Spawns and registers the task for an accepted connection.
    pub fn spawn_connection<F: Future<Output = ()> + 'static>(
        self: &Rc<Self>,
        serve: impl FnOnce(ConnectionRegistration, Arc<Watched>, Rc<Signals>) -> F,
    ) {
        let number = self.next_connection.get();
        self.next_connection.set(number + 1);
        let (watched, signals) = (Watched::new(), Rc::<Signals>::default());
        let registration = ConnectionRegistration { worker: Rc::clone(self), number };
        let serving = serve(registration, Arc::clone(&watched), Rc::clone(&signals));
        let task = tokio::task::spawn_local(serving).abort_handle();
        tick::resume();
        self.connections.borrow_mut().insert(number, Connection { watched, signals, task });
    }

    /// Closes connections that are too slow or have been idle too long.
    pub(super) fn sweep(&self) {
        let over = |ms: u64, limit: Duration| u128::from(ms) > limit.as_millis();
        let most = if self.is_full() { IDLE_WHEN_FULL } else { Duration::MAX };
        let idle_timeout = self.limits.idle_timeout.min(most);
        let is_closing = self.ends_keep_alive();
        let head_timeout = self.limits.head_timeout.min(most);
        for connection in self.connections.borrow().values() {
            let watched = &connection.watched;
            let in_phase = watched.in_phase_ms();
            let stalled = over(watched.write_waits_ms(), self.limits.stall_timeout)
                || match watched.phase() {
                    // A partial next request does not time out while the current one is being served.
                    Phase::Head => !watched.is_active() && over(in_phase, head_timeout),
                    Phase::Body => over(in_phase, self.limits.stall_timeout),
                    Phase::Between | Phase::Raw => false,
                };
            if stalled {
                connection.task.abort();
            }
            if stalled || watched.phase() != Phase::Between || watched.is_active() {
                continue;
            }

            if over(in_phase, KEEP_BUFFERS) {
                connection.signals.release_buffers();
            }
            if over(in_phase, idle_timeout)
                || is_closing && !watched.is_opening() && over(in_phase, IDLE_WHEN_CLOSING)
            {
                connection.signals.finish();
            }
        }

        self.backends.borrow().values().for_each(|backend| backend.sweep());
        self.services.borrow().values().for_each(|service| service.departed.expire(tick::now_ms()));
        self.hops.sweep(self.limits());
        self.poll_queues();
    }

    pub async fn drain_begins(&self) {
        let begins = self.drain_begins.notified();
        if !self.draining.get() {
            begins.await;
        }
    }

    /// Waits until any connection ends.
    pub async fn next_end(&self) {
        self.ended.notified().await;
    }

    /// Signals that a client or peer connection ended, which frees a slot or advances the drain.
    pub fn one_ended(&self) {
        self.ended.notify_waiters();
    }

    pub fn ends_keep_alive(&self) -> bool {
        self.draining.get() || tick::now_ms() < self.closing_until_ms.get()
    }

    pub fn is_draining(&self) -> bool {
        self.draining.get()
    }

    /// Waits until all connections have ended. A client's next response announces the close, and the sweep closes
    /// only connections that stay idle: closing a busy client's between two requests would lose the second.
    pub(super) async fn drain(&self) {
        self.draining.set(true);
        self.drain_begins.notify_waiters();

        // Clients retry when an idle connection closes, but not when a new one does.
        while self.connections.borrow().values().any(|connection| connection.watched.is_opening()) {
            tokio::time::sleep(tick::EVERY).await;
        }

        loop {
            let ended = self.ended.notified();
            self.hops.finish();
            if self.connections.borrow().is_empty() && self.hops.is_empty() {
                return self.hops.flush_tunnels().await;
            }
            ended.await;
        }
    }
}
