//! The durable, replicated store. Every change is proposed, logged, committed and then applied,
//! whether there is one server or five.
//!
//! ```text
//! propose ─► openraft ─► log.rs ─► writer.rs ─► parts.rs (wal/, metadata_store.rs), watermark.rs
//!                │ committed         one sync for all who wait
//!                ▼
//!           machine.rs ─► ClusterState::apply ─► hub.rs ─► view, subscribe
//!                └─► snapshot_store.rs ─► snapshot.rs (files)
//! ```
//!
//! The meaning of a change is in `model`, authorization in `api`, and the decision to propose it in
//! `controller`. Start with `handle.rs`, `propose.rs` and `reads.rs`, then `open.rs`; `recover.rs` lists the
//! corruption checks.

mod batch;
mod error;
mod forward;
mod handle;
mod heartbeats;
mod hub;
mod leader_monitor;
mod machine;
mod network;
mod offline;
mod open;
mod pace;
mod propose;
mod reads;
mod serve;
mod silent_leader;
#[cfg(test)]
#[path = "../../tests/support/skipped.rs"]
mod skipped;
mod storage;
#[cfg(test)]
mod tests;
pub mod transitions;
mod types;
mod wal;

pub use error::{Error, ProposeError, ReadError, is_full};
pub use handle::{Handle, Leadership, Metrics};
pub use hub::{Closed, Subscription, View};
pub use offline::{After, Seed, Survivor, examine, seed};
pub use open::open;
pub use propose::COMMAND_BYTES_MAX;
pub use serve::Service;
pub use storage::snapshot::{read_view, write_view};
pub use types::Member;

use nodectl_pki::StorageKey;
use nodectl_pki::mesh::Dialer;
use std::path::PathBuf;
use std::time::Duration;

/// The store's location and settings.
#[derive(Clone)]
pub struct Config {
    /// A dedicated directory, created if missing and used by one process at a time.
    pub dir: PathBuf,
    /// Encrypts the log and the snapshots. Only tests and benchmarks have none.
    pub key: Option<StorageKey>,
    /// This server's RaftId. A new store records it; an existing store must match it.
    pub raft_id: u64,
    /// Whether a new store starts its own cluster. Otherwise it waits for a leader to add it.
    pub bootstrap: bool,
    /// This server's address and node id, as its peers see them.
    pub member: Member,
    /// Connects to peers; `None` in a cluster without networking.
    pub dialer: Option<Dialer>,
    /// Entries between snapshots; the log keeps up to twice as many.
    pub snapshot_every_entries: u64,
    /// Bytes of commands between snapshots, regardless of the entry count.
    pub snapshot_every_bytes: u64,
    /// Size of one log segment file, preallocated on creation.
    pub segment_bytes: u64,
    pub heartbeat_interval: Duration,
    /// The minimum election timeout; the maximum is twice this.
    pub election_timeout: Duration,
}

impl Config {
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            key: None,
            raft_id: 1,
            bootstrap: true,
            member: Member::default(),
            dialer: None,
            // A start replays at most twice this: well under a second.
            snapshot_every_entries: 10_000,
            snapshot_every_bytes: 32 << 20,
            segment_bytes: 8 << 20,
            // A heartbeat must be answered within its interval; this allows round trips of 100 ms.
            heartbeat_interval: Duration::from_millis(125),
            election_timeout: Duration::from_millis(250),
        }
    }
}
