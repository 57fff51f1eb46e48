//! Chooses the nodes' subnets. This is part of `apply`, so a changed rule needs a feature level.

use super::{Allocation, CURSOR, DEFAULT_POOLS, HostNetworks, PREFIX_LEN};
use super::{conflicts, overlaps, parse_networks, surroundings};
use crate::apply::Effects;
use crate::cluster::endpoints::Endpoints;
use crate::cluster::features::LEVEL_6;
use crate::cluster::node::{Node, NodeStatus};
use crate::cluster::settings::SettingChange;
use crate::ids::{NodeId, NodeName};
use crate::state::ClusterState;
use crate::tenant::network;
use ipnet::Ipv4Net;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

impl ClusterState {
    /// Gives a subnet to each node that lacks a usable one. After an upgrade, it first waits for the networks of all
    /// nodes that are up.
    pub(crate) fn assign_subnets(&mut self, fx: &mut Effects<'_>) {
        if self.feature_level < LEVEL_6 {
            return;
        }
        let pools = self.subnet_pools();
        let pools = pools.as_deref();
        let has_reported = |node: &&Arc<Node>| node.health.endpoints != Endpoints::default();
        let reporting = self.nodes.values().filter(has_reported);
        let lacking: Vec<Arc<Node>> =
            reporting.filter(|node| !self.keeps_subnet(node, pools)).cloned().collect();
        if lacking.is_empty() {
            return;
        }

        let must_wait = lacking
            .iter()
            .any(|node| node.status == NodeStatus::Up && node.health.endpoints.networks.is_none());
        let mut free = if must_wait { Vec::new() } else { self.free_subnets(pools) };
        for node in lacking {
            let allocation = match node.health.endpoints.networks.as_ref().filter(|_| !must_wait) {
                None => Allocation::Pending,
                Some(own) if own.is_configured && self.is_only_on(node.id, own.local) => {
                    Allocation::Assigned(own.local)
                }
                // The operator has had a reason to avoid the default ranges.
                Some(own) if own.is_configured && pools.is_none() => Allocation::Unavailable,
                Some(own) => self.take_subnet(&mut free, own),
            };
            if allocation != node.health.endpoints.subnet {
                let mut node = Node::clone(&node);
                node.health.endpoints.subnet = allocation;
                self.store_node(fx, node);
            }
        }
    }

    /// A node that would lose its subnet with these pools.
    pub(super) fn first_subnet_outside(&self, pools: &[Ipv4Net]) -> Option<(&NodeName, Ipv4Net)> {
        let mut losing = self.nodes.values().filter(|node| !self.keeps_subnet(node, Some(pools)));
        losing.find_map(|node| Some((&node.name, node.health.endpoints.subnet.network()?)))
    }

    /// Only its own host takes a subnet from a node, so that a join never renumbers the others.
    fn keeps_subnet(&self, node: &Node, pools: Option<&[Ipv4Net]>) -> bool {
        let endpoints = &node.health.endpoints;
        let Some(subnet) = endpoints.subnet.network() else { return false };
        let Some(own) = &endpoints.networks else { return true };
        if own.is_configured && subnet == own.local {
            // With pools, nodes that were given the same subnet can all have their own.
            return pools.is_none() || self.is_only_on(node.id, subnet);
        }

        let defaults: &[Ipv4Net] = if own.is_configured { &[] } else { &DEFAULT_POOLS };
        pools.unwrap_or(defaults).iter().any(|pool| pool.contains(&subnet))
            && !own.in_use().any(|network| conflicts(subnet, network))
    }

    fn is_only_on(&self, id: NodeId, subnet: Ipv4Net) -> bool {
        let mut others = self.nodes.values().filter(|node| node.id != id);
        !others.any(|node| networks_of(node).any(|network| conflicts(subnet, network)))
    }

    fn take_subnet(&mut self, free: &mut Vec<Ipv4Net>, own: &HostNetworks) -> Allocation {
        if let Some(at) = free.iter().position(|subnet| own.previous.contains(subnet)) {
            return Allocation::Assigned(free.remove(at));
        }
        let Some(at) = free.iter().position(|subnet| !self.is_previous_subnet(*subnet)) else {
            return Allocation::Unavailable;
        };

        let subnet = free.remove(at);
        // Fails only at the limit of settings, and subnets are then merely reused sooner.
        _ = self.change_settings(&[SettingChange::set(CURSOR, subnet.to_string())]);
        Allocation::Assigned(subnet)
    }

    /// Whether a node may still have containers in a subnet that is no longer assigned.
    fn is_previous_subnet(&self, subnet: Ipv4Net) -> bool {
        let mut reports = self.nodes.values().filter_map(|node| node.health.endpoints.networks.as_ref());
        reports.any(|networks| networks.previous.contains(&subnet))
    }

    /// Starts after the subnet that was assigned last, so that a removed node's addresses are reused as late as possible.
    fn free_subnets(&self, pools: Option<&[Ipv4Net]>) -> Vec<Ipv4Net> {
        let pools = pools.map_or_else(|| self.safe_default_pools(), <[Ipv4Net]>::to_vec);
        let mut subnets: Vec<Ipv4Net> =
            pools.iter().flat_map(|pool| pool.subnets(PREFIX_LEN)).flatten().collect();
        let last = self.setting(CURSOR).and_then(|cursor| parse_networks(&cursor.value).next());
        let start = subnets.iter().position(|subnet| Some(*subnet) == last).map_or(0, |at| at + 1);
        subnets.rotate_left(start);

        let widen = |it: Ipv4Net| Ipv4Net::new_assert(it.addr(), it.prefix_len().min(PREFIX_LEN)).trunc();
        let taken: BTreeSet<Ipv4Net> =
            self.nodes.values().flat_map(|node| networks_of(node)).map(widen).collect();
        subnets.retain(|subnet| {
            !std::iter::successors(Some(*subnet), Ipv4Net::supernet).any(|wider| taken.contains(&wider))
        });
        subnets
    }

    /// The default pools that are in use already, or show no sign of a real network behind the default route.
    fn safe_default_pools(&self) -> Vec<Ipv4Net> {
        let mut signs = BTreeSet::new();
        for node in self.nodes.values() {
            signs.extend(addresses_of(node).map(surroundings));
            signs.extend(node.health.endpoints.networks.iter().flat_map(|it| it.contacted.iter().copied()));
        }
        for (key, setting) in self.settings_under(network::PREFIX) {
            if key.split('/').nth(1) == Some("group") {
                // A wider egress group, such as 0.0.0.0/0, names no particular network.
                signs.extend(parse_networks(&setting.value).filter(|range| range.prefix_len() >= 8));
            }
        }

        let is_safe = |pool: &Ipv4Net| {
            let mut assigned = self.nodes.values().filter_map(|node| node.health.endpoints.subnet.network());
            assigned.any(|subnet| pool.contains(&subnet)) || !signs.iter().any(|sign| overlaps(*sign, *pool))
        };
        DEFAULT_POOLS.into_iter().filter(is_safe).collect()
    }
}

fn networks_of(node: &Node) -> impl Iterator<Item = Ipv4Net> {
    let endpoints = &node.health.endpoints;
    let of_host = endpoints.networks.iter().flat_map(HostNetworks::in_use);
    of_host.chain(endpoints.subnet.network()).chain(addresses_of(node).map(Ipv4Net::from))
}

fn addresses_of(node: &Node) -> impl Iterator<Item = Ipv4Addr> {
    let advertised = node.addresses.iter().filter_map(|text| Some(*text.parse::<SocketAddrV4>().ok()?.ip()));
    advertised.chain(node.health.endpoints.addresses.iter().copied())
}
