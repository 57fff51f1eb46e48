//! Commands that create and operate a cluster.

pub(crate) mod add;
pub(crate) mod addresses;
pub(crate) mod backup;
mod bundle;
pub(crate) mod chaos;
pub(crate) mod cluster;
pub(crate) mod dev;
pub(crate) mod devcluster;
pub(crate) mod doctor;
pub(crate) mod enrol;
pub(crate) mod keys;
pub(crate) mod login;
pub(crate) mod node;
mod own_leave;
pub(crate) mod rebalance;
pub(crate) mod reboot;
pub(crate) mod records;
mod restart;
pub(crate) mod restore;
pub(crate) mod rotate_keys;
pub(crate) mod service;
pub(crate) mod show;
mod stranding;
pub(crate) mod subnets;
pub(crate) mod sudo;
pub(crate) mod token;
pub(crate) mod upgrade;
