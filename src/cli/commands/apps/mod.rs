//! Commands that inspect and operate apps.

mod access_log;
pub(in crate::cli) mod app;
pub(in crate::cli) mod config;
pub(in crate::cli) mod events;
pub(in crate::cli) mod exec;
pub(in crate::cli) mod job;
pub(in crate::cli) mod lifecycle;
pub(in crate::cli) mod logs;
pub(in crate::cli) mod scale;
pub(in crate::cli) mod secret;
pub(in crate::cli) mod status;
pub(in crate::cli) mod task;
pub(in crate::cli) mod uptest;
pub(in crate::cli) mod volume;
pub(in crate::cli) mod volume_data;
pub(in crate::cli) mod why;
