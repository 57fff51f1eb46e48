//! Commands that show usage and alerts.

pub(crate) mod alert;
pub(crate) mod dashboard;
pub(crate) mod log_retention;
pub(crate) mod log_sink;
pub(crate) mod top;
