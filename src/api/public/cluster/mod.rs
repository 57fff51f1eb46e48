//! Nodes, membership, status and backups.

pub mod backup;
mod backup_volumes;
pub(crate) mod conditions;
pub(crate) mod database_losses;
mod disks;
pub(crate) mod events;
mod keys;
pub mod members;
pub mod metrics;
pub(crate) mod nodes;
mod priorities;
pub mod rebalance;
mod records;
mod scrape;
pub(crate) mod simulate;
mod staying;
mod store_backup;
mod subnets;
