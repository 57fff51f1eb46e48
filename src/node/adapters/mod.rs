//! Implementations of other modules' traits, which connect those modules to each other.

pub(super) mod gate;
pub(super) mod host;
pub(super) mod images;
pub(super) mod remote;
pub(super) mod secrets;
pub(super) mod store;
pub(super) mod transfer;
pub(super) mod wiring;
