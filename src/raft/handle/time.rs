//! Cluster time: the stamp on every command. It follows the servers' clocks, and goes back only through
//! [`Handle::rewind_time`].

use super::Handle;
use crate::error::ProposeError;
use crate::types::Encoded;
use nodectl_base::clock;
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::{Action, Command};
use nodectl_model::time::Timestamp;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// Longer than a stamped command waits for its batch on a busy leader.
const QUEUED_FOR: Duration = Duration::from_secs(5);

impl Handle {
    /// Sets the cluster time, as computed here while leading or as reported by the leader.
    pub fn set_time(&self, now: Timestamp) {
        *self.inner.agreed.lock().expect("no panic while it is locked") = Some((now, Instant::now()));
        self.inner.time_known_at.get_or_init(Instant::now);
        self.inner.awaits_time.send_if_modified(std::mem::take);
    }

    /// Makes this server, if it comes to lead before the first [`Handle::set_time`], wait briefly for that call
    /// before it writes. After an outage of all servers, its commands would carry the time at which that began.
    pub fn expect_time(&self) {
        self.inner.awaits_time.send_replace(self.inner.time_known_at.get().is_none());
    }

    pub(crate) async fn wait_for_time(&self) {
        let awaits_time = &self.inner.awaits_time;
        if !*awaits_time.borrow() || self.metrics().leader != Some(self.raft_id()) {
            return;
        }

        let mut changes = awaits_time.subscribe();
        let known = async { changes.wait_for(|awaits| !awaits).await.map(drop) };
        if tokio::time::timeout(self.inner.setting.election * 2, known).await.is_err() {
            tracing::warn!(
                "too few servers have reported their clocks; cluster time may be behind until they do"
            );
            awaits_time.send_replace(false);
        }
    }

    /// The cluster time for stamping commands, never earlier than the applied time. The local clock may be
    /// wrong by any amount, so it is used alone only when there is no other source.
    pub fn now(&self) -> Timestamp {
        let (applied, ago) = self.inner.hub.clock();
        match self.clock_time() {
            Some(clocks) if self.inner.is_rewinding.load(Relaxed) => clocks,
            // If the applied time is ahead, advance from there. Pausing until the clocks catch up would keep
            // every deadline from expiring.
            Some(clocks) => clocks.max(applied.saturating_add(ago)),
            None if applied == Timestamp::default() => clock::now(),
            // Slightly behind after all servers restart, until they report their clocks.
            None => applied.saturating_add(ago),
        }
    }

    /// The time that the servers' clocks agree on; `None` until they have reported.
    pub fn clock_time(&self) -> Option<Timestamp> {
        let agreed = *self.inner.agreed.lock().expect("no panic while it is locked");
        // A report from before a rewind carries the old time, by which the moved fences would have ended.
        let rewound_at = self.inner.hub.rewound_at();
        agreed
            .filter(|(_, at)| rewound_at.is_none_or(|rewound_at| *at >= rewound_at))
            .map(|(then, at)| then.saturating_add(at.elapsed()))
            .or_else(|| self.dialer().is_none().then(clock::now))
    }

    /// On the leader: sets cluster time back to [`Handle::clock_time`], and returns by how much.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn rewind_time(&self) -> Result<Duration, ProposeError> {
        let from = self.now();
        // Commands that follow the rewind in the log must not carry the old time, which would undo it.
        self.inner.is_rewinding.store(true, Relaxed);
        let _rewinding = ClearOnDrop(&self.inner.is_rewinding);

        let by = from.since(self.now());
        self.propose_as_leader("controller", Action::Maintain(Maintenance::RewindTime { from })).await?;
        tokio::time::sleep(QUEUED_FOR).await;
        Ok(by)
    }

    /// Gives the current time to a command that was stamped before a rewind, or before the cluster time was
    /// known, and has waited since.
    pub(crate) fn restamp(&self, command: &mut Encoded) {
        let is_rewinding = self.inner.is_rewinding.load(Relaxed);
        let is_starting = self.inner.time_known_at.get().is_some_and(|at| at.elapsed() < QUEUED_FOR);
        if !is_rewinding && !is_starting {
            return;
        }

        let at = self.now();
        let is_stale = |decoded: &Command| if is_rewinding { decoded.at > at } else { decoded.at < at };
        if let Some(stale) = command.decode().ok().filter(is_stale) {
            *command = Encoded::new(&Command { at, ..stale });
        }
    }
}

struct ClearOnDrop<'a>(&'a AtomicBool);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(false, Relaxed);
    }
}
