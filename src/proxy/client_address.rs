//! Connects to a container so that it sees the address of a public client, or of a container on another node.
//! `nodectl_model::routes::clients` explains how.

use super::worker::Worker;
use ipnet::Ipv4Net;
use nix::sys::socket::{setsockopt, sockopt};
use nodectl_model::routes::clients;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use tokio::net::{TcpSocket, TcpStream};

/// The source that the app sees. `None` is the gateway.
pub type Source = Option<Ipv4Addr>;

static BRIDGES: Mutex<Bridges> = Mutex::new(Bridges { subnets: Vec::new(), callers: BTreeSet::new() });

/// The container bridges of this host. They are listed again for an unknown subnet, and for each new subnet of
/// callers, which may be on this host.
struct Bridges {
    /// Each with its bridge's name. A bridge's first subnet is its local one.
    subnets: Vec<(String, Ipv4Net)>,
    callers: BTreeSet<Ipv4Net>,
}

/// The way to a container on behalf of a client.
struct Path {
    bridge: String,
    marker: Ipv4Addr,
    /// The client's address is on a bridge of this host, so the container's replies would not reach the proxy.
    is_client_on_link: bool,
}

pub async fn connect(worker: &Worker, to: SocketAddr, source: Source) -> io::Result<TcpStream> {
    let connecting = async {
        match (to.ip(), source) {
            (IpAddr::V4(container), Some(client)) if !container.is_loopback() => {
                connect_as(client, worker.subnet_with(client).map(|(subnet, _)| subnet), container, to.port())
                    .await
            }
            _ => TcpStream::connect(to).await,
        }
    };
    let stream = tokio::time::timeout(worker.limits().connect_timeout, connecting).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// `assigned` is the client's subnet, if it is a container.
async fn connect_as(
    client: Ipv4Addr,
    assigned: Option<Ipv4Net>,
    container: Ipv4Addr,
    port: u16,
) -> io::Result<TcpStream> {
    let path = find_path(client, assigned, container)?;
    if path.is_client_on_link && assigned.is_some() {
        return TcpStream::connect(SocketAddr::from((container, port))).await;
    }
    let client = if path.is_client_on_link { clients::substitute(client.into()) } else { client };

    let socket = TcpSocket::new_v4()?;
    // Even without the firewall's rules, no packet goes to the client itself.
    socket.bind_device(Some(path.bridge.as_bytes()))?;
    // Each client gets a whole range of source ports.
    setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
    socket.bind((path.marker, 0).into())?;
    socket.connect((client, port).into()).await
}

fn find_path(client: Ipv4Addr, assigned: Option<Ipv4Net>, container: Ipv4Addr) -> io::Result<Path> {
    let mut bridges = BRIDGES.lock().unwrap_or_else(PoisonError::into_inner);
    if bridges.find(container).is_none() || assigned.is_some_and(|it| !bridges.callers.contains(&it)) {
        bridges.subnets = list_subnets()?;
        bridges.callers.extend(assigned);
    }

    let found =
        bridges.find(container).ok_or_else(|| io::Error::other(format!("no bridge leads to {container}")))?;
    let is_local = bridges.subnets.iter().find(|(bridge, _)| *bridge == found.0) == Some(found);
    Ok(Path {
        bridge: found.0.clone(),
        marker: if is_local { clients::marker_of(container) } else { clients::added_marker_of(container) },
        is_client_on_link: bridges.find(client).is_some(),
    })
}

impl Bridges {
    fn find(&self, address: Ipv4Addr) -> Option<&(String, Ipv4Net)> {
        self.subnets.iter().find(|(_, subnet)| subnet.contains(&address))
    }
}

fn list_subnets() -> io::Result<Vec<(String, Ipv4Net)>> {
    let subnets = nix::ifaddrs::getifaddrs()?.filter_map(|link| {
        let address = link.address?.as_sockaddr_in()?.ip();
        let subnet = Ipv4Net::with_netmask(address, link.netmask?.as_sockaddr_in()?.ip()).ok()?;
        link.interface_name.starts_with("ndctl-").then_some((link.interface_name, subnet))
    });
    Ok(subnets.collect())
}
