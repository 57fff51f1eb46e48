//! Parses an app's ports, dependencies and visibility.

pub(super) mod network;
pub(super) mod public;
pub(in crate::manifest) mod tcp;
pub(super) mod udp;
