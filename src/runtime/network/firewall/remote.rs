//! Firewall rules for the container subnets of other nodes. Pure.
//!
//! TCP is redirected to the proxy. Whatever reaches the forward chain instead is rejected, so that it cannot leave by
//! the uplink. Only a connection's first packet is looked up, once for each prefix length.

use crate::network::nft::{Chain, Set};
use crate::network::rule::{NEW, Rule};
use crate::network::rules::IPV4_DESTINATION;
use crate::network::subnet::Subnet;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// Pairs of a subnet's address and its mask.
const SET: &str = "remote_subnets";
const CHAIN: &str = "to_remote_subnets";

/// Without `subnets`, the set keeps the elements that it has in the kernel.
pub fn set(subnets: Option<&BTreeSet<Subnet>>) -> Set {
    let key = |subnet: &Subnet| [subnet.base().octets(), subnet.mask().octets()].concat();
    Set {
        name: SET,
        key_types: &[7, 7],
        key_len: 8,
        elements: subnets.map(|all| all.iter().map(key).collect()),
    }
}

/// Narrows `rule` to these destinations, with a copy for each length that `--container-subnet` allows.
pub fn destinations(rule: Rule) -> impl Iterator<Item = Rule> {
    (16..=28).map(move |prefix_len| {
        let mask = Subnet::containing(Ipv4Addr::UNSPECIFIED, prefix_len).mask();
        rule.clone().subnet_in_set(IPV4_DESTINATION, mask.octets(), SET)
    })
}

pub fn jump() -> Rule {
    Rule::new().connection_is(NEW).jump(CHAIN)
}

pub fn chain() -> Chain {
    Chain {
        name: CHAIN,
        base: None,
        rules: destinations(Rule::new().ipv4_only()).map(Rule::reject).collect(),
    }
}
