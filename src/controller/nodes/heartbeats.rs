//! The heartbeats that a server has received. `api` records them, and the leader's loops read them.

use nodectl_model::ids::NodeId;
use nodectl_model::routes::counted::Sums;
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// Each node's last heartbeat. Kept in memory, not in the Raft log; only the leader's copy matters.
#[derive(Clone, Debug, Default)]
pub struct Heartbeats {
    beats: Arc<Mutex<BTreeMap<NodeId, Heartbeat>>>,
    /// Each node's latest request counts that have not been taken yet.
    counted: Arc<Mutex<BTreeMap<NodeId, Sums>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    pub at: Instant,
    /// The sender's wall clock at that time.
    pub wall: Timestamp,
}

impl Heartbeat {
    /// Estimates the sender's wall clock at `now`. Uses the local monotonic clock, because the local wall
    /// clock may be set at any moment.
    pub fn clock(&self, now: Instant) -> Timestamp {
        self.wall.saturating_add(now.saturating_duration_since(self.at))
    }
}

impl Heartbeats {
    pub fn record(&self, node: NodeId, wall_ms: u64) {
        let beat = Heartbeat { at: Instant::now(), wall: Timestamp::from_unix_ms(wall_ms) };
        self.beats.lock().expect("no panic while it is locked").insert(node, beat);
    }

    /// Records the cumulative request counts of a node's proxy.
    pub fn record_counts(&self, node: NodeId, sums: Sums) {
        self.counted.lock().expect("no panic while it is locked").insert(node, sums);
    }

    /// Takes the counts received since the last call.
    pub fn take_counted(&self) -> BTreeMap<NodeId, Sums> {
        std::mem::take(&mut *self.counted.lock().expect("no panic while it is locked"))
    }

    pub fn all(&self) -> BTreeMap<NodeId, Heartbeat> {
        self.beats.lock().expect("no panic while it is locked").clone()
    }

    pub fn last(&self, node: NodeId) -> Option<Heartbeat> {
        self.beats.lock().expect("no panic while it is locked").get(&node).copied()
    }

    /// Milliseconds since each node's last heartbeat.
    pub fn ages(&self) -> BTreeMap<NodeId, u64> {
        let age = |beat: &Heartbeat| u64::try_from(beat.at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.all().iter().map(|(node, beat)| (*node, age(beat))).collect()
    }

    pub fn forget(&self, keep: impl Fn(NodeId) -> bool) {
        self.beats.lock().expect("no panic while it is locked").retain(|node, _| keep(*node));
    }
}
