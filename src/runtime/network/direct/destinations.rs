//! Records the internal addresses that a container has called, so that a change elsewhere needs no listing of its
//! connections. A listing walks the kernel's table for all namespaces, which takes milliseconds even if it is empty.
//!
//! The kernel adds to a set on the first packet of each connection: the virtual address before NAT, and the
//! container's address after it. Nothing is ever removed, because a stale entry only costs a listing.

use crate::network::conntrack::Flow;
use crate::network::netlink::Socket;
use crate::network::nft::{self, Base, Batch, Chain, Family, Hook};
use crate::network::rule::Rule;
use crate::network::rules::IPV4_DESTINATION;
use crate::network::subnet::Subnet;
use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

const SET: &str = "destinations";
/// Bounds the kernel's memory. A container with a full set counts as having called every address.
const ADDRESSES_MAX: u32 = 1024;

#[derive(Debug)]
pub struct Destinations {
    table: &'static str,
    /// The recorded ranges: the virtual addresses, and the containers' subnet.
    ranges: [Subnet; 2],
    /// The destinations in the last listing, which has the connections that are older than the set.
    listed: BTreeSet<Ipv4Addr>,
}

impl Destinations {
    pub fn new(table: &'static str, subnet: Subnet) -> Self {
        let virtual_range = Subnet::containing(Ipv4Addr::new(240, 0, 0, 0), 4);
        Self { table, ranges: [virtual_range, subnet], listed: BTreeSet::new() }
    }

    /// Adds the set and its rules to a new table. They run before the chains that translate.
    pub fn add_to(&self, batch: &mut Batch) {
        batch.add_dynamic_set(SET, ADDRESSES_MAX);
        let (layer, offset) = IPV4_DESTINATION;
        let record = |range: Subnet| {
            Rule::new()
                .masked_bytes_are(layer, offset, range.mask().octets(), range.base().octets())
                .add_address_to(IPV4_DESTINATION, SET)
        };
        for (name, hook) in [("dialled", Hook::Output), ("reached", Hook::Postrouting)] {
            let base = Some(Base { kind: "nat", hook, priority: -150 });
            batch.add_chain(&Chain { name, base, rules: self.ranges.map(record).into() });
        }
    }

    pub fn handle_listing(&mut self, flows: &[Flow]) {
        let addresses =
            flows.iter().flat_map(|flow| [*flow.original.destination.ip(), *flow.reply.source.ip()]);
        self.listed = addresses.filter(|address| self.is_recorded(*address)).collect();
    }

    /// Whether the container may have a connection to one of `addresses`.
    pub fn may_include(&self, socket: &mut Socket, addresses: &BTreeSet<Ipv4Addr>) -> io::Result<bool> {
        if addresses.is_empty() {
            return Ok(false);
        }
        if addresses.iter().any(|address| !self.is_recorded(*address) || self.listed.contains(address)) {
            return Ok(true);
        }

        let called = nft::addresses_in(socket, Family::Ipv4, self.table, SET)?;
        Ok(called.len() >= ADDRESSES_MAX as usize || called.iter().any(|address| addresses.contains(address)))
    }

    fn is_recorded(&self, address: Ipv4Addr) -> bool {
        self.ranges.iter().any(|range| range.overlaps(Subnet::containing(address, 32)))
    }
}
