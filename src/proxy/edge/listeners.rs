//! Listeners that the node adds to a running proxy: HTTPS, the second address family, and public
//! TCP ports.
//!
//! The node binds them, because the proxy has no privileges, and sends each in a frame of its own.
//! Both sides keep a copy, so clients queue instead of being refused while either one restarts.

use crate::Error;
use crate::control::{listen, wire};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// Workers beyond this number share sockets, which keeps the count of open files moderate.
const SOCKETS_MAX: usize = 64;

/// The protocol that clients speak on a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Protocol {
    Http = 0,
    Https = 1,
    Tcp = 2,
}

pub type ListenerSet = BTreeMap<SocketAddr, Arc<Listener>>;

/// The sockets of one address.
#[derive(Debug)]
pub struct Listener {
    pub address: SocketAddr,
    pub protocol: Protocol,
    /// At least one, and at most one per worker.
    sockets: Vec<TcpListener>,
}

impl Listener {
    pub fn bind(address: SocketAddr, protocol: Protocol, workers: usize) -> Result<Self, Error> {
        // There may be many TCP ports, each with few connections.
        let count = if protocol == Protocol::Tcp { 1 } else { workers.clamp(1, SOCKETS_MAX) };
        let sockets = listen::bind_all(&[address], count)?;
        let address = sockets[0].local_addr().map_err(|source| Error::Listen { address, source })?;
        Ok(Self { address, protocol, sockets })
    }

    /// `None` if the frame came without sockets or names an unknown protocol.
    pub fn from_frame(frame: &wire::Listen, descriptors: Vec<OwnedFd>) -> Option<Self> {
        let sockets: Vec<TcpListener> = descriptors.into_iter().map(TcpListener::from).collect();
        let address = sockets.first()?.local_addr().ok()?;
        Some(Self { address, protocol: Protocol::try_from(frame.protocol).ok()?, sockets })
    }

    pub fn to_frame(&self) -> (wire::Body, Vec<BorrowedFd<'_>>) {
        let frame = wire::Listen { protocol: self.protocol.into() };
        (wire::Body::Listen(frame), self.sockets.iter().map(AsFd::as_fd).collect())
    }

    pub fn socket_of(&self, worker: usize) -> &TcpListener {
        &self.sockets[worker % self.sockets.len()]
    }
}

/// The same wildcard or loopback address in the other IP family. Other addresses have no counterpart.
pub fn other_family(address: SocketAddr) -> Option<SocketAddr> {
    let other: IpAddr = match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv6Addr::UNSPECIFIED.into(),
        IpAddr::V4(Ipv4Addr::LOCALHOST) => Ipv6Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(Ipv6Addr::LOCALHOST) => Ipv4Addr::LOCALHOST.into(),
        _ => return None,
    };
    Some(SocketAddr::new(other, address.port()))
}
