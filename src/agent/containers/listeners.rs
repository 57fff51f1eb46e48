//! Finds the ports that a container listens on, to check a port without connecting and to explain a refusal.

use super::Group;
use crate::check::ConnectError;
use nodectl_model::reason::{Message, Reason};
use nodectl_runtime::Container;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Each read walks the host's whole table of connections, and a starting instance is probed every few milliseconds.
const READ_INTERVAL: Duration = Duration::from_millis(500);
/// The text is replicated.
const SHOWN_MAX: usize = 5;
/// `TCP_LISTEN` in /proc/net/tcp.
const LISTENING: &str = "0A";
/// The position of a socket's inode in its line there.
const INODE_FIELD: usize = 9;

/// The listening sockets of one container.
pub(super) struct Listeners {
    /// With the time at which they were read.
    cached: Mutex<Option<(Instant, BTreeSet<SocketAddr>)>>,
    /// Its sidecars' sockets are in the same table, and must not pass for the app's.
    group: Option<Arc<Group>>,
}

impl Listeners {
    pub(super) fn beside(group: Option<Arc<Group>>) -> Self {
        Self { cached: Mutex::new(None), group }
    }

    /// The message for the closed `port`, which names the addresses on which the app listens instead.
    pub(super) async fn explain(&self, error: &ConnectError, pid: i32, port: u16) -> Message {
        explain(error, &self.sockets(pid).await, port)
    }

    /// Whether it listens on `port`, and not only on loopback.
    pub(super) async fn has_port(&self, pid: i32, port: u16) -> bool {
        self.sockets(pid).await.iter().any(|socket| !socket.ip().is_loopback() && socket.port() == port)
    }

    /// Whether other containers can connect to another port than `port`.
    pub(super) async fn has_other_port(&self, pid: i32, port: u16) -> bool {
        self.sockets(pid).await.iter().any(|socket| !socket.ip().is_loopback() && socket.port() != port)
    }

    /// Whether `port` is known to be open on every IPv4 address. A socket on `[::]` may accept only IPv6.
    pub(super) async fn is_open(&self, pid: i32, port: u16) -> bool {
        self.sockets(pid).await.contains(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)))
    }

    async fn sockets(&self, pid: i32) -> BTreeSet<SocketAddr> {
        let mut cached = self.cached.lock().await;
        let (read_at, sockets) = cached.get_or_insert_with(|| (Instant::now(), BTreeSet::new()));
        // In trial mode, the table has the sockets of the whole host.
        if read_at.elapsed() >= READ_INTERVAL && !nodectl_base::trial::is_enabled() {
            *read_at = Instant::now();
            let sidecars = self.group.as_ref().map(|group| group.containers()).unwrap_or_default();
            *sockets = tokio::task::spawn_blocking(move || read(pid, &sidecars)).await.unwrap_or_default();
        }
        sockets.clone()
    }
}

fn explain(error: &ConnectError, sockets: &BTreeSet<SocketAddr>, port: u16) -> Message {
    let mut names: Vec<String> = Vec::new();
    let mut reachable = Vec::new();
    for socket in sockets {
        let name = match socket.ip().is_loopback() {
            true => format!("{socket} (loopback only)"),
            // It has opened since the check, or takes only IPv6.
            false if socket.port() == port => continue,
            false => format!("port {}", socket.port()),
        };
        if !names.contains(&name) && names.len() < SHOWN_MAX {
            names.push(name);
            reachable.extend((!socket.ip().is_loopback()).then_some(socket.port()));
        }
    }

    if names.is_empty() {
        return Message::new(Reason::PortClosed, error.to_string());
    }
    let text = format!("{error}, but the app listens on {}", names.join(", "));
    let mut message = Message::new(Reason::PortClosed, text).with(Reason::ListensElsewhere);
    message.reasons.only_port = reachable.first().copied().filter(|_| reachable.len() == 1);
    message.with_if(!reachable.is_empty(), Reason::OtherPortReachable)
}

/// The kernel lists the listening sockets first.
fn read(pid: i32, sidecars: &[Container]) -> BTreeSet<SocketAddr> {
    let foreign: BTreeSet<String> =
        sidecars.iter().flat_map(Container::pids).flat_map(socket_inodes).collect();
    let mut sockets = BTreeSet::new();
    for file in
        ["tcp", "tcp6"].into_iter().filter_map(|name| File::open(format!("/proc/{pid}/net/{name}")).ok())
    {
        for line in BufReader::new(file).lines().skip(1).map_while(Result::ok) {
            let Some(socket) = parse(&line) else { break };
            if line.split_whitespace().nth(INODE_FIELD).is_none_or(|inode| !foreign.contains(inode)) {
                sockets.insert(socket);
            }
        }
    }
    sockets
}

fn socket_inodes(pid: i32) -> Vec<String> {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let inode_of = |descriptor: std::fs::DirEntry| {
        let target = std::fs::read_link(descriptor.path()).ok()?;
        Some(target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned())
    };
    descriptors.filter_map(inode_of).collect()
}

/// `None` unless the socket listens. An address consists of hexadecimal words in the host's byte order.
fn parse(line: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace().skip(1);
    let (address, port) = fields.next()?.split_once(':')?;
    if fields.nth(1)? != LISTENING {
        return None;
    }

    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?),
    };
    Some(SocketAddr::new(address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_port_on_every_ipv4_address_is_known_to_be_open() {
        let sockets: [SocketAddr; 3] =
            ["0.0.0.0:3306", "127.0.0.1:6379", "[::]:8080"].map(|text| text.parse().unwrap());
        let never_stale = Instant::now() + Duration::from_secs(3600);
        let cached = Mutex::new(Some((never_stale, BTreeSet::from(sockets))));
        let listeners = Listeners { cached, group: None };

        for (port, is_open) in [(3306, true), (6379, false), (8080, false), (80, false)] {
            assert_eq!(listeners.is_open(0, port).await, is_open, "port {port}");
        }
    }
}
