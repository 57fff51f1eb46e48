//! A private network between several machines that are simulated on one host.

pub(super) mod slow;
pub mod wires;
