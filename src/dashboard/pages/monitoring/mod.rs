//! The pages for load, logs, events and alerts.

pub(super) mod activity;
pub(super) mod alerts;
pub(super) mod audit;
pub(super) mod history;
pub(super) mod logs;
pub(super) mod usage;
