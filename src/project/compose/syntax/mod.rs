//! The syntax of Compose files: YAML, variables and the merging of files.

pub(crate) mod canonical;
pub(super) mod env_file;
pub(super) mod indentation;
pub(crate) mod interpolate;
pub(super) mod merge;
pub(crate) mod yaml;
