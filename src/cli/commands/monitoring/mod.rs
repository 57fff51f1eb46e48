//! Commands that show usage and alerts.

pub(crate) mod alert;
pub(crate) mod dashboard;
pub(crate) mod top;
