//! Backup repositories in the restic format, in a directory, an S3 bucket or any other [`Files`].
//!
//! ```text
//!  capture ─▶ archive ─▶ rustic_core ─▶ backend ─▶ store: directory or S3
//!  check, repair, prune ──────┘          lock ───────┤
//!  restore ─▶ blobs ─────────────────────────────────┘
//! ```
//!
//! Every call blocks. rustic_core chunks, packs and prunes. This crate reads and writes the volume's files
//! itself, because rustic_core opens them by path and skips those that it cannot read. Start with
//! [`back_up`].

#![forbid(unsafe_code)]

mod archive;
mod backend;
mod blobs;
mod capture;
mod check;
mod error;
mod key;
mod lock;
mod pack;
mod parallel;
pub mod postgres;
pub mod priority;
mod prune;
mod repair;
mod repository;
mod restore;
#[cfg(test)]
#[path = "../../tests/support/skipped.rs"]
mod skipped;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod walk;

pub use capture::stream::{Captured, Copies, Visit, capture};
pub use capture::{NoWriters, Options, Pause, Source, Writers, back_up};
pub use check::Verification;
pub use error::Error;
pub use key::Key;
pub use prune::{Pruned, Retention};
pub use repository::Repository;
pub use restore::DUMP_FILE;
pub use snapshot::{Consistency, Snapshot};
pub use store::{Directory, Files, Progress, S3Settings, Store, TEMPORARY, check_path};
