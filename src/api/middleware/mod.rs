//! Layers that every request passes through.

pub(super) mod access;
pub(super) mod panics;
pub(super) mod revocation;
