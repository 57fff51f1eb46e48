//! Backup files: the cluster's state and keys, encrypted to the operator's recovery key. `raft`
//! serializes the state and `pki` owns the keys; this module provides the container format.
//!
//! ```text
//! "nodectl-backup 1\n" · length · header (readable) · { length · sealed piece } … the last, marked
//! ```
//! The chunks form one HPKE stream (RFC 9180) that is bound to the header, so modifying, omitting, reordering
//! or truncating them is detected.

#[cfg(target_os = "linux")]
pub mod archive;
mod file;
mod jobs;
mod key;
pub mod layout;
pub mod pipe;
pub mod sections;
#[cfg(test)]
mod tests;

pub use file::{Error, Opened, SUFFIX, Sealed, write};
pub use key::{KeyError, Recipient, RecoveryKey};
