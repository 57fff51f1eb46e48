//! Connects the agent to this node's containers, proxy, secrets and leases.

pub(crate) mod gate;
pub(crate) mod leases;
pub(crate) mod secrets;
