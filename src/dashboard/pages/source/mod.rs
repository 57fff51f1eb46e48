//! The pages for builds and their sources.

pub(super) mod builds;
pub(super) mod connections;
pub(super) mod git_push;
pub(super) mod stacks;
