//! Parses the keys that decide how many instances run, and where.

pub(super) mod autoscale;
pub(super) mod placement;
pub(super) mod schedule;
