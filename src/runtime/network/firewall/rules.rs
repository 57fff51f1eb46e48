//! Builds a node's firewall rules for container traffic. Pure.
//!
//! ```text
//!  container ─ eth0 ═ nv<tag>-<n> ─ ndctl-<tag> ─┬─ input ······ the node: public ports only
//!                        │                       ├─ forward ···· out: the world, but no other
//!                bridge prerouting               │               container, no metadata service
//!            its own MAC and address or nothing  └─ postrouting  masquerade
//!                        │
//!               inet apps: reject unserved ports at app addresses
//!                        │
//!               inet lead_inside: redirect DNS, app and instance addresses to the proxy
//! ```
//!
//! There are two tables with the same name. The `bridge` table checks each incoming frame against its port's
//! owner, so the `inet` table can trust source addresses. The bridge itself isolates the ports from each
//! other (see `links::restrict_port`).

use crate::network::egress::{self, EgressLimits};
use crate::network::layout::Layout;
use crate::network::{ipv6, own_proxy, remote};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use crate::network::nft::{Base, Chain, Family, Hook, Set, Table};
use crate::network::rule::{
    ESTABLISHED, INVALID, Layer, RELATED, Rule, Side, interface_key, place_key, port_key, service_key,
};
use crate::network::subnet::{Subnet, mac_of};
use crate::network::{Inside, Proto};
use nodectl_model::routes::internal::range;
use nodectl_model::routes::{clients, instances};

/// The sets, in the bridge table, of each port's allowed MAC and IP address.
const PORTS: &str = "ports";
const IPV6_PORTS: &str = "ipv6_ports";
/// The set, in the inet table, of other bridges that hold containers or virtual machines.
pub const OTHER_BRIDGES: &str = "other_bridges";
/// The set, in the inet table, of app addresses and ports that are served.
pub const SERVED: &str = "served";

/// The set, in the inet table, of the other nodes' addresses.
pub const MEMBERS: &str = "members";
/// The set, in the inet table, of the public listeners at those addresses.
pub const MEMBER_LISTENERS: &str = "member_listeners";
/// The sets, in the inet table, of this node's public listeners: on one address, and on all.
const LISTENERS: &str = "listeners";
const WILDCARD_LISTENERS: &str = "wildcard_listeners";

pub(in crate::network) const ETHERTYPE_IPV4: u16 = 0x0800;
pub(in crate::network) const ETHERTYPE_ARP: u16 = 0x0806;
const ETHERTYPE_IPV6: u16 = 0x86dd;
const ETHERNET_SOURCE: (Layer, u32) = (Layer::Link, 6);
const ARP_SENDER_MAC: (Layer, u32) = (Layer::Network, 8);
pub(in crate::network) const ARP_SENDER_ADDRESS: (Layer, u32) = (Layer::Network, 14);
pub(in crate::network) const IPV4_SOURCE: (Layer, u32) = (Layer::Network, 12);
pub(in crate::network) const IPV4_DESTINATION: (Layer, u32) = (Layer::Network, 16);
const SOURCES: [(Layer, u32); 2] = [IPV4_SOURCE, ipv6::SOURCE];
const DESTINATIONS: [(Layer, u32); 2] = [IPV4_DESTINATION, ipv6::DESTINATION];
const ICMP: u8 = 1;
const ICMP_ECHO_REQUEST: u8 = 8;

/// Name prefixes of bridges that host containers or VMs, including this node's: traffic routed back to it is
/// for another container. Docker's `br-` plus twelve hex digits is matched separately
/// ([`is_container_bridge`]), because a prefix would also match an uplink named `br-lan`.
const CONTAINER_BRIDGE_PREFIXES: [&str; 7] = ["ndctl-", "docker", "virbr", "podman", "cni", "lxcbr", "lxdbr"];

/// The inputs of one node's rules.
#[derive(Debug, Clone)]
pub struct Facts<'a> {
    pub table: &'a str,
    pub bridge: &'a str,
    pub veth_prefix: &'a str,
    pub layout: Layout,
    /// The other nodes' container subnets. `None` keeps the current set.
    pub remote_subnets: Option<&'a BTreeSet<Subnet>>,
    pub allowed_gateway_ports: &'a [(Proto, u16)],
    pub inside: Option<Inside>,
    /// The proxy also carries TCP to the addresses of this node's containers.
    pub relays_local: bool,
    /// `None` keeps the current set.
    pub served: Option<&'a BTreeSet<SocketAddrV4>>,
    /// `None` keeps the current set.
    pub members: Option<&'a BTreeSet<Ipv4Addr>>,
    /// `None` keeps the current set.
    pub member_listeners: Option<&'a BTreeSet<SocketAddrV4>>,
    /// `None` keeps the current set.
    pub ipv6_members: Option<&'a BTreeSet<Ipv6Addr>>,
    /// This node's public listeners. `None` keeps the current sets.
    pub listeners: Option<&'a BTreeSet<SocketAddrV4>>,
    /// The listeners that take the containers' requests to the same port of other nodes: see [`own_proxy`].
    pub own_proxy: &'a BTreeSet<SocketAddrV4>,
    /// `None` keeps the current limits.
    pub egress: Option<&'a EgressLimits>,
    /// The nodes' client-facing ports, which containers may also reach.
    pub client_ports: &'a BTreeSet<u16>,
    pub other_bridges: BTreeSet<String>,
    pub slots: Vec<u32>,
}

pub fn tables(facts: &Facts) -> Vec<Table> {
    // An older version leaves this table alone, so the proxy keeps working after a rollback until it is replaced.
    let clients = Table {
        family: Family::Inet,
        name: clients_table_name(facts.table),
        sets: Vec::new(),
        chains: client_chains(facts).into(),
    };
    vec![bridge_table(facts), inet_table(facts), clients]
}

pub fn clients_table_name(main_table: &str) -> String {
    format!("{main_table}-clients")
}

/// The table that remains after a flush (see `isolation`). It lets the proxy reach containers, and containers
/// reach this node's public ports. `forwarding` is the table that keeps the host from routing, if there is one.
pub fn isolation_table(facts: &Facts, forwarding: Option<&Table>) -> Table {
    // An older version redirects to other ports.
    let mut to_node = vec![Rule::new().led().accept()];
    to_node.extend(allowed_at_node(facts));
    to_node.extend(public_listeners());
    to_node.push(Rule::new().reject());

    // A packet that still has its container's address after NAT has not passed the main table.
    let leaving = Rule::new().interface_is_not(Side::Out, facts.bridge).interface_is_not(Side::Out, "lo");
    let untranslated = Chain {
        name: "untranslated",
        base: Some(Base { kind: "filter", hook: Hook::Postrouting, priority: 200 }),
        rules: of_containers(facts, &leaving, SOURCES, Rule::drop),
    };

    let mut table = Table {
        family: Family::Inet,
        name: format!("{}-isolation", facts.table),
        sets: isolation_sets(facts),
        chains: vec![
            prerouting(facts),
            input(facts),
            forward(facts),
            Chain { name: "to_node", base: None, rules: to_node },
            Chain { name: "to_world", base: None, rules: blocked_destinations(facts) },
            remote::chain(),
            untranslated,
        ],
    };
    table.chains.extend(client_chains(facts));
    if let Some(Table { sets, chains, .. }) = forwarding.cloned() {
        table.sets.extend(sets);
        table.chains.extend(chains.into_iter().map(|chain| Chain { name: "between_host_links", ..chain }));
    }

    table
}

/// The elements that allow traffic from the container in `slot`, each with the name of its set.
pub fn owner_of_port(veth_prefix: &str, layout: &Layout, slot: u32) -> [(&'static str, Vec<u8>); 2] {
    let address = layout.address(slot);
    let key = |octets: &[u8]| port_key(&format!("{veth_prefix}{slot}"), mac_of(address), octets);
    [(PORTS, key(&address.octets())), (IPV6_PORTS, key(&[&ipv6::PREFIX[..], &address.octets()[..]].concat()))]
}

/// Whether an interface of this name is a bridge of another node's, of Docker's or the like.
pub fn is_container_bridge(name: &str) -> bool {
    let docker_network = name
        .strip_prefix("br-")
        .is_some_and(|id| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit()));
    docker_network || CONTAINER_BRIDGE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

fn bridge_table(facts: &Facts) -> Table {
    let from_container = || Rule::new().interface_starts_with(Side::In, facts.veth_prefix);
    let prerouting = Chain {
        name: "prerouting",
        // -200 is the bridge family's `filter`: before br_netfilter hands the frame to iptables.
        base: Some(Base { kind: "filter", hook: Hook::Prerouting, priority: -200 }),
        rules: vec![from_container().jump("from_container")],
    };

    // Ethernet and IPv4, request or reply: what the rest of the match relies on.
    let arp_over_ethernet = [0, 1, 8, 0, 6, 4];
    let from_container = Chain {
        name: "from_container",
        base: None,
        rules: vec![
            Rule::new()
                .ethertype_is(ETHERTYPE_IPV4)
                .port_owns(ETHERNET_SOURCE, IPV4_SOURCE, 4, PORTS)
                .accept(),
            Rule::new()
                .ethertype_is(ETHERTYPE_ARP)
                .bytes_are(Layer::Network, 0, &arp_over_ethernet)
                .port_owns(ETHERNET_SOURCE, ARP_SENDER_ADDRESS, 4, PORTS)
                .port_owns(ARP_SENDER_MAC, ARP_SENDER_ADDRESS, 4, PORTS)
                .accept(),
            Rule::new()
                .ethertype_is(ETHERTYPE_IPV6)
                .port_owns(ETHERNET_SOURCE, ipv6::SOURCE, 16, IPV6_PORTS)
                .accept(),
            // VLAN tags and spoofed frames.
            Rule::new().drop(),
        ],
    };

    let owners = facts.slots.iter().map(|slot| owner_of_port(facts.veth_prefix, &facts.layout, *slot));
    let (ipv4_keys, ipv6_keys) = owners.map(|[(_, ipv4), (_, ipv6)]| (ipv4, ipv6)).unzip();
    let ports = Set { name: PORTS, key_types: &[41, 9, 7], key_len: 28, elements: Some(ipv4_keys) };
    let ipv6_ports = Set { name: IPV6_PORTS, key_types: &[41, 9, 8], key_len: 40, elements: Some(ipv6_keys) };

    Table {
        family: Family::Bridge,
        name: facts.table.to_owned(),
        sets: vec![ports, ipv6_ports],
        chains: vec![prerouting, from_container],
    }
}

/// The sets of both inet tables.
fn isolation_sets(facts: &Facts) -> Vec<Set> {
    let services = Set {
        name: "gateway_ports",
        key_types: &[12, 13],
        key_len: 8,
        elements: Some(
            facts
                .allowed_gateway_ports
                .iter()
                .map(|(proto, port)| service_key(proto.number(), *port))
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect(),
        ),
    };

    let other_bridges = Set {
        name: OTHER_BRIDGES,
        key_types: &[41],
        key_len: 16,
        elements: Some(facts.other_bridges.iter().map(|name| interface_key(name)).collect()),
    };

    let member_listeners = Set {
        name: MEMBER_LISTENERS,
        key_types: &[7, 13],
        key_len: 8,
        elements: facts.member_listeners.map(served_keys),
    };

    [services, other_bridges, member_listeners, ipv6::member_set(facts.ipv6_members)]
        .into_iter()
        .chain(listener_sets(facts.listeners))
        .chain(member_sets(facts.members))
        .chain([remote::set(facts.remote_subnets)])
        .collect()
}

/// Without `listeners`, the sets keep the elements that they have in the kernel.
pub fn listener_sets(listeners: Option<&BTreeSet<SocketAddrV4>>) -> [Set; 2] {
    let wildcards = listeners.map(|all| {
        let wildcards = all.iter().filter(|listener| listener.ip().is_unspecified());
        wildcards.map(|listener| service_key(Proto::Tcp.number(), listener.port())).collect()
    });
    [
        Set { name: LISTENERS, key_types: &[7, 13], key_len: 8, elements: listeners.map(served_keys) },
        Set { name: WILDCARD_LISTENERS, key_types: &[12, 13], key_len: 8, elements: wildcards },
    ]
}

fn inet_table(facts: &Facts) -> Table {
    let served =
        Set { name: SERVED, key_types: &[7, 13], key_len: 8, elements: facts.served.map(served_keys) };

    Table {
        family: Family::Inet,
        name: facts.table.to_owned(),
        sets: isolation_sets(facts).into_iter().chain([served]).chain(egress::sets(facts.egress)).collect(),
        chains: vec![
            prerouting(facts),
            apps(facts),
            lead_inside(facts),
            input(facts),
            forward(facts),
            Chain { name: "to_node", base: None, rules: to_node(facts) },
            Chain { name: "to_world", base: None, rules: to_world(facts) },
            egress::chain(),
            remote::chain(),
            postrouting(facts),
        ],
    }
}

/// Drops packets from other interfaces that use the container subnet: as source it is spoofed, and as
/// destination it bypasses the proxy. Runs before conntrack reverses NAT, so responses to masqueraded
/// requests still carry the node's own address here.
fn prerouting(facts: &Facts) -> Chain {
    let from_elsewhere =
        || Rule::new().interface_is_not(Side::In, facts.bridge).interface_is_not(Side::In, "lo");
    Chain {
        name: "prerouting",
        base: Some(Base { kind: "filter", hook: Hook::Prerouting, priority: -300 }),
        rules: [SOURCES, DESTINATIONS]
            .map(|ends| of_containers(facts, &from_elsewhere(), ends, Rule::drop))
            .concat(),
    }
}

/// Rejects connections to unserved app addresses and ports, so that an app that connects too early fails
/// immediately. Established connections are kept. Runs before the redirect, after which a reset would carry
/// the wrong address.
fn apps(facts: &Facts) -> Chain {
    let (base, prefix_len) = range();
    let to_apps = || {
        let from_container = Rule::new().interface_is(Side::In, facts.bridge);
        address_in(from_container, IPV4_DESTINATION, Subnet::containing(base, prefix_len))
    };

    let tcp = || to_apps().transport_is(Proto::Tcp.number());
    Chain {
        name: "apps",
        // nft's `mangle`: behind conntrack, before `dstnat`.
        base: Some(Base { kind: "filter", hook: Hook::Prerouting, priority: -150 }),
        rules: [
            Rule::new().connection_is(ESTABLISHED | RELATED).accept(),
            tcp().place_in_set(IPV4_DESTINATION, SERVED).accept(),
            tcp().reset(),
            // App addresses support only TCP.
            to_apps().reject(),
            // So do instance addresses, but on every port.
            to_instances(facts).transport_is(Proto::Tcp.number()).accept(),
            to_instances(facts).reject(),
        ]
        .into_iter()
        .chain(own_proxy::limits(facts))
        .collect(),
    }
}

fn to_instances(facts: &Facts) -> Rule {
    let range = Subnet::containing(instances::RANGE, instances::RANGE_PREFIX_LEN);
    address_in(Rule::new().interface_is(Side::In, facts.bridge), IPV4_DESTINATION, range)
}

/// Redirects traffic for the gateway's port 53 and for the addresses of apps, instances and other nodes' containers to
/// the proxy's gateway ports.
fn lead_inside(facts: &Facts) -> Chain {
    let gateway = facts.layout.local.gateway().octets();
    let (base, prefix_len) = range();
    let from_container = || Rule::new().interface_is(Side::In, facts.bridge).ipv4_only();

    let mut rules = own_proxy::redirects(facts);
    if let Some(inside) = facts.inside {
        let names = inside.names.map(|(udp, tcp)| [(Proto::Udp, udp), (Proto::Tcp, tcp)]);
        for (proto, port) in names.into_iter().flatten() {
            let asked = from_container().bytes_are(IPV4_DESTINATION.0, IPV4_DESTINATION.1, &gateway);
            let asked = asked.transport_is(proto.number());
            rules.push(asked.bytes_are(Layer::Transport, 2, &NAMES.to_be_bytes()).lead_to(gateway, port));
        }
        let tcp = from_container().transport_is(Proto::Tcp.number());
        let to_apps = address_in(tcp.clone(), IPV4_DESTINATION, Subnet::containing(base, prefix_len));
        rules.push(to_apps.lead_to(gateway, inside.tcp));
        rules.push(to_instances(facts).transport_is(Proto::Tcp.number()).lead_to(gateway, inside.tcp));
        rules.extend(remote::destinations(tcp.clone()).map(|rule| rule.lead_to(gateway, inside.tcp)));
        for subnet in facts.layout.subnets().filter(|_| facts.relays_local) {
            rules.push(
                address_in(tcp.clone(), IPV4_DESTINATION, Subnet::containing(subnet.gateway(), 32)).accept(),
            );
            rules.push(address_in(tcp.clone(), IPV4_DESTINATION, subnet).lead_to(gateway, inside.tcp));
        }
    }

    Chain {
        name: "lead_inside",
        // nft's `dstnat`.
        base: Some(Base { kind: "nat", hook: Hook::Prerouting, priority: -100 }),
        rules,
    }
}

/// The DNS port.
const NAMES: u16 = 53;

/// The elements of [`SERVED`].
pub fn served_keys(served: &BTreeSet<SocketAddrV4>) -> Vec<Vec<u8>> {
    served.iter().map(|place| place_key(place.ip().octets(), place.port())).collect()
}

/// Without `members`, the sets keep the elements that they have in the kernel.
pub fn member_sets(members: Option<&BTreeSet<Ipv4Addr>>) -> [Set; 2] {
    let elements = members.map(|all| all.iter().map(|address| address.octets().to_vec()).collect());
    [Set { name: MEMBERS, key_types: &[7], key_len: 4, elements }, ipv6::nat64_member_set(members)]
}

fn input(facts: &Facts) -> Chain {
    Chain {
        name: "input",
        base: Some(Base { kind: "filter", hook: Hook::Input, priority: 0 }),
        rules: vec![Rule::new().interface_is(Side::In, facts.bridge).jump("to_node")],
    }
}

fn to_node(facts: &Facts) -> Vec<Rule> {
    let led = |proto: Proto, port: u16| {
        let to = to_gateway(facts).transport_is(proto.number());
        to.bytes_are(Layer::Transport, 2, &port.to_be_bytes()).led().accept()
    };

    let mut rules = allowed_at_node(facts);
    if let Some(inside) = facts.inside {
        rules.push(led(Proto::Tcp, inside.tcp));
        let names = inside.names.map(|(udp, tcp)| [led(Proto::Udp, udp), led(Proto::Tcp, tcp)]);
        rules.extend(names.into_iter().flatten());
    }

    rules.extend(own_proxy::arrivals(facts));
    // Egress limits cover the public ports of this node as they cover those of the others.
    rules.push(egress::jump(Rule::new()));
    rules.extend(public_listeners());
    rules.push(Rule::new().reject());
    rules
}

fn allowed_at_node(facts: &Facts) -> Vec<Rule> {
    vec![
        Rule::new().connection_is(ESTABLISHED | RELATED).accept(),
        to_gateway(facts).transport_is(ICMP).bytes_are(Layer::Transport, 0, &[ICMP_ECHO_REQUEST]).accept(),
        to_gateway(facts).service_in_set("gateway_ports").accept(),
    ]
}

/// Lets an app call its own public URL.
fn public_listeners() -> [Rule; 2] {
    let tcp = || Rule::new().ipv4_only().transport_is(Proto::Tcp.number());
    [
        tcp().service_in_set(WILDCARD_LISTENERS).accept(),
        tcp().place_in_set(IPV4_DESTINATION, LISTENERS).accept(),
    ]
}

fn to_gateway(facts: &Facts) -> Rule {
    Rule::new().ipv4_only().bytes_are(
        IPV4_DESTINATION.0,
        IPV4_DESTINATION.1,
        &facts.layout.local.gateway().octets(),
    )
}

fn forward(facts: &Facts) -> Chain {
    let from_container = || Rule::new().interface_is(Side::In, facts.bridge);
    let to_container = || Rule::new().interface_is(Side::Out, facts.bridge);
    Chain {
        name: "forward",
        base: Some(Base { kind: "filter", hook: Hook::Forward, priority: 0 }),
        rules: vec![
            // Public UDP ports. Their replies are exempt from egress limits.
            to_container()
                .transport_is(Proto::Udp.number())
                .led()
                .interface_is_not(Side::In, facts.bridge)
                .accept(),
            from_container().transport_is(Proto::Udp.number()).led().in_reply_direction().accept(),
            from_container().jump("to_world"),
            to_container().connection_is(ESTABLISHED | RELATED).accept(),
            to_container().drop(),
        ],
    }
}

/// Cloud metadata services outside the link-local range.
pub const METADATA: [Ipv4Addr; 3] = nodectl_model::outside::guard::METADATA_V4;

fn to_world(facts: &Facts) -> Vec<Rule> {
    // An invalid packet would bypass NAT and leak the container's address.
    let mut rules =
        vec![Rule::new().connection_is(INVALID).drop(), egress::jump(Rule::new()), egress::jump_ipv6()];
    rules.extend(blocked_destinations(facts));
    rules
}

fn blocked_destinations(facts: &Facts) -> Vec<Rule> {
    let link_local = Subnet::containing(Ipv4Addr::new(169, 254, 0, 0), 16);
    let multicast = Subnet::containing(Ipv4Addr::new(224, 0, 0, 0), 4);
    let by_prefix = CONTAINER_BRIDGE_PREFIXES
        .iter()
        .map(|prefix| Rule::new().interface_starts_with(Side::Out, prefix).reject());

    let mut rules = vec![
        // Most clouds have their metadata service at 169.254.169.254; see also [`METADATA`].
        address_in(Rule::new(), IPV4_DESTINATION, link_local).reject(),
        address_in(Rule::new(), IPV4_DESTINATION, multicast).drop(),
    ];

    let at = |address: Ipv4Addr| {
        Rule::new().ipv4_only().bytes_are(IPV4_DESTINATION.0, IPV4_DESTINATION.1, &address.octets())
    };
    rules.extend(METADATA.map(|address| at(address).reject()));
    rules.extend(ipv6::blocked_destinations());
    rules.extend(by_prefix);
    rules.push(remote::jump());
    rules.push(Rule::new().interface_in_set(Side::Out, OTHER_BRIDGES).reject());

    // Containers may reach only the public ports of other nodes, as on their own node.
    let to_member = || Rule::new().ipv4_only().address_in_set(IPV4_DESTINATION, MEMBERS);
    let to_client_ports = |port: &u16| {
        let tcp = to_member().transport_is(Proto::Tcp.number());
        tcp.bytes_are(Layer::Transport, 2, &port.to_be_bytes()).accept()
    };
    rules.extend(facts.client_ports.iter().map(to_client_ports));
    let tcp = Rule::new().ipv4_only().transport_is(Proto::Tcp.number());
    rules.push(tcp.place_in_set(IPV4_DESTINATION, MEMBER_LISTENERS).accept());
    rules.push(to_member().reject());

    rules
}

/// Swaps the addresses of the proxy's connections for public clients: see [`clients`]. The chains precede those of
/// other programs, because only the first translation of a connection counts.
fn client_chains(facts: &Facts) -> [Chain; 2] {
    let mut to_container = Vec::new();
    let mut from_client = Vec::new();
    for subnet in facts.layout.subnets() {
        let range = if subnet == facts.layout.local { markers() } else { added_markers(subnet) };
        let marked = address_in(Rule::new().interface_is(Side::Out, facts.bridge), IPV4_SOURCE, range);
        to_container.push(marked.clone().lead_into(subnet.base().octets(), IPV4_SOURCE));
        from_client.push(marked.come_from_original_destination());
    }

    let chain =
        |name, hook, priority, rules| Chain { name, base: Some(Base { kind: "nat", hook, priority }), rules };
    [
        chain("to_container", Hook::Output, -110, to_container),
        chain("from_client", Hook::Postrouting, 90, from_client),
    ]
}

pub fn added_markers(subnet: Subnet) -> Subnet {
    Subnet::containing(clients::added_marker_of(subnet.base()), subnet.prefix_len())
}

pub fn markers() -> Subnet {
    Subnet::containing(clients::MARKERS, clients::MARKERS_PREFIX_LEN)
}

fn postrouting(facts: &Facts) -> Chain {
    let leaving = Rule::new().interface_is_not(Side::Out, facts.bridge);
    Chain {
        name: "postrouting",
        base: Some(Base { kind: "nat", hook: Hook::Postrouting, priority: 100 }),
        rules: of_containers(facts, &leaving, SOURCES, Rule::masquerade),
    }
}

/// Narrows `rule` to this node's containers, with a copy for each subnet and IP version. `ends` are the places of the
/// address in both versions.
fn of_containers(facts: &Facts, rule: &Rule, ends: [(Layer, u32); 2], action: fn(Rule) -> Rule) -> Vec<Rule> {
    let both =
        |subnet| [address_in(rule.clone(), ends[0], subnet), ipv6::address_in(rule.clone(), ends[1], subnet)];
    facts.layout.subnets().flat_map(both).map(action).collect()
}

pub(in crate::network) fn address_in(rule: Rule, (layer, offset): (Layer, u32), subnet: Subnet) -> Rule {
    rule.ipv4_only().masked_bytes_are(layer, offset, subnet.mask().octets(), subnet.base().octets())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_bridges_are_distinguished_from_uplinks() {
        for name in ["docker0", "br-0123456789ab", "ndctl-a", "virbr0", "podman1", "cni0"] {
            assert!(is_container_bridge(name), "{name}");
        }
        for name in ["br-lan", "br0", "eth0", "wlan0", "br-0123456789xy", "enp1s0", "bond0"] {
            assert!(!is_container_bridge(name), "{name}");
        }
    }

    #[test]
    fn a_port_key_pads_each_part_to_whole_registers() {
        let subnet = "10.209.0.0/20".parse().expect("a subnet");
        let [(_, key), _] = owner_of_port("nvtest-", &Layout::new(subnet), 2);
        assert_eq!(key.len(), 28);
        assert_eq!(&key[..9], b"nvtest-2\0");
        assert_eq!(&key[16..], [0x0a, 0x58, 10, 209, 0, 2, 0, 0, 10, 209, 0, 2]);
    }
}
