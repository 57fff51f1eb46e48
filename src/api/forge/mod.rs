//! Deploys from a forge (GitHub, GitLab or Gitea), and previews of its pull requests.
//!
//! ```text
//! webhook.rs ─► a mark in the state ─┐
//!                          a timer ──┴─► observe.rs ─► plan.rs ─► job.rs ─► git::Fetched::deploy
//!                                        asks the forge   pure     one for the branch, one per pull request
//! ```
//!
//! A webhook only says that the forge is worth a look, so its content, its order and its loss do not matter.
//! `leader.rs` runs the loops, and `records.rs` has their state. Every deploy of a preview passes `confine.rs`.

pub(crate) mod access;
pub(crate) mod client;
pub(crate) mod confine;
pub(crate) mod database;
pub(crate) mod grants;
mod job;
pub(crate) mod leader;
mod observe;
pub(crate) mod paths;
mod plan;
pub(crate) mod previews;
pub(crate) mod records;
mod rename;
pub(crate) mod webhook;

use crate::{Fault, git};

impl From<git::Error> for Fault {
    fn from(error: git::Error) -> Self {
        let message = error.to_string();
        match error {
            git::Error::Denied(_) | git::Error::Refused(_) => Fault::Invalid(message),
            git::Error::Busy(_) | git::Error::GitMissing => Fault::Conflict(message),
            git::Error::Io(cause) => Fault::Internal(format!("could not run git: {cause}")),
        }
    }
}
