//! Implementations of other modules' traits, which connect those modules to each other.

pub(crate) mod gate;
pub(crate) mod host;
pub(crate) mod images;
pub(crate) mod remote;
pub(crate) mod secrets;
pub(crate) mod store;
pub(crate) mod wiring;
