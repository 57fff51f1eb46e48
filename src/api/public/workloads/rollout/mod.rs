//! Deploys, rollbacks and their plans, with their inputs and checks. Start with `deploy.rs`, and then `rules`.

pub(super) mod assumed;
mod baselines;
pub(super) mod batch;
pub(crate) mod deploy;
pub(crate) mod deploy_source;
mod exited;
mod file_values;
pub(super) mod identical;
mod image_volumes;
pub(crate) mod moved_tags;
pub(super) mod patch;
pub mod plan;
pub(crate) mod prepare;
pub(crate) mod redeploy;
pub mod refusals;
pub(crate) mod releases;
pub(crate) mod reports;
pub(crate) mod rollback_target;
pub(crate) mod route_change;
pub(crate) mod rules;
mod sidecar_images;
pub(super) mod site_rollback;
mod unbuilt;
pub(crate) mod viewer_plan;
mod visits;
pub(super) mod waits;
