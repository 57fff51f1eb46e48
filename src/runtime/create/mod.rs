//! Turns a runtime specification into a confined process that waits for its start.

pub(super) mod bundle;
pub(super) mod confine;
pub(super) mod forked;
pub(super) mod hooks;
pub(super) mod init;
pub(super) mod inside;
pub mod spec;
