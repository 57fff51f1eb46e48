//! Commands that show usage and alerts.

pub(in crate::cli) mod alert;
pub(in crate::cli) mod dashboard;
pub(in crate::cli) mod top;
