//! An app's status, with its problems and their explanation.

mod callers;
mod checks;
mod dependencies;
mod evidence;
pub(super) mod exposure;
pub(super) mod findings;
mod readiness;
mod scaling;
pub(crate) mod show;
mod sidecars;
pub(super) mod watch;
pub(crate) mod why;
