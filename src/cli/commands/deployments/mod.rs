//! Commands that create releases and follow their rollouts.

pub(crate) mod apply;
mod build_plan;
pub(crate) mod choice;
pub(crate) mod consent;
mod data_rollback;
pub(crate) mod deploy;
pub(crate) mod deploy_method;
pub(crate) mod deploy_plan;
pub(crate) mod deploy_request;
pub(crate) mod deploy_source;
pub(crate) mod deploy_watch;
mod files;
pub(crate) mod frontend;
mod host_app;
pub(crate) mod host_command;
pub(crate) mod plan;
pub(crate) mod platforms;
pub(crate) mod preview;
pub(crate) mod redeploy;
pub(crate) mod releases;
mod rename;
pub(crate) mod repo;
pub(crate) mod site;
mod static_choice;
pub(crate) mod traffic;
pub(crate) mod unused;
pub(crate) mod validate;
