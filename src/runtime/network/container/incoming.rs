//! Lists the TCP connections that a container serves, whichever path they took (linux/inet_diag.h).

use crate::network::inside::Namespace;
use crate::network::loopback::within;
use crate::network::netlink::{Message, Socket, find, u32_at};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

const GET_SOCKETS: u16 = 20;
const ESTABLISHED: u8 = 1;
const LISTENING: u8 = 10;
/// INET_DIAG_INFO, the attribute with a struct tcp_info.
const INFO: u16 = 2;

/// An open connection to one of a container's listening ports, from outside the container.
#[derive(Clone, Copy, Debug, Default)]
pub struct Incoming {
    /// The kernel's cookie, which it does not reuse.
    pub id: u64,
    /// It comes from the gateway, as those of the proxy and of health checks do.
    pub is_from_host: bool,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub since_received: Duration,
    pub since_sent: Duration,
    /// The app has input to read, or the client has output to read.
    pub has_queued_data: bool,
}

/// Lists the connections of the container that has `address`. Blocks.
///
/// # Errors
/// The container has ended, or the kernel lacks `CONFIG_INET_DIAG`.
pub fn list(namespace: &Namespace, address: IpAddr) -> io::Result<Vec<Incoming>> {
    // Connecting only looks up the route, and sends nothing.
    let route = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    route.connect((address, 9))?;
    let gateway = route.local_addr()?.ip();

    let mut diagnostics = within(namespace, Socket::diagnostics)?;
    let mut sockets = diagnostics.dump(request(libc::AF_INET))?;
    sockets.extend(diagnostics.dump(request(libc::AF_INET6))?);

    let (listeners, connections): (Vec<_>, Vec<_>) =
        sockets.iter().partition(|it| it.get(1) == Some(&LISTENING));
    let ports: BTreeSet<u16> =
        listeners.into_iter().filter_map(|it| Some(parse_ends(it)?.0.port())).collect();
    let incoming = connections.into_iter().filter_map(|socket| {
        let (local, peer) = parse_ends(socket)?;
        let is_incoming = local.ip() == address && peer.ip() != address && ports.contains(&local.port());
        parse_connection(socket, peer.ip() == gateway).filter(|_| is_incoming)
    });
    Ok(incoming.collect())
}

/// struct inet_diag_req_v2
fn request(family: i32) -> Message {
    let states: u32 = (1 << ESTABLISHED) | (1 << LISTENING);
    let mut request = [0; 56];
    request[..3].copy_from_slice(&[family as u8, libc::IPPROTO_TCP as u8, 1 << (INFO - 1)]);
    request[4..8].copy_from_slice(&states.to_ne_bytes());
    Message::new(GET_SOCKETS, 0, &request)
}

/// The local and the remote end in a struct inet_diag_msg.
fn parse_ends(socket: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let end = |port_at: usize, address_at: usize| {
        let address = match i32::from(*socket.first()?) {
            libc::AF_INET => IpAddr::from(bytes_at::<4>(socket, address_at)?),
            _ => IpAddr::from(bytes_at::<16>(socket, address_at)?).to_canonical(),
        };
        Some(SocketAddr::new(address, u16::from_be_bytes(bytes_at(socket, port_at)?)))
    };
    end(4, 8).zip(end(6, 24))
}

fn parse_connection(socket: &[u8], is_from_host: bool) -> Option<Incoming> {
    let info = find(socket.get(72..)?, INFO)?;
    Some(Incoming {
        id: u64::from_ne_bytes(bytes_at(socket, 44)?),
        is_from_host,
        received_bytes: u64::from_ne_bytes(bytes_at(info, 128)?),
        sent_bytes: u64::from_ne_bytes(bytes_at(info, 200)?),
        since_received: Duration::from_millis(u32_at(info, 52)?.into()),
        since_sent: Duration::from_millis(u32_at(info, 44)?.into()),
        has_queued_data: u32_at(socket, 56)? > 0 || u32_at(socket, 60)? > 0,
    })
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}
