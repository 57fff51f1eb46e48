//! The subnets of the bridge, and the addresses in them.

pub(super) mod cluster;
pub(super) mod layout;
pub(super) mod reservations;
pub(super) mod subnet;
