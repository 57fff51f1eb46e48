//! Keeps the containers' requests to other nodes' HTTP ports on this node, whose proxy serves the same routes. Pure.
//!
//! Such a request would leave with this node's address. If that is a trusted proxy's, the other node would believe the
//! container's forwarding headers, and could not tell it from a balancer on this host.

use crate::network::Proto;
use crate::network::egress;
use crate::network::rule::{Layer, Rule, Side};
use crate::network::rules::{Facts, IPV4_DESTINATION, MEMBERS};
use std::net::SocketAddrV4;

/// Applies a container's egress limit to the node that it has called, before the redirect.
pub fn limits(facts: &Facts) -> Vec<Rule> {
    facts.own_proxy.iter().map(|listener| egress::jump(to_member(facts, listener))).collect()
}

pub fn redirects(facts: &Facts) -> Vec<Rule> {
    let redirect = |listener: &SocketAddrV4| {
        let address =
            if listener.ip().is_unspecified() { facts.layout.local.gateway() } else { *listener.ip() };
        to_member(facts, listener).lead_to(address.octets(), listener.port())
    };
    facts.own_proxy.iter().map(redirect).collect()
}

/// Lets the redirected connections in.
pub fn arrivals(facts: &Facts) -> Vec<Rule> {
    facts.own_proxy.iter().map(|listener| to_port(Rule::new(), listener).led().accept()).collect()
}

fn to_member(facts: &Facts, listener: &SocketAddrV4) -> Rule {
    let from_container = Rule::new().interface_is(Side::In, facts.bridge).ipv4_only();
    to_port(from_container.address_in_set(IPV4_DESTINATION, MEMBERS), listener)
}

fn to_port(rule: Rule, listener: &SocketAddrV4) -> Rule {
    rule.transport_is(Proto::Tcp.number()).bytes_are(Layer::Transport, 2, &listener.port().to_be_bytes())
}
