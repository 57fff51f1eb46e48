//! A node's measurements: the metrics page, usage reports for autoscaling, and request counts for canaries.

pub(crate) mod counts;
pub(crate) mod page;
pub(crate) mod usage;
