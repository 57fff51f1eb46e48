//! The host's half of the direct path: passes allowed packets from veth to veth, before the bridge sees them.
//!
//! Every key includes the incoming link, so a forged source matches nothing. The bridge's ports stay isolated, so
//! deleting this table closes the path.

use crate::network::netlink::Socket;
use crate::network::nft::{self, Batch, Elements, Family, Map};
use crate::network::rule::{ACK, Layer, Rule, SYN, link_key};
use crate::network::rules::{
    ARP_SENDER_ADDRESS, ETHERTYPE_ARP, ETHERTYPE_IPV4, IPV4_DESTINATION, IPV4_SOURCE,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

/// Has the direction that the policy allows.
const CALLS: Map = Map {
    name: "calls",
    key_types: &[Map::INTERFACE, Map::ADDRESS, Map::ADDRESS],
    value_types: &[Map::INTEGER],
};
/// Has the opposite direction, in which no connection may start.
const REPLIES: Map = Map { name: "replies", ..CALLS };
const ARP_TARGET_ADDRESS: (Layer, u32) = (Layer::Network, 24);

/// A container's address, and the index of its veth.
pub type Port = (Ipv4Addr, u32);

/// The contents of the table.
#[derive(Debug, Clone, Default)]
pub struct Forwarding {
    /// The veths that have a chain, by index.
    pub links: BTreeMap<u32, String>,
    /// Pairs of a caller and a callee.
    pub calls: BTreeSet<(Port, Port)>,
}

#[derive(Debug)]
pub struct Switch {
    table: String,
    /// Kept open, because closing it after a deletion waits for the kernel's RCU grace period.
    socket: Socket,
    /// `None` if the kernel's table is unknown.
    written: Option<Forwarding>,
}

impl Switch {
    pub fn open(table: &str) -> io::Result<Switch> {
        Ok(Switch { table: table.to_owned(), socket: Socket::netfilter()?, written: None })
    }

    /// Adds to the table, and removes nothing that this value has written.
    pub fn add(&mut self, wanted: &Forwarding) -> io::Result<()> {
        let mut both = self.written.clone().unwrap_or_default();
        both.links.extend(wanted.links.clone());
        both.calls.append(&mut wanted.calls.clone());
        self.write(&both).or_else(|_| self.write(wanted))
    }

    pub fn set(&mut self, wanted: &Forwarding) -> io::Result<()> {
        self.write(wanted).or_else(|_| self.write(wanted))
    }

    /// Writes the table again if another program has removed rules.
    pub fn repair(&mut self) -> io::Result<()> {
        let found = nft::rules(&mut self.socket, Family::Netdev as u8, &self.table)?.len();
        match self.written.take_if(|written| written.links.len() * rules().len() != found) {
            Some(wanted) => self.write(&wanted),
            None => Ok(()),
        }
    }

    /// Writes the difference. After a failure, as when the table was flushed, the next call writes everything.
    fn write(&mut self, new: &Forwarding) -> io::Result<()> {
        let mut batch = Batch::new(Family::Netdev, &self.table);
        if self.written.is_none() {
            batch.recreate();
            batch.add_map(CALLS);
            batch.add_map(REPLIES);
        }

        let old = self.written.take().unwrap_or_default();
        for (_, link) in old.links.iter().filter(|(index, _)| !new.links.contains_key(index)) {
            batch.delete_chain(link);
        }
        for (_, link) in new.links.iter().filter(|(index, _)| !old.links.contains_key(index)) {
            batch.add_ingress_chain(link, &rules());
        }

        let [old_calls, old_replies] = elements(old.calls.difference(&new.calls));
        let [new_calls, new_replies] = elements(new.calls.difference(&old.calls));
        batch.update(CALLS, &old_calls, &new_calls);
        batch.update(REPLIES, &old_replies, &new_replies);

        batch.commit(&mut self.socket)?;
        self.written = Some(new.clone());
        Ok(())
    }
}

fn rules() -> [Rule; 4] {
    let ipv4 = || Rule::new().protocol_is(ETHERTYPE_IPV4);
    let arp = || Rule::new().protocol_is(ETHERTYPE_ARP);
    [
        ipv4().forward_by(IPV4_SOURCE, IPV4_DESTINATION, CALLS.name),
        ipv4().tcp_flags_are_not(SYN | ACK, SYN).forward_by(IPV4_SOURCE, IPV4_DESTINATION, REPLIES.name),
        arp().forward_by(ARP_SENDER_ADDRESS, ARP_TARGET_ADDRESS, CALLS.name),
        arp().forward_by(ARP_SENDER_ADDRESS, ARP_TARGET_ADDRESS, REPLIES.name),
    ]
}

/// The elements of [`CALLS`] and [`REPLIES`].
fn elements<'a>(calls: impl Iterator<Item = &'a (Port, Port)>) -> [Elements; 2] {
    let element = |(source, link_in): Port, (destination, link_out): Port| {
        ([link_key(link_in), source.octets(), destination.octets()].concat(), link_out.to_ne_bytes().to_vec())
    };
    let (forth, back) =
        calls.map(|(caller, callee)| (element(*caller, *callee), element(*callee, *caller))).unzip();
    [forth, back]
}
