//! Postgres databases on one node. `failover` tests several members.

mod access;
mod commands;
mod masks;
mod members;
mod shared;
pub(super) mod upkeep;
