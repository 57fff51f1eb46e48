//! A container's root file system and the mounts inside it.

pub(crate) mod executables;
#[cfg(test)]
mod fidelity;
pub(super) mod host_paths;
pub(super) mod inner_mounts;
pub(crate) mod layer_files;
pub(super) mod masks;
pub(super) mod mount_identity;
pub(super) mod mounts;
mod placeholders;
pub(super) mod remove;
pub(super) mod rootdir;
pub(super) mod staging;
mod sync;
pub mod users;
pub(super) mod volume_content;
