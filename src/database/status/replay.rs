//! Finds where a standby's WAL ends.
//!
//! A standby that has restarted reports too low a position until it has replayed its own `pg_wal`, and Postgres
//! has no function for "replay has finished". The startup process shows it by sleeping between attempts to find
//! more WAL.

use super::sample::Recovery;
use nodectl_model::database::protocol::{Fork, Lsn};
use std::time::Duration;

/// Received WAL that replay leaves alone for this long, which is three attempts, is an incomplete record.
const INCOMPLETE_AFTER: Duration = Duration::from_millis(300);
/// It must also be seen this often, because time passes while a container is frozen.
const INCOMPLETE_SAMPLES: u32 = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Timeline {
    pub history: Vec<Fork>,
    /// The highest number among the history files, which the WAL need not have reached.
    pub newest_file: u32,
}

/// The final position of a standby that has no upstream.
#[derive(Clone, Debug)]
pub(crate) struct End {
    pub timeline: Timeline,
    pub position: Lsn,
    pub found_at: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Replay {
    pub end: Option<End>,
    /// The received and replayed positions that the other fields are about.
    positions: (Lsn, Lsn),
    first_waited_at: Duration,
    waiting_samples: u32,
    timeline: Option<Timeline>,
}

impl Replay {
    pub fn observe(&mut self, recovery: &Recovery, now: Duration) {
        let positions = (recovery.received, recovery.replayed);
        let can_receive = recovery.has_upstream || recovery.has_receiver;
        if can_receive || positions != self.positions {
            *self = Self { positions, ..Self::default() };
        }
        if can_receive || !recovery.is_waiting || self.end.is_some() {
            return;
        }

        if self.waiting_samples == 0 {
            self.first_waited_at = now;
        }
        self.waiting_samples = self.waiting_samples.saturating_add(1);

        let is_rest_incomplete =
            self.waiting_samples >= INCOMPLETE_SAMPLES && now >= self.first_waited_at + INCOMPLETE_AFTER;
        if recovery.replayed >= recovery.received || is_rest_incomplete {
            let position = recovery.replayed;
            self.end = self.timeline.clone().map(|timeline| End { timeline, position, found_at: now });
        }
    }

    /// The timeline is read between two equal samples, over a new connection. Postgres accepts that connection
    /// only after it has passed an earlier reload on, so the second sample cannot precede the fence.
    pub fn needs_timeline(&self) -> bool {
        self.waiting_samples > 0 && self.timeline.is_none()
    }

    pub fn set_timeline(&mut self, timeline: Timeline) {
        self.timeline = Some(timeline);
    }
}
