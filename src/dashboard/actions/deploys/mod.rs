//! The actions that deploy from a source, and their builds.

mod builds;
mod connection;
mod deploy;
pub(super) mod projects;
mod redeploy;
mod repository;
mod stacks;

pub(super) const TABLES: &[&[super::Action]] = &[
    builds::ACTIONS,
    connection::ACTIONS,
    deploy::ACTIONS,
    projects::ACTIONS,
    redeploy::ACTIONS,
    repository::ACTIONS,
    stacks::ACTIONS,
];
