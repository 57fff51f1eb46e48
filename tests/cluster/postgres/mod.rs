//! Postgres databases on one node. `failover` tests several members.

mod access;
mod commands;
mod members;
pub(super) mod upkeep;
