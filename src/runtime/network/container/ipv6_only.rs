//! On a host with only IPv6, takes the IPv4 internet out of the containers' routes.
//!
//! Their resolvers then sort IPv6 addresses first, and `connect` fails at once for the others. The default route must
//! stay, for replies to the IPv4 clients of other nodes. A rule therefore selects only the lookups that have no source
//! address yet, which are those of new outgoing connections.

use crate::network::loopback::within;
use crate::network::netlink::Socket;
use crate::network::subnet::Subnet;
use crate::network::sys::policy::{self, RoutingRule, anywhere};
use crate::network::{Namespaces, links};
use nodectl_base::outbound::routes::is_ipv6_only;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

const TABLE: u8 = 100;
/// The ranges of the subnet pools, and that of multicast and internal addresses.
const INTERNAL: [([u8; 4], u8); 5] = [
    ([10, 0, 0, 0], 8),
    ([100, 64, 0, 0], 10),
    ([172, 16, 0, 0], 12),
    ([192, 168, 0, 0], 16),
    ([224, 0, 0, 0], 3),
];

#[derive(Debug, Default)]
pub struct Ipv4Reach {
    /// The networks that each container can call; `None` for all.
    written: BTreeMap<Ipv4Addr, Option<BTreeSet<Subnet>>>,
}

impl Ipv4Reach {
    /// Follows the host's routes. `remote` are the subnets of the other nodes.
    pub fn update(&mut self, containers: &Namespaces, remote: BTreeSet<Subnet>) -> io::Result<()> {
        self.written.retain(|address, _| containers.contains_key(address));
        let wanted = reachable_networks(remote)?;
        for (address, namespace) in containers {
            if self.written.get(address) != Some(&wanted) {
                within(namespace, || write(wanted.as_ref()))?;
                self.written.insert(*address, wanted.clone());
            }
        }
        Ok(())
    }
}

fn reachable_networks(mut networks: BTreeSet<Subnet>) -> io::Result<Option<BTreeSet<Subnet>>> {
    let mut socket = Socket::route()?;
    // A table that only forwarded packets use may have a default route.
    if !is_ipv6_only() || links::has_default_route(&mut socket)? {
        return Ok(None);
    }

    let internal = INTERNAL.map(|(base, prefix_len)| Subnet::containing(base.into(), prefix_len));
    networks.extend(links::networks_in_use(&mut socket)?.into_iter().map(|(network, _)| network));
    networks.retain(|network| {
        !internal.iter().any(|range| range.overlaps(*network) && range.prefix_len() <= network.prefix_len())
    });
    networks.extend(internal);
    Ok(Some(networks))
}

/// A network that the host has lost stays listed, and connections to it fail at the host.
fn write(networks: Option<&BTreeSet<Subnet>>) -> io::Result<()> {
    let mut socket = Socket::route()?;
    let unbound = Subnet::containing(Ipv4Addr::UNSPECIFIED, 32);
    let rule = RoutingRule { from: unbound, to: anywhere(), table: TABLE, priority: TABLE.into() };
    let Some(networks) = networks else { return rule.delete(&mut socket) };

    match rule.add(&mut socket) {
        // Such a kernel would put the routes into the main table.
        Err(error) if policy::is_unsupported(&error) => return Ok(()),
        result => result?,
    }
    for network in networks {
        policy::add_route(&mut socket, TABLE, *network, libc::RTN_THROW)?;
    }
    policy::add_route(&mut socket, TABLE, anywhere(), libc::RTN_UNREACHABLE)
}
