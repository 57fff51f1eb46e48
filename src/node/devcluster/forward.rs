//! Forwards connections from a host address to the proxy of a running machine, skipping proxies
//! that refuse. Established connections are not moved.

use super::machine::Machine;
use nodectl_base::{background, relay};
use nodectl_runtime::network::wires::Lag;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// The HTTP port of each node's proxy.
pub const HTTP_PORT: u16 = 80;
/// Short, because the network is local and a dead machine never responds.
const CONNECT_WITHIN: Duration = Duration::from_millis(500);
/// A slowed machine may lose the first packets, which are retransmitted after 1, 3 and 7 seconds.
const SLOWLY_WITHIN: Duration = Duration::from_secs(8);
/// Delay after a failed accept, such as a brief shortage of file descriptors.
const RETRY: Duration = Duration::from_millis(50);

/// Forwards connections to `port` on the machines for as long as it is polled.
pub async fn run(listener: TcpListener, machines: Vec<Machine>, port: u16) {
    let (machines, next) = (Arc::new(machines), Arc::new(AtomicUsize::new(0)));
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let (machines, first) = (machines.clone(), next.fetch_add(1, Ordering::Relaxed));
                background::spawn(async move { carry(stream, &machines, first, port).await });
            }
            Err(error) => {
                tracing::warn!(%error, "could not accept a connection");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

async fn carry(mut client: TcpStream, machines: &[Machine], first: usize, port: u16) {
    let Some(mut proxy) = connect(machines, first, port).await else { return };
    let _ = (client.set_nodelay(true), proxy.set_nodelay(true));
    if relay::copy(&mut client, &mut proxy, drop, drop).await.is_err() {
        tokio::join!(relay::reset(client), relay::reset(proxy));
    }
}

/// Tries each machine in turn, starting at index `first`.
async fn connect(machines: &[Machine], first: usize, port: u16) -> Option<TcpStream> {
    let order = (0..machines.len()).map(|step| &machines[(first + step) % machines.len()]);
    for machine in order.filter(|machine| machine.answers()) {
        let address = SocketAddr::from((machine.address, super::trial::port(port)));
        let within = if machine.lag() == Lag::default() { CONNECT_WITHIN } else { SLOWLY_WITHIN };
        if let Ok(Ok(stream)) = tokio::time::timeout(within, TcpStream::connect(address)).await {
            return Some(stream);
        }
    }
    None
}
