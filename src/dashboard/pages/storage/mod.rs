//! The pages for volumes, databases and backups.

pub(super) mod backup_store;
pub(super) mod backups;
pub(super) mod databases;
pub(super) mod volumes;
