//! The invariants of where instances are placed.

pub(super) mod avoided;
pub(super) mod capacity;
pub(super) mod closed_nodes;
pub(super) mod doubles;
pub(super) mod preemption;
