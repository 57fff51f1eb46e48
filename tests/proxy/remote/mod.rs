//! Requests and connections that pass through the proxy of another node.

mod hop_faults;
pub(super) mod hop_gates;
mod hop_identity;
mod hops;
mod many_peers;
mod slow_links;
mod tcp_hops;
mod windows;
