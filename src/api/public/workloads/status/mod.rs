//! An app's status, with its problems and their explanation.

mod callers;
mod evidence;
pub(super) mod exposure;
pub(super) mod findings;
pub(crate) mod show;
pub(super) mod watch;
pub(crate) mod why;
