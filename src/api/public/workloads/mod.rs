//! Apps, with their releases, configuration, instances and volumes.

pub(crate) mod access;
pub(crate) mod apps;
pub(crate) mod configuration;
pub(crate) mod redact;
pub(crate) mod rollout;
pub(crate) mod status;
pub(crate) mod storage;
pub(crate) mod target;
