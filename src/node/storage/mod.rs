//! A node's bulk data: image copies, transfers of volumes and images, and automatic backups.

pub(crate) mod backups;
pub(crate) mod images;
mod replicas;
pub(crate) mod transfer;
