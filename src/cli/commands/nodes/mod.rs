//! Commands that create and operate a cluster.

pub(in crate::cli) mod addresses;
pub(in crate::cli) mod backup;
pub(in crate::cli) mod chaos;
pub(in crate::cli) mod cluster;
pub(in crate::cli) mod dev;
pub(in crate::cli) mod devcluster;
pub(in crate::cli) mod doctor;
pub(in crate::cli) mod enrol;
pub(in crate::cli) mod login;
pub(in crate::cli) mod node;
pub(in crate::cli) mod rebalance;
pub(in crate::cli) mod service;
pub(in crate::cli) mod token;
pub(in crate::cli) mod upgrade;
