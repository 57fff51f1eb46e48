//! Errors from opening the store and proposing commands.

use nodectl_model::command::Rejection;
use std::path::{Path, PathBuf};

/// Why the store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Stored data is corrupt or missing. Nothing was changed.
    #[error(
        "the store in {} is damaged: {what}. nothing was changed. restore the data \
         directory from a backup; if this server has peers, move the directory away and join again as a \
         new server",
        .dir.display()
    )]
    Damaged { dir: PathBuf, what: String },
    /// A newer version wrote the store in a format that this one cannot read.
    #[error(
        "the store in {} was last written by nodectl {written_by}, and this is {}: {what}. \
         start nodectl {written_by} or newer with this data directory",
        .dir.display(), env!("CARGO_PKG_VERSION")
    )]
    Newer { dir: PathBuf, what: String, written_by: String },
    /// The store's layout was dropped before the first release that guarantees compatibility.
    #[error(
        "the store in {} was last written by nodectl {written_by}: {what}. start that \
         version with this data directory, or choose an empty one with --data-dir and deploy there",
        .dir.display()
    )]
    Older { dir: PathBuf, what: String, written_by: String },
    #[error(
        "the store in {} is in use by another nodectl: stop that one, or choose another --data-dir",
        .dir.display()
    )]
    Locked { dir: PathBuf },
    /// The store belongs to another server; using it would cast votes under that server's id.
    #[error(
        "the store in {} belongs to another server (id {found}; this is {wanted}). restore \
         this node's own store, or move this one away and restart to rejoin with an empty store",
        .dir.display()
    )]
    Foreign { dir: PathBuf, found: u64, wanted: u64 },
    #[error(
        "the disk is full: free some space where {} is, and start again (could not {what})",
        .dir.display()
    )]
    Full { dir: PathBuf, what: String },
    #[error("could not {what}")]
    Io {
        what: String,
        #[source]
        source: std::io::Error,
    },
    /// The store is intact, but the consensus engine did not start.
    #[error("could not start the replicated store: {0}")]
    Start(String),
}

impl Error {
    pub(super) fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Error {
        let what = what.into();
        move |source| Error::Io { what, source }
    }

    /// Converts the error to [`Error::Full`] if a full disk caused it.
    pub(super) fn or_full(self, dir: &Path) -> Error {
        let what = match &self {
            Error::Io { what, source } if is_out_of_space(source) => what.clone(),
            Error::Start(what) if is_full(what) => "write to the store".to_owned(),
            _ => return self,
        };
        Error::Full { dir: dir.to_owned(), what }
    }
}

/// Whether a storage error's text indicates a full disk or an exceeded quota.
pub fn is_full(cause: &str) -> bool {
    ["StorageFull", "QuotaExceeded", "No space left", "quota exceeded"]
        .iter()
        .any(|sign| cause.contains(sign))
}

pub(super) fn is_out_of_space(error: &std::io::Error) -> bool {
    is_full(&format!("{error:?} {error}"))
}

/// Why a proposed command failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// It was committed, and `apply` refused it: nothing changed.
    #[error("{0}")]
    Rejected(#[from] Rejection),
    /// This server is not the leader. Retry at `leader`, or shortly if there is none. This call wrote
    /// nothing.
    #[error("this server is not the leader{}", .leader.map(|id| format!(": server {id} is")).unwrap_or_default())]
    NoLeader {
        /// The leader's RaftId, if known.
        leader: Option<u64>,
    },
    /// Leadership changed while the command was in flight: it may or may not be applied.
    #[error(
        "the leader changed while the command was in progress: check whether it was applied, and try again"
    )]
    Unknown,
    /// Nothing was written: the leader cannot reach a majority of the servers.
    #[error("a majority of the servers is unreachable")]
    NoQuorum {
        /// RaftIds of the unreachable servers.
        missing: Vec<u64>,
    },
    #[error("the change is {size_bytes} bytes; the limit is {limit_bytes}")]
    TooLarge { size_bytes: u64, limit_bytes: u64 },
    /// Nothing was written: the cluster's feature level is too low. A retry helps only after an upgrade.
    #[error("{0}")]
    FeatureLevel(Rejection),
    #[error("the node is shutting down")]
    ShuttingDown,
    /// The store failed, and this node no longer participates in Raft.
    #[error("the store failed: {0}")]
    Storage(String),
}

/// Why a read could not be made linearizable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("this server is not the leader{}", .leader.map(|id| format!(": server {id} is")).unwrap_or_default())]
    NoLeader { leader: Option<u64> },
    /// A quorum did not confirm that this server still leads.
    #[error("a majority of the servers is unreachable: cannot serve a consistent read")]
    NoQuorum {
        /// RaftIds of the unreachable servers, if known.
        missing: Vec<u64>,
    },
    #[error("the node is shutting down")]
    ShuttingDown,
    #[error("the store failed: {0}")]
    Storage(String),
}
