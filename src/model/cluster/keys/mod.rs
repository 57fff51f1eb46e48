//! The cluster's keys: their rotation, and their wrapping on each node.

pub mod key_rotation;
pub(super) mod key_wrapping;
