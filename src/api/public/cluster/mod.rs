//! Nodes, membership, status and backups.

pub(in crate::api) mod backup;
pub(in crate::api) mod conditions;
pub(in crate::api) mod events;
pub(in crate::api) mod members;
pub(in crate::api) mod metrics;
pub(in crate::api) mod nodes;
pub(in crate::api) mod rebalance;
pub(in crate::api) mod simulate;
