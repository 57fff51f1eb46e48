//! Firewall rules that limit containers to given outside networks. Pure.
//!
//! The rules never change; sets hold the limits, so an update is one transaction and outlives the
//! node process. A packet of a limited container costs one hash lookup for each prefix length,
//! however many containers and networks there are. Other containers pay for one lookup.

use crate::network::nft::{Chain, Set};
use crate::network::rule::{ESTABLISHED, Rule};
use crate::network::rules::{IPV4_DESTINATION, IPV4_SOURCE};
use crate::network::{Proto, ipv6};
use ipnet::Ipv4Net;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The allowed networks by container address. A container without an entry has no limit.
pub type EgressLimits = BTreeMap<Ipv4Addr, Vec<Ipv4Net>>;

const CHAIN: &str = "egress";
/// The addresses of limited containers.
pub(in crate::network) const LIMITED: &str = "egress_limited";
const LIMITED_IPV6: &str = "egress_limited_ipv6";
/// Triples of a container's address, a network's address and its mask.
const ALLOWED: &str = "egress_allowed";
/// The number of nft's type `ipv4_addr`.
const ADDRESS: u32 = 7;

/// Sends the packets of limited containers that match `rule` through [`chain`].
pub(in crate::network) fn jump(rule: Rule) -> Rule {
    rule.ipv4_only().address_in_set(IPV4_SOURCE, LIMITED).jump(CHAIN)
}

/// As [`jump`]. A limit lists only IPv4 networks, so the chain rejects these packets.
pub(in crate::network) fn jump_ipv6() -> Rule {
    Rule::new().ipv6_only().ipv6_address_in_set(ipv6::SOURCE, LIMITED_IPV6).jump(CHAIN)
}

/// An allowed packet returns to the calling chain, so a limit never opens what that chain blocks.
pub(in crate::network) fn chain() -> Chain {
    let allow = |prefix_len: u32| {
        let mask = u32::MAX.checked_shl(32 - prefix_len).unwrap_or(0).to_be_bytes();
        Rule::new().ipv4_only().network_in_set(IPV4_SOURCE, IPV4_DESTINATION, mask, ALLOWED).leave_chain()
    };
    // An open connection treats an ICMP error as temporary, and would hang until it times out.
    let reset = Rule::new().transport_is(Proto::Tcp.number()).connection_is(ESTABLISHED).reset();
    let rules = (0..=32).rev().map(allow).chain([reset, Rule::new().reject()]).collect();
    Chain { name: CHAIN, base: None, rules }
}

/// Without `limits`, the sets keep the elements that they have in the kernel.
pub(in crate::network) fn sets(limits: Option<&EgressLimits>) -> [Set; 3] {
    let limited = limits.map(|limits| limits.keys().map(|address| address.octets().to_vec()).collect());
    let allowed = limits.map(|limits| {
        let pairs =
            limits.iter().flat_map(|(address, networks)| networks.iter().map(move |to| (address, to)));
        let keys =
            pairs.map(|(from, to)| [from.octets(), to.network().octets(), to.netmask().octets()].concat());
        keys.collect::<BTreeSet<_>>().into_iter().collect()
    });
    [
        Set { name: LIMITED, key_types: &[ADDRESS], key_len: 4, elements: limited },
        Set { name: ALLOWED, key_types: &[ADDRESS; 3], key_len: 12, elements: allowed },
        ipv6_set(limits.map(|limits| limits.keys().copied().collect())),
    ]
}

/// The IPv6 addresses of the `limited` containers.
pub(in crate::network) fn ipv6_set(limited: Option<Vec<Ipv4Addr>>) -> Set {
    ipv6::embedding_set(LIMITED_IPV6, ipv6::PREFIX, limited)
}
