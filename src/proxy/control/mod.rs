//! The control socket between a node and its proxy, and the proxy process's life cycle.

pub(super) mod callers;
pub(super) mod changed_entries;
pub(super) mod convert;
pub(super) mod descriptors;
pub(super) mod dialer;
mod gate;
pub(super) mod handover;
pub(super) mod link;
pub(super) mod listen;
pub(super) mod server;
pub(super) mod sockets;
pub(super) mod spawn;
pub(super) mod supervisor;
pub(super) mod wire;
