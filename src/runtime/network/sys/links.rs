//! rtnetlink operations on links, addresses, routes and neighbours, one function for each.
//!
//! `mod.rs` decides which links should exist; `inside` configures the container's side.

use nodectl_base::outbound::routes::is_ipv6_only;
use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::RawFd;
use std::time::{Duration, Instant};

use crate::network::netlink::{Attributes, CREATE, EXCLUSIVE, Message, REPLACE, Socket, find, text, u32_at};
pub use crate::network::routes::{add_address, add_default_route};
use crate::network::subnet::{Mac, Subnet};

const NEW_LINK: u16 = 16;
const DELETE_LINK: u16 = 17;
const GET_LINK: u16 = 18;
const SET_LINK: u16 = 19;
const NEW_ADDRESS: u16 = 20;
const GET_ADDRESS: u16 = 22;
const NEW_ROUTE: u16 = 24;
const DELETE_ROUTE: u16 = 25;
const GET_ROUTE: u16 = 26;
const NEW_NEIGHBOUR: u16 = 28;
const DELETE_NEIGHBOUR: u16 = 29;

pub const ETHERNET_MTU: u32 = 1500;

const FAMILY_BRIDGE: u8 = 7;
const FAMILY_INET: u8 = 2;
const FAMILY_INET6: u8 = 10;
const IF_UP: u32 = 1;
const IF_NO_ARP: u32 = 0x80;
const IF_LOWER_UP: u32 = 0x1_0000;

// IFLA_*
const LINK_ADDRESS: u16 = 1;
const LINK_NAME: u16 = 3;
const LINK_MTU: u16 = 4;
const LINK_MASTER: u16 = 10;
const LINK_PORT: u16 = 12;
const LINK_STATE: u16 = 16;
const LINK_INFO: u16 = 18;
const LINK_NAMESPACE_FD: u16 = 28;
const INFO_KIND: u16 = 1;
const INFO_DATA: u16 = 2;
const INFO_PORT_DATA: u16 = 5;
const VETH_PEER: u16 = 1;

// IFLA_BR_*
const BRIDGE_FORWARD_DELAY: u16 = 1;
const BRIDGE_STP: u16 = 5;
const BRIDGE_MULTICAST_SNOOPING: u16 = 23;

// IFLA_BRPORT_*
const PORT_STATE: u16 = 1;
const PORT_HAIRPIN: u16 = 4;
const PORT_LEARNING: u16 = 8;
const PORT_UNICAST_FLOOD: u16 = 9;
const PORT_ISOLATED: u16 = 33;

const NEIGHBOUR_DESTINATION: u16 = 1;
const NEIGHBOUR_MAC: u16 = 2;
const STATE_NO_ARP: u16 = 0x40;
const STATE_PERMANENT: u16 = 0x80;
/// The entry goes to the bridge that the port belongs to, not to the port itself.
const TO_MASTER: u8 = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// Whether the link passes packets: it is up, has a carrier, and the kernel has processed both.
    pub is_operational: bool,
    /// Whether the link is up and connected. Unlike `is_operational`, it also holds for most tunnels.
    pub has_carrier: bool,
    /// Whether the link is a bridge port in the forwarding state.
    pub is_forwarding: bool,
    pub is_bridge: bool,
    pub mtu: u32,
}

pub fn list(socket: &mut Socket) -> io::Result<Vec<Link>> {
    let found = socket.dump(Message::new(GET_LINK, 0, &link_header(0, 0, 0, 0)))?;
    Ok(found.iter().filter_map(|payload| parse_link(payload)).collect())
}

/// As [`list`], with the address of each Ethernet link.
pub fn list_with_macs(socket: &mut Socket) -> io::Result<Vec<(Link, Option<Mac>)>> {
    let found = socket.dump(Message::new(GET_LINK, 0, &link_header(0, 0, 0, 0)))?;
    let mac = |payload: &[u8]| Mac::try_from(find(payload.get(16..)?, LINK_ADDRESS)?).ok();
    Ok(found.iter().filter_map(|payload| Some((parse_link(payload)?, mac(payload)))).collect())
}

fn parse_link(payload: &[u8]) -> Option<Link> {
    const OPERATIONAL: &[u8] = &[6];
    const FORWARDING: &[u8] = &[3];

    let index = u32_at(payload, 4)?;
    let attributes = payload.get(16..)?;
    let name = text(find(attributes, LINK_NAME)?);
    let is_operational = find(attributes, LINK_STATE) == Some(OPERATIONAL);
    let port = find(attributes, LINK_INFO).and_then(|info| find(info, INFO_PORT_DATA));
    let is_forwarding = port.and_then(|port| find(port, PORT_STATE)) == Some(FORWARDING);

    let kind = find(attributes, LINK_INFO).and_then(|info| find(info, INFO_KIND));
    let is_bridge = kind.is_some_and(|kind| text(kind) == "bridge");
    let mtu = find(attributes, LINK_MTU).and_then(|value| u32_at(value, 0)).unwrap_or(ETHERNET_MTU);
    let has_carrier = u32_at(payload, 8)? & IF_LOWER_UP != 0;
    Some(Link { index, name, is_operational, has_carrier, is_forwarding, is_bridge, mtu })
}

/// The link called `name`, or `None`.
pub fn get(socket: &mut Socket, name: &str) -> io::Result<Option<Link>> {
    match socket.get(Message::new(GET_LINK, 0, &link_header(0, 0, 0, 0)).string(LINK_NAME, name)) {
        Ok(response) => Ok(response.and_then(|payload| parse_link(&payload))),
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The index of the link called `name`, or `None`.
pub fn index_of(socket: &mut Socket, name: &str) -> io::Result<Option<u32>> {
    Ok(get(socket, name)?.map(|link| link.index))
}

/// Waits until `is_ready` holds for the link called `name`.
///
/// Bringing a link up returns before it passes packets: the kernel's link watcher task must first see the
/// carrier, and until then packets are silently dropped.
///
/// # Errors
/// Times out after five seconds; one millisecond is typical.
pub fn wait_until(socket: &mut Socket, name: &str, is_ready: impl Fn(&Link) -> bool) -> io::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(5);
    while !get(socket, name)?.is_some_and(|link| is_ready(&link)) {
        if Instant::now() > deadline {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("{name} does not become operational"),
            ));
        }
        std::thread::sleep(Duration::from_micros(500));
    }

    Ok(())
}

/// Creates the bridge, down. Its MAC is fixed, because otherwise it would follow the lowest port MAC and
/// leave the containers' ARP caches stale.
pub fn create_bridge(socket: &mut Socket, name: &str, mac: Mac) -> io::Result<()> {
    let settings = Attributes::new()
        .attribute(BRIDGE_FORWARD_DELAY, &0_u32.to_ne_bytes())
        .attribute(BRIDGE_STP, &0_u32.to_ne_bytes())
        .attribute(BRIDGE_MULTICAST_SNOOPING, &[0]);
    let info = Attributes::new().string(INFO_KIND, "bridge").nested(INFO_DATA, settings);
    let message = Message::new(NEW_LINK, CREATE | EXCLUSIVE, &link_header(0, 0, 0, 0))
        .string(LINK_NAME, name)
        .attribute(LINK_ADDRESS, &mac)
        .nested(LINK_INFO, info);
    socket.request(message)
}

/// Creates a veth pair: `name` here as a port of `bridge`, its peer as `eth0` directly in the
/// namespace behind `namespace`. Both ends stay down.
pub fn create_veth(
    socket: &mut Socket,
    name: &str,
    bridge: u32,
    namespace: RawFd,
    mac: Mac,
    mtu: u32,
) -> io::Result<()> {
    let peer = Attributes::with_header(&link_header(0, 0, 0, 0))
        .string(LINK_NAME, "eth0")
        .attribute(LINK_MTU, &mtu.to_ne_bytes())
        .attribute(LINK_ADDRESS, &mac)
        .attribute(LINK_NAMESPACE_FD, &namespace.to_ne_bytes());
    let info = Attributes::new()
        .string(INFO_KIND, "veth")
        .nested(INFO_DATA, Attributes::new().nested(VETH_PEER, peer));
    let message = Message::new(NEW_LINK, CREATE | EXCLUSIVE, &link_header(0, 0, 0, 0))
        .string(LINK_NAME, name)
        .attribute(LINK_MASTER, &bridge.to_ne_bytes())
        .attribute(LINK_MTU, &mtu.to_ne_bytes())
        .nested(LINK_INFO, info);
    socket.request(message)
}

/// Creates a veth pair whose ends are both here: `name`, a port of `bridge`, and `peer`. Both stay down.
pub fn create_patch(socket: &mut Socket, name: &str, bridge: u32, peer: &str) -> io::Result<()> {
    let peer = Attributes::with_header(&link_header(0, 0, 0, 0)).string(LINK_NAME, peer);
    let info = Attributes::new()
        .string(INFO_KIND, "veth")
        .nested(INFO_DATA, Attributes::new().nested(VETH_PEER, peer));
    let message = Message::new(NEW_LINK, CREATE | EXCLUSIVE, &link_header(0, 0, 0, 0))
        .string(LINK_NAME, name)
        .attribute(LINK_MASTER, &bridge.to_ne_bytes())
        .nested(LINK_INFO, info);
    socket.request(message)
}

/// Removes a port from its bridge.
pub fn release_port(socket: &mut Socket, port: u32) -> io::Result<()> {
    let message = Message::new(SET_LINK, 0, &link_header(0, port, 0, 0));
    socket.request(message.attribute(LINK_MASTER, &0_u32.to_ne_bytes()))
}

/// Isolates a port from the other ports and disables MAC learning on it, so that only [`pin_mac`] maps a MAC
/// to a port.
pub fn restrict_port(socket: &mut Socket, port: u32) -> io::Result<()> {
    let off = [PORT_HAIRPIN, PORT_LEARNING, PORT_UNICAST_FLOOD];
    let settings = off.into_iter().fold(Attributes::new(), |all, kind| all.attribute(kind, &[0]));
    let message = Message::new(SET_LINK, 0, &link_header(FAMILY_BRIDGE, port, 0, 0))
        .nested(LINK_PORT, settings.attribute(PORT_ISOLATED, &[1]));
    socket.request(message)
}

/// Writes into the bridge's table that `mac` is behind `port`.
pub fn pin_mac(socket: &mut Socket, port: u32, mac: Mac) -> io::Result<()> {
    let header = neighbour_header(FAMILY_BRIDGE, port, STATE_NO_ARP, TO_MASTER);
    let message = Message::new(NEW_NEIGHBOUR, CREATE | REPLACE, &header).attribute(NEIGHBOUR_MAC, &mac);
    socket.request(message)
}

/// Adds a permanent neighbour entry, so that the host sends no ARP request whose reply could be spoofed.
pub fn pin_neighbour(socket: &mut Socket, link: u32, address: Ipv4Addr, mac: Mac) -> io::Result<()> {
    let header = neighbour_header(FAMILY_INET, link, STATE_PERMANENT, 0);
    let message = Message::new(NEW_NEIGHBOUR, CREATE | REPLACE, &header)
        .attribute(NEIGHBOUR_DESTINATION, &address.octets())
        .attribute(NEIGHBOUR_MAC, &mac);
    socket.request(message)
}

/// Undoes [`pin_neighbour`]; a missing entry is not an error.
pub fn unpin_neighbour(socket: &mut Socket, link: u32, address: Ipv4Addr) -> io::Result<()> {
    let message = Message::new(DELETE_NEIGHBOUR, 0, &neighbour_header(FAMILY_INET, link, 0, 0))
        .attribute(NEIGHBOUR_DESTINATION, &address.octets());
    absent_is_fine(socket.request(message))
}

pub fn set_up(socket: &mut Socket, index: u32) -> io::Result<()> {
    socket.request(Message::new(NEW_LINK, 0, &link_header(0, index, IF_UP, IF_UP)))
}

/// Brings a link up with ARP disabled.
pub fn set_up_in_silence(socket: &mut Socket, index: u32) -> io::Result<()> {
    let flags = IF_UP | IF_NO_ARP;
    socket.request(Message::new(NEW_LINK, 0, &link_header(0, index, flags, flags)))
}

/// Deletes a link by name; it is no error if there is none.
pub fn delete(socket: &mut Socket, name: &str) -> io::Result<()> {
    let message = Message::new(DELETE_LINK, 0, &link_header(0, 0, 0, 0)).string(LINK_NAME, name);
    absent_is_fine(socket.request(message))
}

/// Adds an address that is usable at once, without duplicate address detection.
pub fn add_ipv6_address(socket: &mut Socket, link: u32, address: Ipv6Addr, prefix_len: u8) -> io::Result<()> {
    const NO_DETECTION: u8 = 2;
    let header = [[FAMILY_INET6, prefix_len, NO_DETECTION, 0], link.to_ne_bytes()].concat();
    socket.request(Message::new(NEW_ADDRESS, CREATE | REPLACE, &header).attribute(1, &address.octets()))
}

/// An IPv6 network and its prefix length.
pub type Ipv6Prefix = (Ipv6Addr, u8);

pub fn add_ipv6_route(socket: &mut Socket, link: u32, to: Ipv6Prefix, gateway: Ipv6Addr) -> io::Result<()> {
    socket.request(ipv6_route(NEW_ROUTE, CREATE | REPLACE, link, to).attribute(5, &gateway.octets()))
}

/// A missing route is not an error.
pub fn delete_ipv6_route(socket: &mut Socket, link: u32, to: Ipv6Prefix) -> io::Result<()> {
    absent_is_fine(socket.request(ipv6_route(DELETE_ROUTE, 0, link, to)))
}

fn ipv6_route(kind: u16, flags: u16, link: u32, (network, length): Ipv6Prefix) -> Message {
    let header = [
        FAMILY_INET6,
        length,
        0,
        0,
        libc::RT_TABLE_MAIN,
        libc::RTPROT_BOOT,
        0,
        libc::RTN_UNICAST,
        0,
        0,
        0,
        0,
    ];
    Message::new(kind, flags, &header).attribute(1, &network.octets()).attribute(4, &link.to_ne_bytes())
}

/// The destinations of the unicast routes in all tables.
pub fn ipv6_destinations(socket: &mut Socket) -> io::Result<BTreeSet<Ipv6Prefix>> {
    let routes = socket.dump(Message::new(GET_ROUTE, 0, &[FAMILY_INET6, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]))?;
    let destinations = routes.iter().filter_map(|payload| {
        let (header, attributes) = payload.split_first_chunk::<12>()?;
        let network = find(attributes, 1).and_then(|bytes| bytes.first_chunk::<16>());
        let network = network.map_or(Ipv6Addr::UNSPECIFIED, |bytes| Ipv6Addr::from(*bytes));
        (header[0] == FAMILY_INET6 && header[7] == libc::RTN_UNICAST).then_some((network, header[1]))
    });
    Ok(destinations.collect())
}

/// As [`pin_neighbour`].
pub fn pin_ipv6_neighbour(socket: &mut Socket, link: u32, address: Ipv6Addr, mac: Mac) -> io::Result<()> {
    let header = neighbour_header(FAMILY_INET6, link, STATE_PERMANENT, 0);
    let message = Message::new(NEW_NEIGHBOUR, CREATE | REPLACE, &header);
    socket.request(message.attribute(NEIGHBOUR_DESTINATION, &address.octets()).attribute(NEIGHBOUR_MAC, &mac))
}

/// As [`host_addresses`].
pub fn host_ipv6_addresses(socket: &mut Socket) -> io::Result<BTreeSet<Ipv6Addr>> {
    let mut addresses = BTreeSet::new();
    for payload in socket.dump(Message::new(GET_ADDRESS, 0, &[FAMILY_INET6, 0, 0, 0, 0, 0, 0, 0]))? {
        let Some(([FAMILY_INET6, _, _, libc::RT_SCOPE_UNIVERSE, index @ ..], attributes)) =
            payload.split_first_chunk::<8>()
        else {
            continue;
        };
        let link =
            socket.get(Message::new(GET_LINK, 0, &link_header(0, u32::from_ne_bytes(*index), 0, 0)))?;
        if link
            .and_then(|link| parse_link(&link))
            .is_some_and(|it| !crate::network::rules::is_container_bridge(&it.name))
        {
            let local = find(attributes, 2).or_else(|| find(attributes, 1));
            addresses.extend(
                local.and_then(|bytes| bytes.first_chunk::<16>()).map(|bytes| Ipv6Addr::from(*bytes)),
            );
        }
    }
    Ok(addresses)
}

/// Adds or removes an unreachable route for `address`.
pub fn set_unreachable(socket: &mut Socket, address: Ipv4Addr, is_unreachable: bool) -> io::Result<()> {
    const MAIN_TABLE: u8 = 254;
    const PROTOCOL_BOOT: u8 = 3;
    const UNREACHABLE: u8 = 7;
    let header = [FAMILY_INET, 32, 0, 0, MAIN_TABLE, PROTOCOL_BOOT, 0, UNREACHABLE, 0, 0, 0, 0];
    let message = match is_unreachable {
        true => Message::new(NEW_ROUTE, CREATE | REPLACE, &header),
        false => Message::new(DELETE_ROUTE, 0, &header),
    };
    absent_is_fine(socket.request(message.attribute(1, &address.octets())))
}

/// Every IPv4 network that this host has an address in or a route to, with the link it is on
/// (0 if none). Default routes, and the two halves that VPNs split them into, are left out.
pub fn networks_in_use(socket: &mut Socket) -> io::Result<Vec<(Subnet, u32)>> {
    let addresses = socket.dump(Message::new(GET_ADDRESS, 0, &[FAMILY_INET, 0, 0, 0, 0, 0, 0, 0]))?;
    let routes = socket.dump(Message::new(GET_ROUTE, 0, &[FAMILY_INET, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]))?;
    let addresses = addresses.iter().filter_map(|payload| parse_address(payload));
    let routes = routes.iter().filter_map(|payload| parse_route(payload));
    Ok(addresses.chain(routes).filter(|(subnet, _)| subnet.prefix_len() > 1).collect())
}

/// Whether any table has an IPv4 default route, or one of its halves.
pub fn has_default_route(socket: &mut Socket) -> io::Result<bool> {
    let routes = socket.dump(Message::new(GET_ROUTE, 0, &[FAMILY_INET, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]))?;
    Ok(routes.iter().any(|route| matches!(route[..], [_, 0 | 1, _, _, _, _, _, libc::RTN_UNICAST, ..])))
}

/// The MTU for containers: the smallest among the links with a default route, or else with any
/// route, and at most Ethernet's. Only an IPv6-only host follows its IPv6 routes. `None` without a route.
pub fn container_mtu(socket: &mut Socket) -> io::Result<Option<u32>> {
    let family = if is_ipv6_only() && !has_default_route(socket)? { FAMILY_INET6 } else { FAMILY_INET };
    Ok(uplinks_of(socket, family)?.iter().map(|link| link.mtu.min(ETHERNET_MTU)).min())
}

/// The links with an IPv4 default route, or else those with any IPv4 route, except container bridges.
pub fn uplinks(socket: &mut Socket) -> io::Result<Vec<Link>> {
    uplinks_of(socket, FAMILY_INET)
}

fn uplinks_of(socket: &mut Socket, family: u8) -> io::Result<Vec<Link>> {
    const UNICAST: u8 = 1;

    let routes = socket.dump(Message::new(GET_ROUTE, 0, &[family, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]))?;
    let unicast = routes.iter().filter(|payload| payload.get(7) == Some(&UNICAST));
    // VPNs split the default route into two of prefix length 1.
    let routed: BTreeSet<(bool, u32)> = unicast
        .filter_map(|payload| Some((*payload.get(1)? > 1, u32_at(find(payload.get(12..)?, 4)?, 0)?)))
        .collect();

    let has_default = routed.first().is_some_and(|(is_specific, _)| !is_specific);
    let uplinks = routed.into_iter().filter(|(is_specific, _)| !(has_default && *is_specific)).filter_map(
        |(_, index)| {
            // The link may have gone since the routes were read.
            parse_link(&socket.get(Message::new(GET_LINK, 0, &link_header(0, index, 0, 0))).ok()??)
        },
    );
    Ok(uplinks.filter(|link| !crate::network::rules::is_container_bridge(&link.name)).collect())
}

/// The IPv4 addresses at which other machines may reach this host. Those of container bridges are left out,
/// since every host reuses them.
pub fn host_addresses(socket: &mut Socket) -> io::Result<BTreeSet<Ipv4Addr>> {
    const LOCAL: u16 = 2;
    const LABEL: u16 = 3;

    let found = socket.dump(Message::new(GET_ADDRESS, 0, &[FAMILY_INET, 0, 0, 0, 0, 0, 0, 0]))?;
    let addresses = found.iter().filter_map(|payload| {
        let attributes = payload.get(8..)?;
        let is_bridge = find(attributes, LABEL)
            .is_some_and(|label| crate::network::rules::is_container_bridge(&text(label)));
        ipv4(find(attributes, LOCAL)?).filter(|_| !is_bridge)
    });
    Ok(addresses.filter(|address| !address.is_loopback() && !address.is_link_local()).collect())
}

fn parse_address(payload: &[u8]) -> Option<(Subnet, u32)> {
    let prefix_len = *payload.get(1)?;
    let link = u32_at(payload, 4)?;
    let address = find(payload.get(8..)?, 1)?;
    Some((Subnet::containing(ipv4(address)?, prefix_len), link))
}

fn parse_route(payload: &[u8]) -> Option<(Subnet, u32)> {
    let prefix_len = *payload.get(1)?;
    let attributes = payload.get(12..)?;
    let address = find(attributes, 1)?;
    let link = find(attributes, 4).and_then(|value| u32_at(value, 0));
    Some((Subnet::containing(ipv4(address)?, prefix_len), link.unwrap_or(0)))
}

/// The IPv4 addresses of one link, with their prefix lengths.
pub fn addresses_of(socket: &mut Socket, link: u32) -> io::Result<Vec<(Ipv4Addr, u8)>> {
    let found = socket.dump(Message::new(GET_ADDRESS, 0, &[FAMILY_INET, 0, 0, 0, 0, 0, 0, 0]))?;
    let ours = found.iter().filter(|payload| u32_at(payload, 4) == Some(link));
    Ok(ours
        .filter_map(|payload| {
            let address = find(payload.get(8..)?, 2)?;
            Some((ipv4(address)?, *payload.get(1)?))
        })
        .collect())
}

fn ipv4(bytes: &[u8]) -> Option<Ipv4Addr> {
    Some(Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?))
}

pub fn absent_is_fine(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENOENT | libc::ESRCH)) => {
            Ok(())
        }
        other => other,
    }
}

/// struct ifinfomsg
fn link_header(family: u8, index: u32, flags: u32, change: u32) -> [u8; 16] {
    let mut header = [0; 16];
    header[0] = family;
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..12].copy_from_slice(&flags.to_ne_bytes());
    header[12..16].copy_from_slice(&change.to_ne_bytes());
    header
}

/// struct ndmsg
fn neighbour_header(family: u8, link: u32, state: u16, flags: u8) -> [u8; 12] {
    let mut header = [0; 12];
    header[0] = family;
    header[4..8].copy_from_slice(&link.to_ne_bytes());
    header[8..10].copy_from_slice(&state.to_ne_bytes());
    header[10] = flags;
    header
}
