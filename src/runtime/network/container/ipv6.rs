//! Outgoing IPv6 for containers, by masquerade, on hosts that have an IPv6 address.
//!
//! A container's IPv6 address is a fixed prefix and its IPv4 address, so the firewall's sets of sources serve both
//! families. Neighbours are permanent, so no neighbour discovery has to pass.
//!
//! A container gets routes only to the networks that the host has routes to. Its `connect` then fails at once for
//! any other, whereas the host's ICMP error would take effect only after a second.

use super::ipv6_only::Ipv4Reach;
use crate::network::host::Host;
use crate::network::inside::{Namespace, write_setting};
use crate::network::links::Ipv6Prefix;
use crate::network::loopback::within;
use crate::network::netlink::Socket;
use crate::network::nft::Set;
use crate::network::records::Records;
use crate::network::rule::{Layer, Rule};
use crate::network::subnet::{Subnet, mac_of};
use crate::network::{Namespaces, links};
use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

/// fd6e:6f64:6563::/96. With such a unique local source, resolvers prefer IPv4 where a host has both.
pub const PREFIX: [u8; 12] = nodectl_model::outside::guard::CONTAINER_PREFIX_V6;
const NAT64: [u8; 12] = [0, 0x64, 0xff, 0x9b, 0, 0, 0, 0, 0, 0, 0, 0];
const NAT64_MEMBERS: &str = "nat64_members";
pub const SOURCE: (Layer, u32) = (Layer::Network, 8);
pub const DESTINATION: (Layer, u32) = (Layer::Network, 24);
/// The set of the other nodes' addresses.
const MEMBERS: &str = "ipv6_members";
const MTU_MIN: u32 = 1280;
const DEFAULT_ROUTE: Ipv6Prefix = (Ipv6Addr::UNSPECIFIED, 0);
/// A host with more routes gives its containers a default route instead.
const ROUTES_MAX: usize = 256;

const METADATA: [Ipv6Addr; 6] = nodectl_model::outside::guard::METADATA_V6;

#[derive(Debug, Default)]
pub struct Ipv6 {
    wanted: Namespaces,
    /// The containers that have `routes`.
    connected: BTreeSet<Ipv4Addr>,
    routes: BTreeSet<Ipv6Prefix>,
    ipv4: Ipv4Reach,
}

impl Ipv6 {
    pub fn apply(&mut self, host: &Host, records: &Records, wanted: Namespaces) -> io::Result<()> {
        self.connected.retain(|address| wanted.contains_key(address));
        self.wanted = wanted;
        self.repair(host, records)
    }

    /// Connects the containers that lack IPv6. The host may get its address long after they have started.
    pub fn repair(&mut self, host: &Host, records: &Records) -> io::Result<()> {
        self.ipv4.update(&self.wanted, host.remote_subnets())?;

        let mut socket = Socket::route()?;
        if self.wanted.is_empty() || links::host_ipv6_addresses(&mut socket)?.is_empty() {
            return Ok(());
        }
        let Some(bridge) = links::get(&mut socket, &host.bridge)?.filter(|it| it.mtu >= MTU_MIN) else {
            return Ok(());
        };
        host.forward_ipv6(records).map_err(io::Error::other)?;

        let mut routes = outside_routes(&mut socket)?;
        if routes.contains(&DEFAULT_ROUTE) || routes.len() > ROUTES_MAX {
            routes = [DEFAULT_ROUTE].into();
        }
        if routes != self.routes {
            self.routes = routes;
            self.connected.clear();
        }

        for (address, namespace) in &self.wanted {
            if !self.connected.contains(address) {
                let subnet = host.layout().subnet_with(*address).unwrap_or(host.subnet);
                for subnet in [host.subnet, subnet] {
                    enable(&mut socket, &bridge, subnet.gateway(), subnet.prefix_len())?;
                }
                links::pin_ipv6_neighbour(&mut socket, bridge.index, address_of(*address), mac_of(*address))?;
                connect(namespace, *address, host.subnet, &self.routes)?;
                self.connected.insert(*address);
            }
        }
        Ok(())
    }
}

/// The place of the IPv4 address within an IPv6 address.
fn embedded((layer, offset): (Layer, u32)) -> (Layer, u32) {
    (layer, offset + 12)
}

/// Matches the IPv6 addresses of a node's containers.
pub fn address_in(rule: Rule, address: (Layer, u32), subnet: Subnet) -> Rule {
    let (layer, offset) = embedded(address);
    let with_prefix = rule.ipv6_only().bytes_are(address.0, address.1, &PREFIX);
    with_prefix.masked_bytes_are(layer, offset, subnet.mask().octets(), subnet.base().octets())
}

/// Without `members`, the set keeps the elements that it has in the kernel.
pub fn member_set(members: Option<&BTreeSet<Ipv6Addr>>) -> Set {
    let elements = members.map(|all| all.iter().map(|address| address.octets().to_vec()).collect());
    Set { name: MEMBERS, key_types: &[8], key_len: 16, elements }
}

/// The IPv4 addresses of the other nodes, as NAT64 reaches them. Without `members`, the set keeps its elements.
pub fn nat64_member_set(members: Option<&BTreeSet<Ipv4Addr>>) -> Set {
    embedding_set(NAT64_MEMBERS, NAT64, members.map(|all| all.iter().copied().collect()))
}

/// A set of IPv4 addresses behind `prefix`. nft cannot load a rule that looks up only a part of an IPv6 address.
pub fn embedding_set(name: &'static str, prefix: [u8; 12], addresses: Option<Vec<Ipv4Addr>>) -> Set {
    let key = |address: &Ipv4Addr| [&prefix[..], &address.octets()[..]].concat();
    Set { name, key_types: &[8], key_len: 16, elements: addresses.map(|all| all.iter().map(key).collect()) }
}

/// Containers reach the public ports of nodes only over IPv4.
pub fn blocked_destinations() -> Vec<Rule> {
    let to = |prefix: &[u8]| Rule::new().ipv6_only().bytes_are(DESTINATION.0, DESTINATION.1, prefix);

    let mut rules = Vec::from(METADATA.map(|address| to(&address.octets()).reject()));
    rules.push(Rule::new().ipv6_only().ipv6_address_in_set(DESTINATION, MEMBERS).reject());
    rules.push(Rule::new().ipv6_only().ipv6_address_in_set(DESTINATION, NAT64_MEMBERS).reject());
    rules
}

/// The routes that lead beyond the link and the container network.
fn outside_routes(socket: &mut Socket) -> io::Result<BTreeSet<Ipv6Prefix>> {
    let mut routes = links::ipv6_destinations(socket)?;
    routes.retain(|(network, _)| {
        let is_local = network.is_loopback() || network.is_unicast_link_local() || network.is_multicast();
        !is_local && !network.octets().starts_with(&PREFIX)
    });
    Ok(routes)
}

fn connect(
    namespace: &Namespace,
    address: Ipv4Addr,
    subnet: Subnet,
    routes: &BTreeSet<Ipv6Prefix>,
) -> io::Result<()> {
    within(namespace, || {
        let mut socket = Socket::route()?;
        let Some(link) = links::get(&mut socket, "eth0")? else { return Ok(()) };
        let gateway = subnet.gateway();
        // The gateway must be on the link, also from an added subnet.
        let prefix_len = if subnet.slot_of(address).is_some() { subnet.prefix_len() } else { 0 };
        enable(&mut socket, &link, address, prefix_len)?;
        links::pin_ipv6_neighbour(&mut socket, link.index, address_of(gateway), mac_of(gateway))?;

        let present = outside_routes(&mut socket)?;
        for route in routes.difference(&present) {
            links::add_ipv6_route(&mut socket, link.index, *route, address_of(gateway))?;
        }
        present
            .difference(routes)
            .try_for_each(|route| links::delete_ipv6_route(&mut socket, link.index, *route))
    })
}

fn enable(socket: &mut Socket, link: &links::Link, address: Ipv4Addr, prefix_len: u8) -> io::Result<()> {
    // Mode 1 generates no link-local address.
    for (setting, value) in [("accept_ra", "0"), ("addr_gen_mode", "1"), ("disable_ipv6", "0")] {
        write_setting(&format!("ipv6/conf/{}/{setting}", link.name), value)?;
    }
    links::add_ipv6_address(socket, link.index, address_of(address), 96 + prefix_len)
}

fn address_of(address: Ipv4Addr) -> Ipv6Addr {
    let mut octets = [0; 16];
    octets[..12].copy_from_slice(&PREFIX);
    octets[12..].copy_from_slice(&address.octets());
    octets.into()
}
