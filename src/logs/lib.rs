//! Application logs: compressed storage, retention, search and the encodings of sinks.
//!
//! ```text
//!   shim ──► spool files ──► Archive ──► Search ──► Merge (on the server that was asked)
//!   proxy's access log ────►    │  └───► Outbox ──► syslog, OTLP, Loki
//!                               └──────► a server's Archive, as a copy
//! ```
//!
//! Everything here is synchronous, and takes the time as an argument. Start with `archive.rs`.

#![forbid(unsafe_code)]

mod archive;
mod block;
mod copy;
mod merge;
mod pattern;
mod query;
mod redact;
mod refill;
mod requests;
mod retention;
mod search;
mod segment;
pub mod sink;
mod spool;
mod stream;
#[cfg(test)]
mod tests;

pub use archive::{Archive, Instance};
pub use block::{Channel, Line, Source};
pub use copy::{CopyInfo, CopyPositions};
pub use merge::{Merge, Surplus};
pub use pattern::{Matcher, Pattern};
pub use query::{Gap, Query, RequestFilter, Summary, Tail, TailScope};
pub use redact::KnownSecrets;
pub use requests::{RequestClass, Requests};
pub use retention::{Disk, Limits, Policy};
pub use search::{Page, Search, TAIL_LINES_MAX};

use serde::{Deserialize, Serialize};

pub const NANOS_PER_MS: u64 = 1_000_000;

/// The cluster's log settings for one node.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    pub policy: Policy,
    pub sinks: Vec<(sink::Sink, sink::Endpoint)>,
    /// The tenants whose access logs a sink ships, each with the time from which it does.
    pub access_log_tenants: std::collections::BTreeMap<String, u64>,
    /// The id of the server that keeps a copy of this node's last minutes.
    pub copy_to: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The caller's input is wrong.
    #[error("{0}")]
    Invalid(String),
    #[error("the node is still recovering its logs after a power cut")]
    Refilling,
    #[error("could not use the log archive: {0}")]
    Io(#[from] std::io::Error),
}

/// Continues after a panic elsewhere: a fault in one search must not stop collection.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
