//! Closes a connection whose peer has lost power or its network, which ends the peer's streams.
//!
//! HTTP/2 pings would also disconnect a client that is only blocked, such as `nodectl logs -f | less`.

#[cfg(target_os = "linux")]
use super::socket_diag::unanswered_retries;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;

/// An idle connection is closed 30 seconds after the peer's last packet.
const IDLE: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(5);
const PROBES: u32 = 4;
/// Fewer unanswered retries in a row are ordinary packet loss.
const SILENT_RETRIES: u8 = 3;
/// At [`INTERVAL`], the same 30 seconds as for an idle connection.
const SILENT_POLLS: u32 = 6;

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

/// Completes when the peer has stopped acknowledging data, which the kernel would retransmit for 15 minutes. A
/// client that has only stopped reading still answers window probes, and so stays connected.
pub(super) fn peer_lost(stream: &TcpStream) -> impl Future<Output = ()> + use<> {
    let local = stream.local_addr();
    let peer = stream.peer_addr();
    async move {
        match (local, peer) {
            (Ok(local), Ok(peer)) => wait_for_silence(local, peer).await,
            // The connection is closed already, which its reader will see.
            _ => std::future::pending().await,
        }
    }
}

async fn wait_for_silence(local: SocketAddr, peer: SocketAddr) {
    let mut silent_polls = 0;
    while silent_polls < SILENT_POLLS {
        tokio::time::sleep(INTERVAL).await;
        match unanswered_retries(local, peer) {
            Ok(retries) if retries >= SILENT_RETRIES => silent_polls += 1,
            Ok(_) => silent_polls = 0,
            Err(error) => tracing::debug!(%peer, %error, "could not read the retry count of a connection"),
        }
    }
    tracing::info!(%peer, "closing a connection whose peer no longer acknowledges data");
}

#[cfg(not(target_os = "linux"))]
fn unanswered_retries(_local: SocketAddr, _peer: SocketAddr) -> io::Result<u8> {
    Err(io::ErrorKind::Unsupported.into())
}
