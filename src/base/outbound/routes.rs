//! Asks the kernel about this host's routes. Connecting a UDP socket sends nothing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The local address of the route to `peer`, if there is one.
pub fn source_address(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;

    let ip = socket.local_addr().ok()?.ip();
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    (!ip.is_unspecified() && !is_link_local).then_some(ip)
}

pub fn has_route(ip: &IpAddr) -> bool {
    source_address(SocketAddr::new(*ip, 9)).is_some()
}

/// The local addresses of the IPv4 and the IPv6 default route. Addresses that are reserved for documentation select them.
pub fn default_sources() -> [Option<IpAddr>; 2] {
    [SocketAddr::from(([192, 0, 2, 1], 9)), SocketAddr::from(([0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1], 9))]
        .map(source_address)
}

/// Whether only IPv6 leads to the internet.
pub fn is_ipv6_only() -> bool {
    matches!(default_sources(), [None, Some(_)])
}
