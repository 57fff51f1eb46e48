//! Runs that each concentrate on one feature.

mod absence;
mod bad_nodes;
pub(super) mod late_leases;
pub(super) mod lost_servers;
pub(super) mod operations;
mod priorities;
mod scale;
pub(super) mod volumes;
