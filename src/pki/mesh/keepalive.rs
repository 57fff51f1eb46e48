//! Lets the kernel close a connection whose peer has lost power or its network, which ends the peer's streams.
//!
//! HTTP/2 pings would also disconnect a client that is only blocked, such as `nodectl logs -f | less`.

use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;

/// An idle connection is closed 30 seconds after the peer's last packet.
const IDLE: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(5);
const PROBES: u32 = 4;

pub(super) fn enable(stream: &TcpStream) -> io::Result<()> {
    let keepalive = TcpKeepalive::new().with_time(IDLE).with_interval(INTERVAL).with_retries(PROBES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Applies the same limit to unacknowledged data, during which the kernel sends no probes. It is only for nodes,
/// because it also closes the connection of a peer that has stopped reading.
#[cfg(target_os = "linux")]
pub(super) fn limit_retransmission(stream: &TcpStream) -> io::Result<()> {
    SockRef::from(stream).set_tcp_user_timeout(Some(IDLE + INTERVAL * PROBES))
}
