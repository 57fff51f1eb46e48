//! Deploys, rollbacks and their plans, with their inputs and checks. Start with `deploy.rs`.

pub(super) mod assumed;
mod baselines;
pub(super) mod batch;
pub mod capacity;
pub(super) mod command_output;
pub(crate) mod deploy;
pub(super) mod deploy_source;
pub(crate) mod exposed_routes;
pub(super) mod identical;
mod image_volumes;
pub(super) mod kills;
pub(crate) mod left_volumes;
pub(crate) mod moved_tags;
pub(super) mod patch;
pub mod plan;
pub(crate) mod privileges;
pub(crate) mod redeploy;
pub(crate) mod release_changes;
pub(crate) mod releases;
pub(super) mod restore_points;
pub(crate) mod reverted;
pub(crate) mod rollback_target;
pub(super) mod site_rollback;
pub(super) mod superseded;
mod task_volumes;
mod visits;
pub(super) mod waits;
