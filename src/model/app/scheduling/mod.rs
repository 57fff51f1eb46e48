//! How many instances run, where, and with which priority.

pub mod autoscale;
pub mod placement;
#[doc(hidden)]
pub mod priority;
#[doc(hidden)]
pub mod schedule;
