//! Reads the retry count of a TCP connection from the kernel; see sock_diag(7). `TCP_INFO` has no safe wrapper.

use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The offset of `idiag_retrans` in the reply.
const RETRIES_OFFSET: usize = 19;

/// The number of retransmissions or probes in a row that the peer has not answered.
pub(super) fn unanswered_retries(local: SocketAddr, peer: SocketAddr) -> io::Result<u8> {
    let protocol = Protocol::from(libc::NETLINK_SOCK_DIAG);
    let mut socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM, Some(protocol))?;
    // The kernel queues its reply before `send` returns.
    socket.set_nonblocking(true)?;
    socket.send(&request(local, peer))?;

    let mut reply = [0; RETRIES_OFFSET + 1];
    socket.read_exact(&mut reply)?;
    if u16::from_ne_bytes([reply[4], reply[5]]) != SOCK_DIAG_BY_FAMILY {
        let code = i32::from_ne_bytes([reply[16], reply[17], reply[18], reply[19]]);
        return Err(io::Error::from_raw_os_error(-code));
    }
    Ok(reply[RETRIES_OFFSET])
}

fn request(local: SocketAddr, peer: SocketAddr) -> Vec<u8> {
    let (family, interface) = match peer {
        SocketAddr::V4(_) => (libc::AF_INET, 0),
        SocketAddr::V6(address) => (libc::AF_INET6, address.scope_id()),
    };

    let mut bytes = REQUEST_BYTES.to_ne_bytes().to_vec();
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    bytes.extend([0_u8; 8]); // Sequence number and port id.

    bytes.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    bytes.extend([u8::MAX; 4]); // Any state.
    bytes.extend(local.port().to_be_bytes());
    bytes.extend(peer.port().to_be_bytes());
    for address in [local.ip(), peer.ip()] {
        match address {
            IpAddr::V4(address) => bytes.extend(address.octets().into_iter().chain([0; 12])),
            IpAddr::V6(address) => bytes.extend(address.octets()),
        }
    }
    bytes.extend(interface.to_ne_bytes());
    bytes.extend([u8::MAX; 8]); // No cookie.
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn kernel_finds_only_an_existing_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = listener.local_addr().unwrap();
        let stream = TcpStream::connect(peer).unwrap();
        let local = stream.local_addr().unwrap();

        assert_eq!(unanswered_retries(local, peer).unwrap(), 0);
        assert_eq!(unanswered_retries(local, local).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
