//! Checks whether a node's port accepts TCP connections. The kernel completes the handshake, so a
//! busy node passes, and a failure points at a firewall, a route or a wrong address.

use super::dial::first_of;
use nodectl_model::cluster::members::Timing;
use std::time::Duration;
use tokio::net::TcpStream;

/// Long enough for one lost SYN on a LAN, and for three on a WAN.
pub fn timeout_for(timing: Timing) -> Duration {
    Duration::from_secs(if timing == Timing::Wan { 8 } else { 2 })
}

/// Whether any of `addresses` (`IP:PORT`) accepts a connection in time.
pub async fn is_open(addresses: &[String], timeout: Duration) -> bool {
    first_of(addresses, timeout, TcpStream::connect).await.is_ok()
}

/// The text of a `node-unreachable` finding.
pub fn unreachable_at(addresses: &[String]) -> String {
    format!("cannot be reached by other nodes at {}", addresses.join(" and "))
}
