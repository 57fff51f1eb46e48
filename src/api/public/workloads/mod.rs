//! Apps, with their releases, configuration, instances and volumes.

pub(crate) mod apps;
mod batch;
pub(crate) mod build_secrets;
pub mod capacity;
mod command_output;
pub(crate) mod config;
pub(crate) mod copy_warnings;
pub(crate) mod deploy;
pub(crate) mod instances;
pub mod logs;
pub mod plan;
pub(crate) mod privileges;
pub(crate) mod redact;
pub(crate) mod redeploy;
pub(crate) mod release_changes;
pub(crate) mod releases;
pub mod secrets;
pub(crate) mod show;
mod superseded;
pub(crate) mod target;
pub(crate) mod volume_data;
mod volume_lifecycle;
mod volume_move;
pub(crate) mod volume_warnings;
pub mod volumes;
mod watch;
pub(crate) mod why;
