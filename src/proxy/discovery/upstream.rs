//! Finds the host's name servers and forwards queries to them.
//!
//! Each query has its own socket and id, so a spoofer has to guess both (RFC 5452). A response is accepted
//! only if its source, id and question match. Nothing is cached; the host's own servers do that.

use domain::base::iana::Rcode;
use domain::base::{Message, ToName};
use nodectl_base::clock;
use nodectl_base::outbound::names;
use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// The files that list the host's name servers. The second is systemd-resolved's, for when its stub in the
/// first does not respond.
const FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
/// More than a resolver reads from either file (`MAXNS` in resolv.h).
const SERVERS_MAX: usize = 4;
const DNS_PORT: u16 = 53;
/// Four times the largest size that clients advertise. A packet that fills it was truncated.
const PACKET_BYTES: usize = 16 * 1024;

/// The name servers that the host's files currently list.
#[derive(Debug)]
pub struct Servers {
    files: Vec<PathBuf>,
    /// This node's own DNS address, skipped to avoid a forwarding loop.
    own: Option<IpAddr>,
    read: RefCell<(Vec<Option<Stamp>>, Vec<SocketAddr>)>,
}

/// A file's modification time and size, to detect changes.
type Stamp = (SystemTime, u64);

impl Servers {
    pub fn of_host(own: Option<IpAddr>) -> Self {
        Self::in_files(FILES.map(PathBuf::from).to_vec(), own)
    }

    pub fn in_files(files: Vec<PathBuf>, own: Option<IpAddr>) -> Self {
        Self { files, own, read: RefCell::default() }
    }

    /// For tests: always uses `server`, ignoring the host's files.
    #[cfg(test)]
    pub fn fixed(server: Option<SocketAddr>) -> Self {
        Self { files: Vec::new(), own: None, read: RefCell::new((Vec::new(), Vec::from_iter(server))) }
    }

    /// Returns the servers in the order to try them, rereading the files if they changed.
    pub fn now(&self) -> Vec<SocketAddr> {
        let stamp = |file: &PathBuf| {
            let meta = std::fs::metadata(file).ok()?;
            Some((meta.modified().ok()?, meta.len()))
        };
        let stamps: Vec<Option<Stamp>> = self.files.iter().map(stamp).collect();

        let mut read = self.read.borrow_mut();
        if read.0 != stamps {
            let mut lists = self
                .files
                .iter()
                .map(|file| names::name_servers(&std::fs::read_to_string(file).unwrap_or_default()));
            let mut listed = lists.next().unwrap_or_default();
            if names::uses_systemd_resolved(&listed) {
                listed.extend(lists.flatten());
            }

            let mut servers: Vec<SocketAddr> = Vec::new();
            for server in listed.into_iter().map(|ip| SocketAddr::new(ip, DNS_PORT)) {
                let known = servers.iter().any(|other| other == &server);
                if !known && Some(server.ip()) != self.own && servers.len() < SERVERS_MAX {
                    servers.push(server);
                }
            }
            *read = (stamps, servers);
        }

        read.1.clone()
    }
}

/// Returns the first conclusive response, with the query's original id. An error response (SERVFAIL, REFUSED,
/// …) is returned only if no server does better.
///
/// # Cancel safety
/// Dropping the future abandons the query.
pub async fn send_query(
    servers: &[SocketAddr],
    query: &[u8],
    stream: bool,
    timeout: Duration,
) -> Option<Vec<u8>> {
    let mut sent = query.to_vec();
    let id: [u8; 2] = clock::random_bytes();
    sent.get_mut(..2)?.copy_from_slice(&id);

    let mut unable = None;
    for server in servers {
        let asked = async {
            match stream {
                true => query_tcp(*server, &sent).await,
                false => query_udp(*server, &sent).await,
            }
        };
        let Ok(Ok(mut response)) = tokio::time::timeout(timeout, asked).await else { continue };

        let is_unable = is_server_failure(&response);
        response[..2].copy_from_slice(&query[..2]);
        if !is_unable {
            return Some(response);
        }
        unable.get_or_insert(response);
    }

    unable
}

fn is_server_failure(response: &[u8]) -> bool {
    let rcode = Message::from_octets(response).map(|message| message.header().rcode());
    !matches!(rcode, Ok(Rcode::NOERROR | Rcode::NXDOMAIN))
}

async fn query_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;

    // The kernel picks a random source port, and from here on drops packets from other sources.
    socket.connect(server).await?;
    socket.send(query).await?;

    let mut buffer = vec![0; PACKET_BYTES];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if length < buffer.len() && is_answer(query, &buffer[..length]) {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

async fn query_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;

    let length = stream.read_u16().await?;
    let mut response = vec![0; usize::from(length)];
    stream.read_exact(&mut response).await?;
    match is_answer(query, &response) {
        true => Ok(response),
        false => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Whether the response matches the query: the same id, and the same question ignoring case.
fn is_answer(query: &[u8], response: &[u8]) -> bool {
    let (Ok(sent), Ok(received)) = (Message::from_octets(query), Message::from_octets(response)) else {
        return false;
    };
    if !received.header().qr() || received.header().id() != sent.header().id() {
        return false;
    }
    let (Ok(sent), Ok(received)) = (sent.sole_question(), received.sole_question()) else { return false };

    sent.qtype() == received.qtype()
        && sent.qclass() == received.qclass()
        && sent.qname().name_eq(received.qname())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nameservers_are_reloaded_from_files_and_exclude_self() {
        let dir = tempfile::tempdir().unwrap();
        let (one, two) = (dir.path().join("one"), dir.path().join("two"));
        std::fs::write(&one, "# hosts\nnameserver 127.0.0.53\n nameserver 10.209.0.1\nsearch lan\n").unwrap();

        let servers = Servers::in_files(vec![one.clone(), two.clone()], Some("10.209.0.1".parse().unwrap()));
        let now = || servers.now().iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(now(), ["127.0.0.53:53"]);

        std::fs::write(&two, "nameserver 127.0.0.53\nnameserver 2001:db8::53\n").unwrap();
        assert_eq!(now(), ["127.0.0.53:53", "[2001:db8::53]:53"]);
        std::fs::remove_file(&one).unwrap();
        std::fs::write(&two, "nameserver 192.0.2.1 \n").unwrap();
        assert_eq!(now(), ["192.0.2.1:53"]);

        // The host does not use systemd-resolved, so the operator never chose that service's servers.
        std::fs::write(&one, "nameserver 10.0.0.53 # office\n").unwrap();
        assert_eq!(now(), ["10.0.0.53:53"]);
    }
}
