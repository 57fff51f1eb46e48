//! Apps, with their releases, configuration, instances and volumes.

pub(in crate::api) mod apps;
pub(in crate::api) mod capacity;
pub(in crate::api) mod config;
pub(in crate::api) mod deploy;
pub(in crate::api) mod instances;
pub(in crate::api) mod logs;
pub(in crate::api) mod plan;
pub(in crate::api) mod privileges;
mod redact;
pub(in crate::api) mod redeploy;
pub(in crate::api) mod releases;
pub(in crate::api) mod secrets;
pub(in crate::api) mod show;
pub(in crate::api) mod target;
pub(in crate::api) mod volume_data;
pub(in crate::api) mod volumes;
mod watch;
pub(in crate::api) mod why;
