//! Starts the leader's loops on a server.

pub(crate) mod alerts;
pub(crate) mod leading;
pub(crate) mod replicas;
pub(crate) mod store;
