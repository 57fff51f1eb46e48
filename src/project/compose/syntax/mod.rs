//! The syntax of Compose files: YAML, variables and the merging of files.

pub(super) mod canonical;
pub(super) mod env_file;
pub(super) mod indentation;
pub(super) mod interpolate;
pub(super) mod merge;
pub(super) mod yaml;
