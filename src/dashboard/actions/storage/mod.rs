//! The actions on databases, volumes and backups.

mod backup_store;
mod databases;
mod volumes;

pub(super) const TABLES: &[&[super::Action]] = &[backup_store::ACTIONS, databases::ACTIONS, volumes::ACTIONS];
