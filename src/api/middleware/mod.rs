//! Layers that every request passes through.

pub(super) mod access;
mod completion;
pub(super) mod lists;
pub(super) mod open_streams;
pub(super) mod panics;
mod request_id;
pub(super) mod revocation;
