//! Backups: the cluster's state and its keys in one file, sealed to a recovery key that only its
//! operator has. What is in the state is `raft`'s to write and read, whose keys they are `pki`'s;
//! here is the file around them.
//!
//! ```text
//! "nodectl-backup 1\n" · length · header (readable) · { length · sealed piece } … the last, marked
//! ```
//! The pieces are one HPKE stream (RFC 9180): none can be changed, left out, moved, or cut off
//! at the end without its being noticed, and the header is bound to them.

pub(crate) mod archive;
mod file;
mod key;
pub(crate) mod pipe;
pub(crate) mod sections;
#[cfg(test)]
mod tests;

pub use file::{Error, Opened, SUFFIX, Sealed, write};
pub use key::{KeyError, Recipient, RecoveryKey};
