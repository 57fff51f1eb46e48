//! Lists and deletes tracked IPv4 connections (linux/netfilter/nfnetlink_conntrack.h), and aborts their sockets
//! (linux/inet_diag.h).

use crate::network::netlink::{Attributes, Message, Socket, find};
use std::io;
use std::net::SocketAddrV4;

const GET: u16 = 0x101;
const DELETE: u16 = 0x102;
const HEADER: [u8; 4] = [libc::AF_INET as u8, 0, 0, 0];
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
/// IPS_SEEN_REPLY, in the last byte of the status.
const SEEN_REPLY: u8 = 2;

const GET_SOCKET: u16 = 20;
const DESTROY_SOCKET: u16 = 21;
/// ESTABLISHED, FIN-WAIT-1 and FIN-WAIT-2: the TCP states in which a program may wait for its peer's data.
pub const RECEIVING: [u8; 3] = [1, 4, 5];
pub const LISTENING: [u8; 1] = [10];

/// One direction of a connection. The ports are 0 in a protocol that has none.
#[derive(Debug, Clone, Copy)]
pub struct Tuple {
    pub source: SocketAddrV4,
    pub destination: SocketAddrV4,
}

#[derive(Debug)]
pub struct Flow {
    pub protocol: u8,
    pub original: Tuple,
    /// Its source is the destination after NAT.
    pub reply: Tuple,
    pub is_answered: bool,
    /// The original tuple as the kernel encodes it.
    key: Vec<u8>,
}

pub fn list(netfilter: &mut Socket) -> io::Result<Vec<Flow>> {
    let found = netfilter.dump(Message::new(GET, 0, &HEADER))?;
    Ok(found.iter().filter_map(|payload| parse_flow(payload)).collect())
}

/// Makes the flow's next packet pass the NAT rules again. It is no error if the flow has ended.
pub fn delete(netfilter: &mut Socket, flow: &Flow) -> io::Result<()> {
    let message = Message::new(DELETE, 0, &HEADER).nested(ORIGINAL, Attributes::with_header(&flow.key));
    unless_gone(netfilter.request(message))
}

/// Aborts the TCP socket at the tuple's source, if it is in one of `states`. Its peer gets a reset.
pub fn abort(diagnostics: &mut Socket, tuple: Tuple, states: &[u8]) -> io::Result<()> {
    const ANY_COOKIE: [u8; 8] = [0xff; 8];

    // Without a connection, the kernel finds a listener on that port. The state and the cookie rule that out.
    let found = match diagnostics.get(socket_request(GET_SOCKET, tuple, &ANY_COOKIE)) {
        Ok(found) => found.filter(|found| found.get(1).is_some_and(|state| states.contains(state))),
        Err(error) => return unless_gone(Err(error)),
    };
    // A socket without an inode has been closed by its program.
    let open = found.filter(|found| found.get(68..72).is_some_and(|inode| inode != [0; 4]));
    let Some(open) = open else { return Ok(()) };
    unless_gone(diagnostics.request(socket_request(DESTROY_SOCKET, tuple, &open[44..52])))
}

/// struct inet_diag_req_v2
fn socket_request(kind: u16, tuple: Tuple, cookie: &[u8]) -> Message {
    let mut request = [0; 56];
    request[0] = libc::AF_INET as u8;
    request[1] = libc::IPPROTO_TCP as u8;
    request[8..10].copy_from_slice(&tuple.source.port().to_be_bytes());
    request[10..12].copy_from_slice(&tuple.destination.port().to_be_bytes());
    request[12..16].copy_from_slice(&tuple.source.ip().octets());
    request[28..32].copy_from_slice(&tuple.destination.ip().octets());
    request[48..].copy_from_slice(cookie);
    Message::new(kind, 0, &request)
}

fn unless_gone(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => Ok(()),
        other => other,
    }
}

fn parse_flow(payload: &[u8]) -> Option<Flow> {
    let attributes = payload.get(4..)?;
    let original = find(attributes, ORIGINAL)?;
    Some(Flow {
        protocol: *find(find(original, 2)?, 1)?.first()?,
        original: parse_tuple(original)?,
        reply: parse_tuple(find(attributes, REPLY)?)?,
        is_answered: find(attributes, STATUS)
            .and_then(<[u8]>::last)
            .is_some_and(|bits| bits & SEEN_REPLY != 0),
        key: original.to_vec(),
    })
}

fn parse_tuple(tuple: &[u8]) -> Option<Tuple> {
    let end = |address: u16, port: u16| {
        let address = *find(find(tuple, 1)?, address)?.first_chunk::<4>()?;
        let port = find(find(tuple, 2)?, port).and_then(|port| port.first_chunk::<2>());
        Some(SocketAddrV4::new(address.into(), port.map_or(0, |port| u16::from_be_bytes(*port))))
    };
    Some(Tuple { source: end(1, 2)?, destination: end(2, 3)? })
}
