//! The public and internal sockets passed to the proxy. The node owns them, so queued connections
//! survive a proxy restart.
//!
//! Containers connect to port 53 and to app addresses, and the firewall redirects them to ports on the
//! gateway address. The actual port numbers therefore do not matter, and a DNS server on the host that binds
//! port 53 on every address causes no conflict.

use super::{listen, wire};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;

/// The preferred port on the gateway address for connections to apps. If it is in use, any free port is used.
pub const INSIDE_PORT: u16 = 7402;
/// The preferred DNS port, with the same fallback.
pub const NAMES_PORT: u16 = 7403;

#[derive(Debug)]
pub struct Sockets {
    pub control: UnixListener,
    /// One socket per worker and address, grouped by address. The next two fields have the same layout.
    pub http: Vec<TcpListener>,
    pub hop: Vec<TcpListener>,
    /// Listeners for containers' connections to app addresses.
    pub inside: Vec<TcpListener>,
    /// Sockets for containers' DNS queries.
    pub names_udp: Vec<UdpSocket>,
    pub names_tcp: Vec<TcpListener>,
}

/// The ports at the gateway's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inside {
    /// For connections to apps' addresses.
    pub tcp: u16,
    /// The UDP and TCP ports for DNS; `None` if they could not be bound.
    pub names: Option<(u16, u16)>,
}

/// The number of sockets of each kind, according to the frame that carries them.
#[derive(Clone, Copy, Debug)]
pub struct Counts {
    http: usize,
    hop: usize,
    inside: usize,
    names_udp: usize,
    names_tcp: usize,
}

impl Counts {
    pub fn of_boot(boot: &wire::Boot) -> Self {
        Self {
            http: boot.listeners.len(),
            hop: boot.hops.len(),
            inside: boot.inside.len(),
            names_udp: boot.names_udp.len(),
            names_tcp: boot.names_tcp.len(),
        }
    }

    pub fn of_hello(hello: &wire::Hello) -> Self {
        Self {
            http: hello.listeners.len(),
            hop: hello.hops.len(),
            inside: hello.inside.len(),
            names_udp: hello.names_udp.len(),
            names_tcp: hello.names_tcp.len(),
        }
    }
}

impl Sockets {
    /// Returns the descriptors in the order that [`Sockets::unpack`] expects.
    pub fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let first = self.http.iter().chain(&self.hop).chain(&self.inside).map(AsFd::as_fd);
        let names = self.names_udp.iter().map(AsFd::as_fd).chain(self.names_tcp.iter().map(AsFd::as_fd));
        std::iter::once(self.control.as_fd()).chain(first).chain(names).collect()
    }

    /// Returns `None` if the number of descriptors does not match `counts`.
    pub fn unpack(passed: Vec<OwnedFd>, counts: Counts) -> Option<Self> {
        let Counts { http, hop, inside, names_udp, names_tcp } = counts;
        if passed.len() != 1 + http + hop + inside + names_udp + names_tcp {
            return None;
        }

        let mut passed = passed.into_iter();
        let control = UnixListener::from(passed.next()?);
        let mut tcp = |count: usize| passed.by_ref().take(count).map(TcpListener::from).collect();
        let (http, hop, inside) = (tcp(http), tcp(hop), tcp(inside));
        let names_udp = passed.by_ref().take(names_udp).map(UdpSocket::from).collect();
        let names_tcp = passed.map(TcpListener::from).collect();
        Some(Self { control, http, hop, inside, names_udp, names_tcp })
    }

    /// The addresses that are served, each once.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        addresses(&self.http)
    }

    /// The hop listen addresses, each once.
    pub fn hop_addresses(&self) -> Vec<SocketAddr> {
        addresses(&self.hop)
    }

    pub fn inside_ports(&self) -> Option<Inside> {
        let port = |address: io::Result<SocketAddr>| address.ok().map(|address| address.port());
        let udp = self.names_udp.first().and_then(|socket| port(socket.local_addr()));
        let tcp = self.names_tcp.first().and_then(|socket| port(socket.local_addr()));
        let inside = self.inside.first().and_then(|socket| port(socket.local_addr()))?;
        Some(Inside { tcp: inside, names: udp.zip(tcp) })
    }

    /// Whether containers behind that gateway are served.
    pub fn serves_inside(&self, gateway: Option<IpAddr>) -> bool {
        let address = self.inside.first().and_then(|socket| socket.local_addr().ok());
        address.map(|address| address.ip()) == gateway
            && (gateway.is_none() || !self.names_udp.is_empty() && !self.names_tcp.is_empty())
    }

    pub fn forget_inside(&mut self) {
        self.inside.clear();
        self.names_udp.clear();
        self.names_tcp.clear();
    }

    /// Binds the sockets for containers. On failure the node still serves public traffic, but its apps cannot
    /// reach each other.
    pub fn bind_inside(&mut self, gateway: Option<IpAddr>, workers: usize) {
        let Some(gateway) = gateway else { return };
        match listen::bind_inside(gateway, INSIDE_PORT, workers) {
            Ok(inside) => self.inside = inside,
            Err(error) => tracing::warn!(%error, "could not listen for containers' connections"),
        }
        match listen::bind_names(gateway, NAMES_PORT) {
            Ok((udp, tcp)) => (self.names_udp, self.names_tcp) = (vec![udp], vec![tcp]),
            Err(error) => tracing::warn!(%error, "could not listen for containers' DNS queries"),
        }
    }
}

fn addresses(of: &[TcpListener]) -> Vec<SocketAddr> {
    let mut addresses: Vec<_> = of.iter().filter_map(|l| l.local_addr().ok()).collect();
    addresses.dedup();
    addresses
}

/// Returns the sockets' addresses as frames list them.
pub fn names(of: &[TcpListener]) -> Vec<String> {
    of.iter().filter_map(|socket| socket.local_addr().ok()).map(|address| address.to_string()).collect()
}

pub fn names_of_udp(of: &[UdpSocket]) -> Vec<String> {
    of.iter().filter_map(|socket| socket.local_addr().ok()).map(|address| address.to_string()).collect()
}
