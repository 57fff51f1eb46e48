//! Deploying, configuring, checking and scaling apps.

mod answers;
mod autoscale;
mod bombs;
mod controls;
mod deploys;
mod edits;
mod health;
mod jobs;
mod previews;
mod probes;
mod scheduling;
mod secret_variables;
mod secrets;
mod sidecars;
mod task_volumes;
pub(super) mod tasks;
mod uptests;
mod wire;
