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
    #[doc(hidden)]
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
    #[doc(hidden)]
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

    /// During a rewind, gives the current time to a command that was stamped before it and has waited since.
    pub(crate) fn restamp(&self, command: &mut Encoded) {
        if !self.inner.is_rewinding.load(Relaxed) {
            return;
        }

        let at = self.now();
        if let Some(stale) = command.decode().ok().filter(|decoded| decoded.at > at) {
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
