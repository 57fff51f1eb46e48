//! Connects to a container so that it sees a public client's address. `nodectl_model::routes::clients` explains how.

use ipnet::Ipv4Net;
use nix::sys::socket::{setsockopt, sockopt};
use nodectl_model::routes::clients;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};

/// The source that the app sees. `None` is the gateway, for a caller inside the cluster.
pub type Source = Option<Ipv4Addr>;

/// The name and subnet of the node's bridge, which outlives the proxy.
static BRIDGE: OnceLock<(String, Ipv4Net)> = OnceLock::new();

pub async fn connect(to: SocketAddr, source: Source, timeout: Duration) -> io::Result<TcpStream> {
    let connecting = async {
        match (to.ip(), source) {
            (IpAddr::V4(container), Some(client)) if !container.is_loopback() => {
                connect_as(client, container, to.port()).await
            }
            _ => TcpStream::connect(to).await,
        }
    };
    let stream = tokio::time::timeout(timeout, connecting).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn connect_as(client: Ipv4Addr, container: Ipv4Addr, port: u16) -> io::Result<TcpStream> {
    let (bridge, subnet) = bridge_of(container)?;
    let client = if subnet.contains(&client) { clients::substitute(client.into()) } else { client };

    let socket = TcpSocket::new_v4()?;
    // Even without the firewall's rules, no packet goes to the client itself.
    socket.bind_device(Some(bridge.as_bytes()))?;
    // Each client gets a whole range of source ports.
    setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
    socket.bind((clients::marker_of(container), 0).into())?;
    socket.connect((client, port).into()).await
}

fn bridge_of(container: Ipv4Addr) -> io::Result<&'static (String, Ipv4Net)> {
    if let Some(bridge) = BRIDGE.get() {
        return Ok(bridge);
    }

    let found = nix::ifaddrs::getifaddrs()?.find_map(|link| {
        let address = link.address?.as_sockaddr_in()?.ip();
        let subnet = Ipv4Net::with_netmask(address, link.netmask?.as_sockaddr_in()?.ip()).ok()?;
        let is_own = link.interface_name.starts_with("ndctl-") && subnet.contains(&container);
        is_own.then_some((link.interface_name, subnet))
    });
    let found = found.ok_or_else(|| io::Error::other(format!("no bridge leads to {container}")))?;
    Ok(BRIDGE.get_or_init(|| found))
}
