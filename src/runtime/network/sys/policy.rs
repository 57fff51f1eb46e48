//! IPv4 policy routing: rules, routes in other tables, and lookups that follow them (linux/fib_rules.h).

use super::links::absent_is_fine;
use super::netlink::{CREATE, EXCLUSIVE, Message, REPLACE, Socket, find, u32_at};
use super::routes::present_is_fine;
use crate::network::subnet::Subnet;
use std::io;
use std::net::Ipv4Addr;

// Rules and routes number their first attributes alike.
const DESTINATION: u16 = 1;
const SOURCE: u16 = 2;
const ROUTE_LINK: u16 = 4;
const RULE_PRIORITY: u16 = 6;
const LOOK_UP_TABLE: u8 = 1;

/// `ip rule add from FROM to TO lookup TABLE priority PRIORITY`.
pub struct RoutingRule {
    pub from: Subnet,
    pub to: Subnet,
    pub table: u8,
    pub priority: u32,
}

impl RoutingRule {
    /// An existing rule is not an error.
    pub fn add(&self, socket: &mut Socket) -> io::Result<()> {
        present_is_fine(socket.request(self.message(libc::RTM_NEWRULE, CREATE | EXCLUSIVE)))
    }

    /// A missing rule is not an error, and neither is a kernel without rules.
    pub fn delete(&self, socket: &mut Socket) -> io::Result<()> {
        match socket.request(self.message(libc::RTM_DELRULE, 0)) {
            Err(error) if is_unsupported(&error) => Ok(()),
            result => absent_is_fine(result),
        }
    }

    fn message(&self, kind: u16, flags: u16) -> Message {
        let header = header(self.to.prefix_len(), self.from.prefix_len(), self.table, LOOK_UP_TABLE);
        Message::new(kind, flags, &header)
            .attribute(DESTINATION, &self.to.base().octets())
            .attribute(SOURCE, &self.from.base().octets())
            .attribute(RULE_PRIORITY, &self.priority.to_ne_bytes())
    }
}

/// 0.0.0.0/0.
pub fn anywhere() -> Subnet {
    Subnet::containing(Ipv4Addr::UNSPECIFIED, 0)
}

/// Whether the kernel lacks `CONFIG_IP_MULTIPLE_TABLES`.
pub fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT))
}

/// Adds a route that has no link, such as `RTN_THROW` or `RTN_UNREACHABLE`.
pub fn add_route(socket: &mut Socket, table: u8, to: Subnet, kind: u8) -> io::Result<()> {
    let message =
        Message::new(libc::RTM_NEWROUTE, CREATE | REPLACE, &header(to.prefix_len(), 0, table, kind));
    socket.request(message.attribute(DESTINATION, &to.base().octets()))
}

/// The index of the link by which the host would send to `address`; `None` if it would discard the packet.
pub fn link_towards(socket: &mut Socket, address: Ipv4Addr) -> io::Result<Option<u32>> {
    let request =
        Message::new(libc::RTM_GETROUTE, 0, &header(32, 0, 0, 0)).attribute(DESTINATION, &address.octets());
    match socket.get(request) {
        Ok(route) => Ok(route.and_then(|route| u32_at(find(route.get(12..)?, ROUTE_LINK)?, 0))),
        Err(error) => match error.raw_os_error() {
            Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL) => Ok(None),
            _ => Err(error),
        },
    }
}

/// struct rtmsg, and struct fib_rule_hdr
fn header(destination_len: u8, source_len: u8, table: u8, kind: u8) -> [u8; 12] {
    [libc::AF_INET as u8, destination_len, source_len, 0, table, 0, 0, kind, 0, 0, 0, 0]
}
