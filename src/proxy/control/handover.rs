//! Retires a proxy that runs another build than its node. The node keeps the listening sockets, so
//! new clients queue for the successor while the old process finishes its requests in the background.

use super::link::Link;
use super::sockets::Sockets;
use super::wire;
use socket2::{SockFilter, SockRef};
use std::io;
use std::path::Path;
use std::time::Duration;

/// The default response timeout, so that ordinary requests finish.
const DRAIN: Duration = Duration::from_secs(60);
/// Time for a connection that was just accepted to send its first request before a drain closes it.
const FIRST_REQUEST_GRACE: Duration = Duration::from_millis(300);

/// Classic BPF over the TCP header: drops a segment with SYN set and ACK clear.
const DROP_SYN: [SockFilter; 5] = [
    SockFilter::new(0x30, 0, 0, 13),       // load the flags byte
    SockFilter::new(0x54, 0, 0, 0x12),     // keep SYN and ACK
    SockFilter::new(0x15, 0, 1, 0x02),     // unless it is SYN alone, skip one
    SockFilter::new(0x06, 0, 0, 0),        // drop
    SockFilter::new(0x06, 0, 0, u32::MAX), // accept
];

/// Identifies a build. Empty if the program is unreadable, in which case starting it reports why.
pub fn program_digest(program: &Path) -> String {
    let digest = |file| Ok(blake3::Hasher::new().update_reader(file)?.finalize().to_string());
    std::fs::File::open(program).and_then(digest).unwrap_or_default()
}

/// Tells the proxy that sent `hello` to stop accepting and to exit once it has drained.
pub async fn retire(link: &mut Link, hello: &wire::Hello, sockets: &Sockets) -> io::Result<()> {
    let shutdown = wire::Body::Shutdown(wire::Number { value: DRAIN.as_millis() as u64 });
    if !hello.program.is_empty() {
        return link.send(shutdown).await;
    }

    // A 0.1 proxy gives new connections no grace, so it must have none. Clients whose SYN is
    // dropped meanwhile send it again after a second.
    let _paused = Paused::new(sockets);
    tokio::time::sleep(FIRST_REQUEST_GRACE).await;
    link.send(shutdown).await?;
    tokio::time::sleep(FIRST_REQUEST_GRACE).await;

    Ok(())
}

/// Lets connections in again, also after a node that was killed in the middle of [`retire`].
pub fn resume(sockets: &Sockets) {
    for listener in sockets.http.iter().chain(&sockets.inside) {
        // Fails if there is no filter.
        let _ = SockRef::from(listener).detach_filter();
    }
}

/// Holds back new HTTP connections until it is dropped.
struct Paused<'a>(&'a Sockets);

impl<'a> Paused<'a> {
    fn new(sockets: &'a Sockets) -> Self {
        for listener in sockets.http.iter().chain(&sockets.inside) {
            if let Err(error) = SockRef::from(listener).attach_filter(&DROP_SYN) {
                tracing::debug!(%error, "could not pause a listener");
            }
        }
        Self(sockets)
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        resume(self.0);
    }
}
