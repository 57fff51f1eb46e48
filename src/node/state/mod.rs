//! Brings the cluster state to this node's agent and proxy: from Raft on a server, and from the projection
//! stream on a worker. Start with `source.rs`.

pub mod publish;
pub(crate) mod source;
pub(crate) mod worker;
