//! Commands in instances, and their logs.

pub(crate) mod instances;
pub mod logs;
pub(crate) mod restarting;
mod sidecars;
