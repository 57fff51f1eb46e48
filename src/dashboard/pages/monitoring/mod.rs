//! The pages for load, logs, events and alerts.

pub(super) mod activity;
pub(super) mod alerts;
pub(super) mod audit;
mod audit_sentence;
pub(super) mod incidents;
pub(super) mod logs;
mod period;
pub(super) mod queues;
pub(super) mod requests;
pub(super) mod sidecars;
pub(super) mod usage;
