//! Deploys, rollbacks and their plans, with their inputs and checks. Start with `deploy.rs`.

pub(super) mod assumed;
mod baselines;
pub(super) mod batch;
pub(crate) mod deploy;
pub(super) mod deploy_source;
mod exited;
pub(super) mod identical;
mod image_volumes;
pub(crate) mod moved_tags;
pub(super) mod patch;
pub mod plan;
pub(crate) mod redeploy;
pub mod refusals;
pub(crate) mod releases;
pub(crate) mod reports;
pub(crate) mod rollback_target;
pub(crate) mod route_change;
pub(super) mod site_rollback;
mod unbuilt;
mod visits;
pub(super) mod waits;
