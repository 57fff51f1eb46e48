//! Runs that each concentrate on one feature.

mod absence;
mod bad_nodes;
mod priorities;
mod scale;
pub(super) mod volumes;
