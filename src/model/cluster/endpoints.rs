//! The addresses and public ports of a node's host. The other nodes' firewalls keep containers away from
//! every other port at these addresses.

use super::subnets::{Allocation, HostNetworks};
use crate::apply::Effects;
use crate::command::{Rejection, Reply};
use crate::ids::NodeId;
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

/// Every node's table and firewall hold every other node's addresses.
pub const ADDRESSES_MAX: usize = 256;
/// Far more than the descriptors of a proxy allow in practice.
pub const LISTENERS_MAX: usize = 4096;

/// Reported by the node itself, except for `subnet`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoints {
    pub addresses: BTreeSet<Ipv4Addr>,
    /// The proxy's HTTP, HTTPS and TCP listeners. 0.0.0.0 stands for every address.
    pub listeners: BTreeSet<SocketAddrV4>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ipv6_addresses: BTreeSet<Ipv6Addr>,
    /// `None` in routing tables, below feature level 6, and on a standalone node.
    #[serde(skip)]
    pub networks: Option<HostNetworks>,
    #[serde(default)]
    pub subnet: Allocation,
}

impl Endpoints {
    /// Whether these stored endpoints have everything in `report`.
    pub fn matches_report(&self, report: &Self) -> bool {
        *self == Self { subnet: self.subnet, ..report.clone() }
    }

    /// The part that other nodes need.
    pub(crate) fn for_peers(&self) -> Self {
        Self { networks: None, ..self.clone() }
    }

    /// The public listeners, with the wildcard replaced by each address.
    pub fn public(&self) -> impl Iterator<Item = SocketAddrV4> {
        self.listeners.iter().flat_map(|listener| {
            let is_covered =
                |address: &&Ipv4Addr| listener.ip().is_unspecified() || listener.ip() == *address;
            self.addresses
                .iter()
                .filter(is_covered)
                .map(|address| SocketAddrV4::new(*address, listener.port()))
        })
    }
}

impl ClusterState {
    pub(super) fn set_endpoints(
        &mut self,
        fx: &mut Effects<'_>,
        id: NodeId,
        endpoints: &Endpoints,
    ) -> Result<Reply, Rejection> {
        if endpoints.addresses.len().max(endpoints.ipv6_addresses.len()) > ADDRESSES_MAX
            || endpoints.listeners.len() > LISTENERS_MAX
        {
            return Err(Rejection::Invalid(format!(
                "a node can report at most {ADDRESSES_MAX} addresses and {LISTENERS_MAX} listeners"
            )));
        }
        if endpoints.networks.as_ref().is_some_and(|networks| !networks.is_valid()) {
            return Err(Rejection::Invalid("a node reported too many networks, or an invalid subnet".into()));
        }

        let mut node = self.cloned_node(id)?;
        if node.health.endpoints.matches_report(endpoints) {
            return Ok(Reply::Unchanged);
        }

        node.health.endpoints = Endpoints { subnet: node.health.endpoints.subnet, ..endpoints.clone() };
        self.store_node(fx, node);
        self.assign_subnets(fx);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wildcard_listener_is_public_at_every_address() {
        let endpoints = Endpoints {
            addresses: ["10.0.0.1", "203.0.113.1"].map(|text| text.parse().unwrap()).into(),
            listeners: ["0.0.0.0:80", "203.0.113.1:5432", "127.0.0.1:25"]
                .map(|text| text.parse().unwrap())
                .into(),
            ..Endpoints::default()
        };
        let public: Vec<String> = endpoints.public().map(|place| place.to_string()).collect();
        assert_eq!(public, ["10.0.0.1:80", "203.0.113.1:80", "203.0.113.1:5432"]);
    }
}
