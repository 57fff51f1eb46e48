//! The services that operators call, grouped by subject.

pub(super) mod addresses;
pub(super) mod alerts;
pub(super) mod audit;
pub(super) mod backups;
pub(super) mod cluster;
pub(super) mod distribution;
pub(super) mod drills;
pub(super) mod edits;
pub(super) mod git;
pub(super) mod images;
pub(super) mod ingress;
pub(super) mod jobs;
pub(super) mod logs;
pub(super) mod network;
pub(super) mod prefetch;
pub(super) mod registry;
pub(super) mod routing;
pub(super) mod scope;
pub(super) mod sign_in;
pub(super) mod tasks;
pub(super) mod tenants;
pub(super) mod tunnels;
pub(super) mod upload;
pub(super) mod uptests;
pub(super) mod usage;
pub(super) mod workloads;
