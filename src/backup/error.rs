//! The failures of this crate. Their messages are for users, and contain no secrets.

use std::fmt::Display;
use std::io;
use std::path::Path;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Causes are kept as text, so that every thread which meets a failed store can report the first failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("the backup store {store} denied access ({cause}): check the credentials and their permissions")]
    Credentials { store: String, cause: String },
    #[error("wrong key for the backups in {repository}: they were made with another password")]
    WrongKey { repository: String },
    #[error("the backup store {store} is missing: {cause}")]
    NoStore { store: String, cause: String },
    #[error(
        "the backup store {store} belongs to another cluster, or a cluster that was restored from it has taken it over"
    )]
    ForeignStore { store: String },
    #[error("could not reach the backup store {store}: {cause}")]
    Unreachable { store: String, cause: String },
    #[error("the backup store {store} is full ({cause}): free some space, or keep fewer backups")]
    Full {
        store: String,
        cause: String,
        /// The built-in store's share of its disk, if that is the limit that it has reached.
        exceeded_share_bytes: Option<u64>,
    },
    /// A file exists, so it is not damage, but the store does not hand it out.
    #[error("a file in the backup store {store} cannot be read now: {cause}")]
    Unavailable { store: String, cause: String },
    #[error("the backup store {store} protects a file from being changed ({cause})")]
    Protected { store: String, cause: String },
    #[error("the backups in {repository} are corrupt: {cause}")]
    Corrupt { repository: String, cause: String },
    #[error("the backups in {repository} are locked by {holder}: try again when it has finished")]
    Locked { repository: String, holder: String },
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Failed(String),
}

impl Error {
    /// For `map_err` on an operation on a local file.
    pub(crate) fn file<'a, E: Into<io::Error>>(action: &'a str, path: &'a Path) -> impl Fn(E) -> Self + 'a {
        // An app chooses the names, so control characters are escaped.
        move |error| Self::Failed(format!("could not {action} {path:?}: {}", error.into()))
    }

    pub(crate) fn failed(error: impl Display) -> Self {
        Self::Failed(error.to_string())
    }
}
