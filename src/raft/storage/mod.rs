//! The store on disk: the log, its metadata and snapshots. `parts` combines them, and `wal` has the log's files.

pub(super) mod disk;
pub(super) mod encryption;
pub(super) mod envelope;
pub(super) mod log;
pub(super) mod metadata_store;
pub(super) mod parts;
pub(super) mod recover;
pub(super) mod snapshot;
pub(super) mod snapshot_store;
pub(super) mod watermark;
pub(super) mod writer;
