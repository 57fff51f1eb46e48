//! The actions on an app or a project that exists.

mod controls;
mod dependencies;
pub(super) mod edits;
mod jobs;
mod lifecycle;
mod project;
pub(super) mod variables;

pub(super) const TABLES: &[&[super::Action]] = &[
    controls::ACTIONS,
    dependencies::ACTIONS,
    edits::ACTIONS,
    jobs::ACTIONS,
    lifecycle::ACTIONS,
    project::ACTIONS,
    variables::ACTIONS,
];
