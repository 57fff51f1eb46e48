//! Keeps containers reachable beside a VPN, and reports the conflicts that the node cannot fix.
//!
//! A VPN that takes all traffic, such as Tailscale with an exit node, consults its own routing table before the main
//! one. That table's default route also catches the containers' subnets.

use super::foreign::Warning;
use crate::network::links::{self, Link};
use crate::network::netlink::Socket;
use crate::network::nft::{self, Family};
use crate::network::subnet::Subnet;
use crate::network::sys::policy::{RoutingRule, anywhere, link_towards};
use nodectl_model::cluster::addresses::is_shared;
use std::io;
use std::net::Ipv4Addr;

/// Before Tailscale's rules, which start at 5210, and those of wg-quick.
const PRIORITY: u32 = 2500;
const TAILSCALE_LINK: &str = "tailscale";
const TAILSCALE_CHAIN: &str = "ts-input";

/// Adds a routing rule for each subnet of the bridge that the host routes elsewhere.
pub fn repair(bridge: &str) -> io::Result<()> {
    let mut socket = Socket::route()?;
    let Some(bridge) = links::get(&mut socket, bridge)? else { return Ok(()) };
    for subnet in subnets_of(&mut socket, &bridge)? {
        if is_diverted(&mut socket, &bridge, subnet)? {
            tracing::info!(%subnet, "the host routes this container subnet elsewhere; adding a routing rule");
            rule_for(subnet).add(&mut socket)?;
        }
    }
    Ok(())
}

/// Undoes [`repair`].
pub fn remove_rules(bridge: &str) -> io::Result<()> {
    let mut socket = Socket::route()?;
    let Some(bridge) = links::get(&mut socket, bridge)? else { return Ok(()) };
    subnets_of(&mut socket, &bridge)?.into_iter().try_for_each(|subnet| rule_for(subnet).delete(&mut socket))
}

pub fn rule_for(subnet: Subnet) -> RoutingRule {
    RoutingRule { from: anywhere(), to: subnet, table: libc::RT_TABLE_MAIN, priority: PRIORITY }
}

/// Reports the subnets of the bridge that a VPN cuts off. Changes nothing.
pub fn inspect(bridge: &str) -> io::Result<Vec<Warning>> {
    let mut socket = Socket::route()?;
    let Some(bridge) = links::get(&mut socket, bridge)? else { return Ok(Vec::new()) };

    let mut found = Vec::new();
    for subnet in subnets_of(&mut socket, &bridge)? {
        // A host may ignore the routes of a bridge that has no container yet.
        if bridge.has_carrier && is_diverted(&mut socket, &bridge, subnet)? {
            found.push(format!(
                "the host does not route {subnet} to its containers, probably because of a VPN; \
                 run: ip rule add to {subnet} lookup main priority 1"
            ));
        }
        if is_shared(subnet.base().into()) && has_tailscale(&mut socket)? {
            found.push(format!(
                "the container subnet {subnet} is in 100.64.0.0/10, whose packets Tailscale's chain {TAILSCALE_CHAIN} \
                 drops; choose another range with: nodectl cluster subnet set POOL --renumber"
            ));
        }
    }
    Ok(found.into_iter().map(|message| Warning { message }).collect())
}

/// Reports a Tailscale exit node. That is no fault on a node whose visitors all come through the VPN.
pub fn exit_node(all: &[Link]) -> io::Result<Option<Warning>> {
    // An address that is reserved for documentation selects the default route.
    let index = link_towards(&mut Socket::route()?, Ipv4Addr::new(192, 0, 2, 1))?;
    let tunnel = all.iter().find(|link| Some(link.index) == index && link.name.starts_with(TAILSCALE_LINK));
    Ok(tunnel.map(|Link { name, .. }| Warning {
        message: format!(
            "the default route leads into {name}, so replies may not reach visitors and nodes outside the VPN; \
             stop using the exit node with: tailscale set --exit-node="
        ),
    }))
}

fn subnets_of(socket: &mut Socket, bridge: &Link) -> io::Result<Vec<Subnet>> {
    let addresses = links::addresses_of(socket, bridge.index)?;
    let gateways = addresses.into_iter().filter_map(|(address, prefix_len)| {
        Some(Subnet::containing(address, prefix_len)).filter(|subnet| subnet.gateway() == address)
    });
    Ok(gateways.collect())
}

fn is_diverted(socket: &mut Socket, bridge: &Link, subnet: Subnet) -> io::Result<bool> {
    Ok(link_towards(socket, subnet.address(subnet.slots().start))? != Some(bridge.index))
}

fn has_tailscale(socket: &mut Socket) -> io::Result<bool> {
    let rules = nft::rules(&mut Socket::netfilter()?, Family::Ipv4 as u8, "filter")?;
    Ok(rules.iter().any(|rule| rule.chain == TAILSCALE_CHAIN)
        || links::list(socket)?.iter().any(|link| link.name.starts_with(TAILSCALE_LINK)))
}
