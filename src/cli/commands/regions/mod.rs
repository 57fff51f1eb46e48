//! Commands that address several clusters.

pub(in crate::cli) mod context;
pub(in crate::cli) mod pipeline;
