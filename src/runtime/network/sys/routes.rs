//! Adds and removes IPv4 addresses and routes.

use crate::network::links::absent_is_fine;
use crate::network::netlink::{CREATE, Message, REPLACE, Socket};
use crate::network::subnet::Subnet;
use netlink_packet_core::Emitable;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use std::io;
use std::net::Ipv4Addr;

/// The meaning of a route.
#[derive(Clone, Copy)]
pub enum Route {
    Via(Ipv4Addr),
    /// The destination is on the link, and is called from this address.
    OnLinkFrom(Ipv4Addr),
    /// The destination's addresses are the host's own, for as long as the link exists.
    Local,
}

pub fn add_address(socket: &mut Socket, link: u32, address: Ipv4Addr, prefix_len: u8) -> io::Result<()> {
    send(
        socket,
        CREATE | REPLACE,
        &RouteNetlinkMessage::NewAddress(address_message(link, address, prefix_len)),
    )
}

/// Gives the link the subnet's first address, but no route.
pub fn add_unrouted_address(socket: &mut Socket, link: u32, subnet: Subnet) -> io::Result<()> {
    let mut message = address_message(link, subnet.gateway(), subnet.prefix_len());
    message.attributes.push(AddressAttribute::Flags(AddressFlags::NoPrefixRoute));
    present_is_fine(send(socket, CREATE, &RouteNetlinkMessage::NewAddress(message)))
}

/// A missing address is not an error.
pub fn delete_unrouted_address(socket: &mut Socket, link: u32, subnet: Subnet) -> io::Result<()> {
    let message = address_message(link, subnet.gateway(), subnet.prefix_len());
    match send(socket, 0, &RouteNetlinkMessage::DelAddress(message)) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(()),
        other => other,
    }
}

pub fn add_default_route(socket: &mut Socket, link: u32, gateway: Ipv4Addr) -> io::Result<()> {
    let message = route_message(link, Subnet::containing(Ipv4Addr::UNSPECIFIED, 0), Route::Via(gateway));
    send(socket, CREATE | REPLACE, &RouteNetlinkMessage::NewRoute(message))
}

/// An existing route is not an error.
pub fn add(socket: &mut Socket, link: u32, to: Subnet, route: Route) -> io::Result<()> {
    present_is_fine(send(socket, CREATE, &RouteNetlinkMessage::NewRoute(route_message(link, to, route))))
}

/// A missing route is not an error.
pub fn delete(socket: &mut Socket, link: u32, to: Subnet, route: Route) -> io::Result<()> {
    absent_is_fine(send(socket, 0, &RouteNetlinkMessage::DelRoute(route_message(link, to, route))))
}

fn address_message(link: u32, address: Ipv4Addr, prefix_len: u8) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.prefix_len = prefix_len;
    message.header.index = link;
    message.attributes.push(AddressAttribute::Address(address.into()));
    message.attributes.push(AddressAttribute::Local(address.into()));
    message
}

fn route_message(link: u32, to: Subnet, route: Route) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = AddressFamily::Inet;
    message.header.destination_prefix_length = to.prefix_len();
    message.header.protocol = RouteProtocol::Boot;
    message.header.table = libc::RT_TABLE_MAIN;
    message.header.kind = RouteType::Unicast;
    message.attributes.push(RouteAttribute::Destination(RouteAddress::Inet(to.base())));
    message.attributes.push(RouteAttribute::Oif(link));

    match route {
        Route::Via(gateway) => message.attributes.push(RouteAttribute::Gateway(RouteAddress::Inet(gateway))),
        Route::OnLinkFrom(source) => {
            message.header.scope = RouteScope::Link;
            message.attributes.push(RouteAttribute::PrefSource(RouteAddress::Inet(source)));
        }
        Route::Local => {
            message.header.scope = RouteScope::Host;
            message.header.table = libc::RT_TABLE_LOCAL;
            message.header.kind = RouteType::Local;
        }
    }
    message
}

fn send(socket: &mut Socket, flags: u16, message: &RouteNetlinkMessage) -> io::Result<()> {
    let mut payload = Vec::new();
    message.emit(&mut payload).map_err(io::Error::other)?;
    socket.request(Message::new(message.message_type(), flags, &payload))
}

pub fn present_is_fine(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}
