//! Parses the keys for an app's data: volumes, their backups and standbys, and mounted files.

pub(super) mod backup;
pub(super) mod files;
pub mod image_volumes;
pub(super) mod standby;
pub(crate) mod volumes;
