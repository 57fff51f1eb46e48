//! The nodes to which DNS and outside load balancers should send clients, and the wait of one that leaves.

use crate::ClusterState;
use crate::cluster::addresses::is_private;
use crate::cluster::node::{Node, NodeStatus};
use crate::dns::{NOTIFY, PROVIDER};
use crate::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// The label with the addresses at which clients reach a node, or [`NO_ADDRESS`].
pub const ADDRESS_LABEL: &str = "public-address";
pub const NO_ADDRESS: &str = "none";
/// Keeps an answer with both address families within one UDP packet.
const PUBLISHED_NODES_MAX: usize = 20;
const ADDRESSES_PER_NODE_MAX: usize = 8;
/// A reboot cannot wait for a long TTL.
pub const LINGER_MS_MAX: u64 = 60_000;

/// Exists from the announcement of a planned stop until the node registers again. It is under `ingress/`
/// so that the node's health endpoint fails meanwhile.
pub fn leaving_key(node: NodeId) -> String {
    format!("ingress/leaving/{node}")
}

/// The progress of taking clients away from a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Departure {
    /// The DNS names and the webhook that still send clients to it, although other nodes could take them.
    pub pending: Vec<String>,
    /// The time for which resolvers may still have its addresses cached.
    pub linger_ms: u64,
}

/// Reads the value of [`ADDRESS_LABEL`].
///
/// # Errors
/// It is neither a list of addresses nor [`NO_ADDRESS`].
pub fn parse_addresses(label: &str) -> Result<Vec<IpAddr>, String> {
    if label.trim().eq_ignore_ascii_case(NO_ADDRESS) {
        return Ok(Vec::new());
    }

    let items = label.split([',', ' ']).filter(|item| !item.is_empty());
    let parse = |item: &str| {
        let address = item.trim_matches(['[', ']']).parse::<IpAddr>().ok()?.to_canonical();
        (!address.is_unspecified() && !address.is_multicast()).then_some(address)
    };
    match items.map(parse).collect::<Option<Vec<_>>>() {
        Some(addresses) if (1..=ADDRESSES_PER_NODE_MAX).contains(&addresses.len()) => Ok(addresses),
        _ => Err(format!(
            "invalid {ADDRESS_LABEL} {label:?}: use up to {ADDRESSES_PER_NODE_MAX} IP addresses, such as \
             203.0.113.7,2001:db8::7, or {NO_ADDRESS}"
        )),
    }
}

impl Node {
    /// The IP address at which the other nodes reach it.
    pub fn cluster_ip(&self) -> Option<IpAddr> {
        self.addresses.iter().find_map(|address| Some(address.parse::<SocketAddr>().ok()?.ip()))
    }

    /// Whether clients may ever be sent to it.
    pub fn is_public(&self) -> bool {
        let label = self.labels.get(ADDRESS_LABEL);
        !self.witness && !label.is_some_and(|label| label.trim().eq_ignore_ascii_case(NO_ADDRESS))
    }
}

impl ClusterState {
    /// Whether the node has announced that its proxy is about to stop.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.setting(&leaving_key(node)).is_some()
            || self.nodes.get(&node).is_some_and(|it| it.is_handing_over())
    }

    /// Whether anything has to hear of a planned stop.
    pub fn follows_serving_nodes(&self) -> bool {
        !self.is_rehearsal() && (self.setting(PROVIDER).is_some() || self.setting(NOTIFY).is_some())
    }

    /// The nodes for a load balancer. Empty if none is up, and then the last choice should stay.
    pub fn serving_nodes(&self) -> Vec<&Node> {
        self.serving_among(Node::is_public)
    }

    /// The addresses at which visitors reach each node: its public ones, else its cluster address.
    /// A private cluster address is left out if other nodes have global addresses. An address that was only detected
    /// does not displace those in published records, which may be right for clients on the private network.
    pub fn public_addresses(&self) -> BTreeMap<NodeId, Vec<IpAddr>> {
        let of = |node: &Node| {
            let mut addresses = node.public_ips();
            if addresses.is_empty() && !node.labels.contains_key(ADDRESS_LABEL) {
                addresses.extend(node.cluster_ip());
            }
            addresses
        };
        let public = self.nodes.values().filter(|node| node.is_public());
        let mut all: Vec<(&Node, Vec<IpAddr>)> = public.map(|node| (&**node, of(node))).collect();

        let is_global = |addresses: &[IpAddr]| addresses.iter().any(|address| !is_private(*address));
        let is_chosen = |node: &Node| {
            node.labels.contains_key(ADDRESS_LABEL) || node.cluster_ip().is_some_and(|ip| !is_private(ip))
        };
        let mut global = all.iter().filter(|(_, addresses)| is_global(addresses));
        if global.any(|(node, _)| is_chosen(node) || !self.publishes_private_addresses()) {
            all.retain(|(node, addresses)| node.labels.contains_key(ADDRESS_LABEL) || is_global(addresses));
        }
        all.into_iter().filter(|(_, its)| !its.is_empty()).map(|(node, its)| (node.id, its)).collect()
    }

    fn publishes_private_addresses(&self) -> bool {
        self.dns_records().any(|(_, record)| record.owned.into_iter().any(is_private))
    }

    /// The addresses for DNS. Empty as in [`Self::serving_nodes`].
    pub fn serving_addresses(&self) -> BTreeSet<IpAddr> {
        let addresses = self.public_addresses();
        let mut nodes = self.serving_among(|node| addresses.contains_key(&node.id));
        nodes.sort_by_key(|node| (node.joined_at, node.id));
        nodes.iter().take(PUBLISHED_NODES_MAX).flat_map(|node| addresses[&node.id].iter().copied()).collect()
    }

    pub fn departure(&self, node: NodeId, now_ms: u64) -> Departure {
        let mut departure = Departure::default();

        let serving = self.serving_addresses();
        let mut own = self.public_addresses().remove(&node).unwrap_or_default();
        own.retain(|address| !serving.is_empty() && !serving.contains(address));
        for (name, record) in self.dns_records() {
            if own.iter().any(|address| record.owned.contains(address)) {
                departure.pending.push(format!("DNS name {name}"));
            }
            for until_ms in own.iter().filter_map(|address| record.cached_until_ms.get(address)) {
                departure.linger_ms =
                    departure.linger_ms.max(until_ms.saturating_sub(now_ms).min(LINGER_MS_MAX));
            }
        }

        let serving = self.serving_nodes();
        let is_replaced = !serving.is_empty() && serving.iter().all(|other| other.id != node);
        if self.setting(NOTIFY).is_some() && is_replaced && !self.notify_delivery().has_withdrawn(node) {
            departure.pending.push("the webhook".into());
        }
        departure
    }

    /// A drained node still serves, so it is better than none.
    fn serving_among(&self, is_eligible: impl Fn(&Node) -> bool) -> Vec<&Node> {
        let is_running = |node: &&Node| node.status == NodeStatus::Up && !self.is_leaving(node.id);
        let all = self.nodes.values().map(|node| &**node);
        let mut nodes: Vec<&Node> = all.filter(is_running).filter(|node| is_eligible(node)).collect();
        if nodes.iter().any(|node| !node.draining) {
            nodes.retain(|node| !node.draining);
        }
        nodes
    }
}
