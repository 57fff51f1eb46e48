//! Commands that inspect and operate apps.

mod access_log;
pub(crate) mod app;
pub(crate) mod config;
pub(crate) mod copy;
pub(crate) mod edit;
pub(crate) mod events;
pub(crate) mod exec;
mod incidents;
pub(crate) mod job;
pub(crate) mod lifecycle;
pub(crate) mod logs;
pub(crate) mod maintenance;
pub(crate) mod open;
pub(crate) mod port_forward;
pub(crate) mod rename;
mod run_flags;
pub(crate) mod scale;
pub(crate) mod secret;
pub(crate) mod status;
pub(crate) mod task;
pub(crate) mod uptest;
pub(crate) mod volume;
pub(crate) mod volume_data;
pub(crate) mod volume_trash;
pub(crate) mod why;
