//! Deploys, edits and rollbacks of apps and projects, and the rules that they pass.

mod batch;
mod config;
mod edits;
mod environments;
mod exposed_routes;
mod findings;
mod plan_builds;
mod project_changes;
mod projects;
mod releases;
mod rollbacks;
mod route_changes;
mod sidecars;
