//! Creates one listening socket per worker and address, and identifies the conflicting process if a
//! port is in use. The node owns the sockets and passes copies to the proxy.

use crate::Error;
use socket2::{Domain, Protocol, SockAddr, Socket, TcpKeepalive, Type};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The kernel's default maximum (`net.core.somaxconn`). It must hold the connections that arrive while the
/// proxy restarts.
const BACKLOG: i32 = 4096;

/// Binds `workers` sockets for each address, in address order.
///
/// # Errors
/// The port is in use (the error names the process if /proc shows it) or the address is not local.
pub fn bind_all(addresses: &[SocketAddr], workers: usize) -> Result<Vec<TcpListener>, Error> {
    let mut listeners = Vec::with_capacity(addresses.len() * workers);
    for &wanted in addresses {
        // SO_REUSEPORT would let two nodes of one user share a port and each get half of the requests;
        // binding once without it detects the conflict.
        if wanted.port() != 0 {
            drop(bind(wanted, Mode::Alone).map_err(|e| explain(wanted, e))?);
        }
        let first = bind(wanted, Mode::Shared).map_err(|e| explain(wanted, e))?;
        let address = first.local_addr().map_err(|e| explain(wanted, e))?;
        listeners.push(first);
        for _ in 1..workers {
            listeners.push(bind(address, Mode::Shared).map_err(|e| explain(address, e))?);
        }
    }

    Ok(listeners)
}

/// Binds `workers` sockets to an address that may not exist yet, on `port` or, if that is in use, on any free
/// port.
///
/// # Errors
/// Binding failed, for example because no descriptors are left.
pub fn bind_inside(address: IpAddr, port: u16, workers: usize) -> io::Result<Vec<TcpListener>> {
    // As in `bind_all`, an exclusive bind detects a conflict.
    let port = match bind((address, port).into(), Mode::AloneAhead) {
        Ok(_) => port,
        Err(e) if e.kind() == io::ErrorKind::AddrInUse => 0,
        Err(e) => return Err(e),
    };
    let first = bind((address, port).into(), Mode::SharedAhead)?;
    let address = first.local_addr()?;

    let mut listeners = vec![first];
    for _ in 1..workers {
        listeners.push(bind(address, Mode::SharedAhead)?);
    }

    Ok(listeners)
}

/// Binds the DNS sockets in the same way as [`bind_inside`].
///
/// # Errors
/// As [`bind_inside`].
pub fn bind_names(address: IpAddr, port: u16) -> io::Result<(UdpSocket, TcpListener)> {
    let in_use = |e: &io::Error| e.kind() == io::ErrorKind::AddrInUse;
    let udp = |port: u16| -> io::Result<UdpSocket> {
        let socket =
            Socket::new(Domain::for_address((address, port).into()), Type::DGRAM, Some(Protocol::UDP))?;
        ahead(&socket, address)?;
        socket.set_nonblocking(true)?;
        socket.bind(&SockAddr::from(SocketAddr::from((address, port))))?;
        Ok(socket.into())
    };

    let tcp = |port: u16| bind((address, port).into(), Mode::AloneAhead);
    let udp = udp(port).or_else(|e| if in_use(&e) { udp(0) } else { Err(e) })?;
    let tcp = tcp(port).or_else(|e| if in_use(&e) { tcp(0) } else { Err(e) })?;
    Ok((udp, tcp))
}

/// Lets a socket bind to an address that does not exist yet.
fn ahead(socket: &Socket, address: IpAddr) -> io::Result<()> {
    match address {
        IpAddr::V4(_) => socket.set_freebind_v4(true),
        IpAddr::V6(_) => socket.set_freebind_v6(true),
    }
}

/// How a socket is bound.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Alone,
    /// Shares the port with the other workers' sockets.
    Shared,
    /// This mode and the next bind to an address that may not exist yet.
    AloneAhead,
    SharedAhead,
}

fn bind(address: SocketAddr, mode: Mode) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(matches!(mode, Mode::Shared | Mode::SharedAhead))?;
    if matches!(mode, Mode::AloneAhead | Mode::SharedAhead) {
        ahead(&socket, address.ip())?;
    }
    if address.is_ipv6() {
        // Another listener may want the IPv4 side of the wildcard for itself.
        socket.set_only_v6(true)?;
    }

    // Accepted sockets inherit these on Linux, which spares a system call for each.
    socket.set_tcp_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(60))
        .with_interval(Duration::from_secs(10))
        .with_retries(6);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SockAddr::from(address))?;
    socket.listen(BACKLOG)?;

    Ok(socket.into())
}

fn explain(address: SocketAddr, source: io::Error) -> Error {
    if source.kind() == io::ErrorKind::AddrInUse {
        let by = holder(address.port()).map(|who| format!(" (by {who})")).unwrap_or_default();
        Error::PortInUse { address, by }
    } else {
        Error::Listen { address, source }
    }
}

/// Describes the process that listens on `port`, such as `nginx, process 812`, if this user can see it.
fn holder(port: u16) -> Option<String> {
    let inodes: Vec<String> = ["/proc/net/tcp", "/proc/net/tcp6"]
        .iter()
        .filter_map(|table| std::fs::read_to_string(table).ok())
        .flat_map(|table| listening_inodes(&table, port))
        .map(|inode| format!("socket:[{inode}]"))
        .collect();

    let processes = std::fs::read_dir("/proc").ok()?;
    processes.flatten().find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        let descriptors = std::fs::read_dir(process.path().join("fd")).ok()?;
        let holds = |fd: PathBuf| {
            std::fs::read_link(fd).is_ok_and(|to| inodes.iter().any(|inode| to == Path::new(inode)))
        };
        descriptors.flatten().any(|fd| holds(fd.path())).then(|| {
            let name = std::fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            format!("{}, process {pid}", name.trim())
        })
    })
}

/// Inodes of listening sockets on `port` in the text of /proc/net/tcp (proc_pid_net(5)).
fn listening_inodes(table: &str, port: u16) -> Vec<u64> {
    let line = |line: &str| {
        let mut fields = line.split_whitespace();
        let local = fields.nth(1)?;
        let state = fields.nth(1)?;
        let inode = fields.nth(5)?.parse().ok()?;
        let listens = state == "0A";
        let here = u16::from_str_radix(local.rsplit(':').next()?, 16).ok()? == port;
        (listens && here).then_some(inode)
    };

    table.lines().skip(1).filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_error_names_the_owning_process() {
        let held = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = held.local_addr().unwrap();
        let error = bind_all(&[address], 1).unwrap_err().to_string();
        assert!(error.starts_with(&format!("port {} is in use (by ", address.port())), "{error}");
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
        assert!(error.contains("--http"), "{error}");
    }

    #[test]
    fn existing_reuseport_listener_is_a_conflict() {
        let held = bind("127.0.0.1:0".parse().unwrap(), Mode::Shared).unwrap();
        assert!(bind_all(&[held.local_addr().unwrap()], 2).is_err());
    }

    #[test]
    fn occupied_internal_ports_fall_back_to_free_ports() {
        let all = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = all.local_addr().unwrap().port();
        let holds_udp = UdpSocket::bind(("0.0.0.0", port)).unwrap();
        let local: IpAddr = "127.0.0.1".parse().unwrap();
        let inside = bind_inside(local, port, 2).unwrap();
        let ports: Vec<u16> = inside.iter().map(|l| l.local_addr().unwrap().port()).collect();
        assert!(ports[0] == ports[1] && ports[0] != port, "{ports:?}");

        let (udp, tcp) = bind_names(local, port).unwrap();
        assert!(udp.local_addr().unwrap().port() != port && tcp.local_addr().unwrap().port() != port);
        drop(holds_udp);
        // An address that does not exist yet.
        assert!(bind_inside("192.0.2.1".parse().unwrap(), 0, 1).is_ok());
    }

    #[test]
    fn each_worker_has_a_socket_on_the_same_port() {
        let listeners = bind_all(&["127.0.0.1:0".parse().unwrap()], 3).unwrap();
        let ports: Vec<u16> = listeners.iter().map(|l| l.local_addr().unwrap().port()).collect();
        assert_eq!(ports.len(), 3);
        assert!(ports.iter().all(|p| *p == ports[0] && *p != 0), "{ports:?}");
    }
}
