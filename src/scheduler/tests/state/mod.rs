//! Tests of the model's rules that need placed instances, and therefore the scheduler.

mod configs;
mod dependencies;
mod dependency_requests;
mod deploys;
mod dns;
mod host_claims;
mod image_retention;
mod internal_names;
mod kept_layers;
mod kept_secrets;
mod network_policy;
mod operations;
mod outside;
mod platforms;
mod projections;
mod projects;
mod restore_points;
mod reverts;
mod rewinds;
mod secrets;
mod self_service;
mod storage_quotas;
mod task_volumes;
mod tenants;
mod uptests;
mod volume_use;
