//! The container network, its firewall, and the proxy's public listeners.

pub(crate) mod bridge;
pub(crate) mod egress;
pub(crate) mod ingress;
