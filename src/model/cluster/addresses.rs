//! A node's addresses: the *cluster address* that it advertises, and its *public addresses*.
//!
//! Logins, tokens, connections between nodes, DNS and advice all start from [`public_ips`]. Both of its sources are
//! labels, which nodes of every version store.

use super::node::{Node, NodeStatus};
use crate::ClusterState;
use crate::ingress::serving::{ADDRESS_LABEL, parse_addresses};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The label with the addresses at which `node add` last reached the machine. [`ADDRESS_LABEL`] is the operator's.
pub const DETECTED_LABEL: &str = "detected-address";

/// The operator's addresses for a node. Without those, its cluster address unless that is private, and the detected
/// addresses of the remaining IP families.
pub fn public_ips(cluster_ip: Option<IpAddr>, labels: &BTreeMap<String, String>) -> Vec<IpAddr> {
    let chosen = labelled(labels, ADDRESS_LABEL);
    if !chosen.is_empty() {
        return chosen;
    }

    let global = cluster_ip.filter(|ip| !is_private(*ip));
    let mut detected = labelled(labels, DETECTED_LABEL);
    detected.retain(|ip| global.is_none_or(|global| global.is_ipv4() != ip.is_ipv4()));
    global.into_iter().chain(detected).collect()
}

/// Whether the internet has no route to the address.
pub fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_private() || v4.is_loopback() || v4.is_link_local() || is_shared(address),
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local(),
    }
}

/// Whether the address is in the range of carrier-grade NAT and Tailscale (RFC 6598), or of 464XLAT (RFC 7335).
pub fn is_shared(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if matches!(v4.octets(), [100, 64..=127, _, _] | [192, 0, 0, 0..=7]))
}

/// As [`is_private`], for `IP:PORT`.
pub fn is_private_endpoint(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| is_private(address.ip()))
}

/// The server in a printed command, from a list of endpoints. Its user may be inside or outside the servers' private
/// network, so a private one is followed by a public one.
pub fn first_and_public(addresses: &[String]) -> Option<String> {
    let first = addresses.first()?;
    Some(match addresses.iter().find(|address| !is_private_endpoint(address)) {
        Some(public) if public != first => format!("{first},{public}"),
        _ => first.clone(),
    })
}

impl Node {
    /// See [`public_ips`].
    pub fn public_ips(&self) -> Vec<IpAddr> {
        public_ips(self.cluster_ip(), &self.labels)
    }

    /// The addresses in both labels, including those that [`public_ips`] overrides.
    pub fn labelled_ips(&self) -> Vec<IpAddr> {
        [labelled(&self.labels, ADDRESS_LABEL), labelled(&self.labels, DETECTED_LABEL)].concat()
    }

    /// The addresses of its cluster port, in the order in which other nodes try them.
    pub fn mesh_addresses(&self) -> Vec<String> {
        with_public(&self.addresses, &self.public_ips())
    }

    /// As [`Node::mesh_addresses`], for its proxy.
    pub fn hop_addresses(&self) -> Vec<String> {
        with_public(&self.hops, &self.public_ips())
    }

    /// The addresses of its cluster port, in the order in which clients try them. That port takes both IP families.
    pub fn login_addresses(&self) -> Vec<String> {
        let mut addresses = with_every_public(&self.addresses, &self.public_ips());
        addresses.sort_by_key(|address| self.is_login_fallback(address));
        addresses
    }

    /// Public addresses come first only if `node add` reached one. The operator's label may be open only to visitors.
    fn is_login_fallback(&self, address: &str) -> bool {
        if self.labels.contains_key(DETECTED_LABEL) {
            is_private_endpoint(address)
        } else {
            !self.addresses.iter().any(|advertised| advertised == address)
        }
    }
}

impl ClusterState {
    /// The API addresses for clients: those of servers that are up first, and among them the fallbacks last.
    pub fn login_addresses(&self) -> Vec<String> {
        let mut ranked = Vec::new();
        for server in self.servers() {
            let is_down = server.status != NodeStatus::Up;
            for address in server.login_addresses() {
                ranked.push(((is_down, server.is_login_fallback(&address)), address));
            }
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, address)| address).collect()
    }

    /// The addresses at which an open port shows that the node is alive. Another node may answer at a shared one.
    pub fn unshared_addresses(&self, node: &Node) -> Vec<String> {
        let mut public = node.public_ips();
        for other in self.nodes.values().filter(|other| other.id != node.id) {
            let shared = other.public_ips();
            public.retain(|ip| !shared.contains(ip));
        }
        [with_public(&node.addresses, &public), with_public(&node.hops, &public)].concat()
    }
}

/// An invalid label gives no address; `ingress dns show` reports it.
fn labelled(labels: &BTreeMap<String, String>, key: &str) -> Vec<IpAddr> {
    labels.get(key).and_then(|label| parse_addresses(label).ok()).unwrap_or_default()
}

/// As [`with_every_public`], for other nodes. With an IPv4 cluster address, a node's proxy takes them only over IPv4.
fn with_public(advertised: &[String], public: &[IpAddr]) -> Vec<String> {
    let takes_ipv6 = matches!(advertised.first().map(|address| address.parse()), Some(Ok(SocketAddr::V6(_))));
    let usable: Vec<IpAddr> = public.iter().copied().filter(|ip| takes_ipv6 || ip.is_ipv4()).collect();
    with_every_public(advertised, &usable)
}

/// Follows an address on a private network with the same port at each public address, for callers outside that network.
fn with_every_public(advertised: &[String], public: &[IpAddr]) -> Vec<String> {
    let mut addresses = advertised.to_vec();
    if let Some(Ok(own)) = advertised.first().map(|address| address.parse::<SocketAddr>())
        && is_private(own.ip())
        && !own.ip().is_loopback()
    {
        let global = public.iter().filter(|ip| !is_private(**ip));
        addresses.extend(global.map(|ip| SocketAddr::new(*ip, own.port()).to_string()));
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Action, Command, NodeFacts};
    use crate::ids::NodeId;

    /// Node N advertises 10.0.0.N, and has the Nth label.
    fn cluster(labels: &[(&str, &str)]) -> ClusterState {
        let mut actions = vec![Action::InitCluster { cluster_id: 1, timing: Default::default() }];
        for (id, (key, value)) in (1..).zip(labels) {
            let mut facts = NodeFacts::plain(NodeId(id), &format!("node-{id}"));
            facts.addresses = vec![format!("10.0.0.{id}:7400")];
            facts.labels.insert((*key).to_owned(), (*value).to_owned());
            actions.push(Action::RegisterNode(facts));
        }

        let mut state = ClusterState::default();
        for action in actions {
            let (outcome, _) = state.apply(state.index + 1, &Command::new(state.now, "test", action));
            outcome.into_result().unwrap();
        }
        state
    }

    #[test]
    fn logins_prefer_a_public_address_only_if_node_add_reached_it() {
        let state = cluster(&[(ADDRESS_LABEL, "203.0.113.1"), (DETECTED_LABEL, "203.0.113.2")]);
        assert_eq!(state.nodes[&NodeId(1)].login_addresses(), ["10.0.0.1:7400", "203.0.113.1:7400"]);
        assert_eq!(state.nodes[&NodeId(2)].login_addresses(), ["203.0.113.2:7400", "10.0.0.2:7400"]);
    }

    #[test]
    fn a_shared_public_address_does_not_show_that_a_node_is_alive() {
        let state = cluster(&[(ADDRESS_LABEL, "203.0.113.1,203.0.113.9"), (ADDRESS_LABEL, "203.0.113.9")]);
        assert_eq!(state.unshared_addresses(&state.nodes[&NodeId(1)]), ["10.0.0.1:7400", "203.0.113.1:7400"]);
    }

    #[test]
    fn operators_label_wins_and_a_detected_address_only_fills_a_gap() {
        for (cluster, chosen, detected, expected) in [
            ("10.0.0.1", "", "", "[]"),
            ("100.70.0.1", "", "203.0.113.1", "[203.0.113.1]"),
            ("10.0.0.1", "192.0.2.7", "203.0.113.1", "[192.0.2.7]"),
            ("10.0.0.1", "none", "203.0.113.1", "[203.0.113.1]"),
            ("192.0.2.1", "", "203.0.113.1,2001:db8::1", "[192.0.2.1, 2001:db8::1]"),
        ] {
            let labels = [(ADDRESS_LABEL, chosen), (DETECTED_LABEL, detected)];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            assert_eq!(format!("{:?}", public_ips(cluster.parse().ok(), &labels)), expected);
        }
    }

    #[test]
    fn only_an_address_on_a_private_network_has_alternatives() {
        let public = ["203.0.113.1", "10.9.9.9", "2001:db8::1"].map(|ip| ip.parse().unwrap());
        for (advertised, expected) in [
            ("10.0.0.1:7500", "10.0.0.1:7500 203.0.113.1:7500"),
            ("192.0.2.1:7400", "192.0.2.1:7400"),
            ("127.0.0.1:7400", "127.0.0.1:7400"),
        ] {
            assert_eq!(with_public(&[advertised.to_owned()], &public).join(" "), expected);
        }
    }
}
