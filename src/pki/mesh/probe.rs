//! Checks whether a node's port accepts TCP connections. The kernel completes the handshake, so a
//! busy node passes, and a failure points at a firewall, a route or a wrong address.

use super::dial::first_of;
use futures_util::stream::{FuturesUnordered, StreamExt};
use nodectl_model::cluster::members::Timing;
use nodectl_model::cluster::node::absence::Contact;
use socket2::{Domain, Socket, Type};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;

/// Connection attempts for each address in [`contact`]. The kernel would repeat a lost SYN only after a second.
const ATTEMPTS: u32 = 4;

/// Long enough for one lost SYN on a LAN, and for three on a WAN.
pub fn timeout_for(timing: Timing) -> Duration {
    Duration::from_secs(if timing == Timing::Wan { 8 } else { 2 })
}

/// Whether any of `addresses` (`IP:PORT`) accepts a connection in time.
pub async fn is_open(addresses: &[String], timeout: Duration) -> bool {
    first_of(addresses, timeout, TcpStream::connect).await.is_ok()
}

/// Tries all of `addresses` several times, until one accepts or `window` has passed. Only the two kernels
/// take part, so the result holds however late this process or the other one is scheduled.
pub async fn contact(addresses: &[String], window: Duration) -> Contact {
    let parsed: Result<Vec<SocketAddr>, _> = addresses.iter().map(|address| address.parse()).collect();
    let Some(addresses) = parsed.ok().filter(|all| !all.is_empty()) else { return Contact::Unknown };

    // The last attempt still has a quarter of the window for its answer.
    let mut attempts = FuturesUnordered::new();
    for start in (0..ATTEMPTS).map(|number| window / ATTEMPTS * number) {
        for address in &addresses {
            attempts.push(attempt(*address, start, window - start));
        }
    }

    let mut contact = Contact::Failed;
    while let Some(result) = attempts.next().await {
        match result {
            Ok(()) => return Contact::Accepted,
            Err(error) if is_remote(&error) => {}
            Err(_) => contact = Contact::Unknown,
        }
    }
    contact
}

async fn attempt(address: SocketAddr, delay: Duration, timeout: Duration) -> io::Result<()> {
    tokio::time::sleep(delay).await;

    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    if let Err(error) = socket.connect(&address.into())
        && error.raw_os_error() != Some(libc::EINPROGRESS)
    {
        return Err(error);
    }

    // The time counts from the SYN, and the socket's state decides: a late wake-up is not a missing answer.
    let stream = TcpStream::from_std(socket.into())?;
    let _ = tokio::time::timeout(timeout, stream.writable()).await;
    match stream.take_error()? {
        // The handshake was complete before the reset.
        Some(error) if matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => Ok(()),
        Some(error) => Err(error),
        None => stream.peer_addr().map(drop).map_err(|_| ErrorKind::TimedOut.into()),
    }
}

/// Whether the error is about the other host or the path to it, unlike a lack of descriptors or ports here.
fn is_remote(error: &io::Error) -> bool {
    use ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};

    matches!(error.kind(), ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut)
}

/// The text of a `node-unreachable` finding.
pub fn unreachable_at(addresses: &[String]) -> String {
    format!("cannot be reached by other nodes at {}", addresses.join(" and "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    const WINDOW: Duration = Duration::from_millis(40);

    /// A port that refuses connections until `listen` is called.
    fn bound() -> (Socket, String) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap().to_string();
        (socket, address)
    }

    #[tokio::test]
    async fn one_listening_port_is_enough_although_its_process_never_accepts() {
        let ((_node, node_address), (proxy, proxy_address)) = (bound(), bound());
        let addresses = [node_address, proxy_address];
        assert_eq!(contact(&addresses, WINDOW).await, Contact::Failed);

        proxy.listen(16).unwrap();
        assert_eq!(contact(&addresses, WINDOW).await, Contact::Accepted);
    }

    #[tokio::test]
    async fn a_prober_that_is_not_scheduled_for_the_whole_window_still_connects() {
        let (socket, address) = bound();
        socket.listen(16).unwrap();
        let addresses = [address];

        let mut probe = pin!(contact(&addresses, WINDOW));
        let stall = async { std::thread::sleep(WINDOW * 2) };
        assert_eq!(tokio::join!(&mut probe, stall).0, Contact::Accepted);
    }

    #[tokio::test]
    async fn a_missing_or_invalid_address_is_no_evidence() {
        assert_eq!(contact(&[], WINDOW).await, Contact::Unknown);
        assert_eq!(contact(&["node-1".into()], WINDOW).await, Contact::Unknown);
    }
}
