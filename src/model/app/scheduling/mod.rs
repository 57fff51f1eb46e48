//! How many instances run, where, and with which priority.

pub mod autoscale;
pub mod placement;
pub mod priority;
pub mod schedule;
