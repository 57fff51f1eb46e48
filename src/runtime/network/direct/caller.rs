//! The caller's half of the direct path: translates virtual addresses inside its own network namespace.
//!
//! The table `steer` ends with the node process, so new connections then use the proxy. The table `keep` stays, so the
//! kernel goes on translating the open connections, and the UDP of projects, which the proxy does not carry.

use super::destinations::Destinations;
use crate::network::Proto;
use crate::network::conntrack::{self, RECEIVING};
use crate::network::inside::{Namespace, write_setting};
use crate::network::layout::Layout;
use crate::network::loopback::within;
use crate::network::netlink::Socket;
use crate::network::nft::{Base, Batch, Chain, Elements, Family, Hook, Map};
use crate::network::rule::{RST, Rule, SYN, place_key};
use crate::network::rules::IPV4_DESTINATION;
use nodectl_model::routes::direct::{Absence, Steering};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::{fs, io};

const STEER: &str = "nodectl_steer";
const KEEP: &str = "nodectl_keep";

const PLACE: &[u32] = &[Map::ADDRESS, Map::PORT];
const SERVICES: Map = Map { name: "services", key_types: PLACE, value_types: PLACE };
const AWAITED: Map = Map { name: "awaited", key_types: PLACE, value_types: &[] };
const MEMBERS: Map = Map { name: "members", key_types: &[Map::ADDRESS], value_types: &[Map::ADDRESS] };
const DATAGRAMS: Map = Map { name: "datagrams", ..MEMBERS };
const HELD: Map = Map { name: "held", key_types: &[Map::ADDRESS], value_types: &[] };
const HELD_SERVICES: Map = Map { name: "held_services", ..AWAITED };
const REFUSED: Map = Map { name: "refused", ..HELD };

/// One container's tables. Drop it after an error, which ends its steering.
#[derive(Debug)]
pub struct Caller {
    address: Ipv4Addr,
    pub layout: Layout,
    namespace: Arc<Namespace>,
    /// Owns the table `steer`.
    socket: Socket,
    destinations: Destinations,
    /// `None` until the container needs tables.
    written: Option<Steering>,
}

impl Caller {
    pub fn open(address: Ipv4Addr, layout: Layout, namespace: Arc<Namespace>) -> io::Result<Caller> {
        let socket = within(&namespace, Socket::netfilter)?;
        let destinations = Destinations::new(STEER, layout.current());
        Ok(Caller { address, layout, namespace, socket, destinations, written: None })
    }

    /// Steers new connections, and then ends the open ones that `new` does not allow.
    ///
    /// A container that `is_called` needs tables too. If tracking began in the middle of an incoming connection, that
    /// could look like an outgoing one, and be reset.
    pub fn steer(&mut self, new: &Steering, is_called: impl FnOnce() -> bool) -> io::Result<()> {
        let needs_tables =
            || !new.callees.is_empty() || !new.absent.is_empty() || !new.held.is_empty() || is_called();
        if self.written.as_ref().map_or_else(|| !needs_tables(), |old| old == new) {
            return Ok(());
        }
        let is_first = self.written.is_none();
        if is_first {
            self.create_tables()?;
        }

        let old = self.written.replace(new.clone()).unwrap_or_default();
        let mut batch = Batch::new(Family::Ipv4, STEER);
        batch.update(SERVICES, &services(&old), &services(new));
        batch.update(AWAITED, &places(&old.awaited), &places(&new.awaited));
        batch.update(HELD_SERVICES, &places(&old.held), &places(&new.held));
        // This map has an entry for each neighbour, so only its changes are encoded.
        let removed = changed(&old.members, &new.members);
        let added = changed(&new.members, &old.members);
        batch.update(MEMBERS, &addresses(&removed), &addresses(&added));
        batch.update(HELD, &absent(&old, Absence::Wait), &absent(new, Absence::Wait));
        batch.update(REFUSED, &absent(&old, Absence::Refuse), &absent(new, Absence::Refuse));
        batch.commit(&mut self.socket)?;

        let mut batch = Batch::new(Family::Ipv4, KEEP);
        batch.update(DATAGRAMS, &addresses(&old.datagrams), &addresses(&new.datagrams));
        batch.commit(&mut self.socket)?;

        if is_first || self.destinations.may_include(&mut self.socket, &affected_addresses(&old, new))? {
            self.sweep(new)?;
        }
        Ok(())
    }

    /// Resets the direct connections that `steering` does not allow, idle ones too. An unanswered SYN is only
    /// forgotten, so that its repetition reaches the proxy.
    pub fn sweep(&mut self, steering: &Steering) -> io::Result<()> {
        within(&self.namespace, || {
            // A listing walks the connections of all namespaces.
            if fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count")?.trim() == "0" {
                return Ok(());
            }

            let mut diagnostics = Socket::diagnostics()?;
            let flows = conntrack::list(&mut self.socket)?;
            self.destinations.handle_listing(&flows);
            for flow in flows {
                let dialled = *flow.original.destination.ip();
                let callee = *flow.reply.source.ip();
                let is_tcp = flow.protocol == Proto::Tcp.number();
                let is_direct = callee != self.address && self.layout.has_container(callee);
                let is_allowed =
                    steering.callees.contains(&callee) && !steering.deposed.contains(&(dialled, callee));

                // A steady sender would stay with its first destination for ever.
                let target = steering.members.get(&dialled).or(steering.datagrams.get(&dialled));
                let is_outdated = !is_tcp && target.is_some_and(|target| *target != callee);

                if (is_direct && !is_allowed) || is_outdated {
                    tracing::debug!(caller = %self.address, %callee, "ending a direct connection");
                    if is_tcp {
                        conntrack::abort(&mut diagnostics, flow.original, &RECEIVING)?;
                    }
                    conntrack::delete(&mut self.socket, &flow)?;
                }
            }
            Ok(())
        })
    }

    pub fn create_tables(&mut self) -> io::Result<()> {
        let nat = |priority, rules| Chain {
            name: "output",
            base: Some(Base { kind: "nat", hook: Hook::Output, priority }),
            rules,
        };

        let mut keep = Batch::new(Family::Ipv4, KEEP);
        keep.recreate();
        keep.add_map(DATAGRAMS);
        // This rule also keeps connection tracking on.
        let udp = Rule::new().transport_is(Proto::Udp.number());
        keep.add_chain(&nat(-99, vec![udp.lead_by_address(IPV4_DESTINATION, DATAGRAMS.name)]));
        keep.commit(&mut self.socket)?;
        // A packet outside the tracked window would leave untranslated, and cause a reset.
        within(&self.namespace, || write_setting("netfilter/nf_conntrack_tcp_be_liberal", "1"))?;

        let mut steer = Batch::new(Family::Ipv4, STEER);
        steer.recreate_owned();
        self.destinations.add_to(&mut steer);
        for map in [SERVICES, AWAITED, MEMBERS, HELD, HELD_SERVICES, REFUSED] {
            steer.add_map(map);
        }
        let tcp = || Rule::new().transport_is(Proto::Tcp.number());
        let translations = vec![
            // A connection that is older than the tables stays in the proxy.
            Rule::new().tcp_flags_are_not(SYN, SYN).accept(),
            tcp().lead_by_place(IPV4_DESTINATION, SERVICES.name),
            Rule::new().lead_by_address(IPV4_DESTINATION, MEMBERS.name),
            tcp().address_in_set(IPV4_DESTINATION, HELD.name).drop(),
            tcp().place_in_set(IPV4_DESTINATION, HELD_SERVICES.name).drop(),
            tcp().address_in_set(IPV4_DESTINATION, REFUSED.name).reset(),
        ];
        steer.add_chain(&nat(-100, translations));

        let refusal = Rule::new().tcp_flags_are_not(RST, 0).led_and_opening();
        steer.add_chain(&Chain {
            name: "input",
            base: Some(Base { kind: "filter", hook: Hook::Input, priority: 0 }),
            rules: vec![refusal.original_place_in_set(AWAITED.name).drop()],
        });
        steer.commit(&mut self.socket)
    }
}

/// The addresses, before or after NAT, whose connections may have to end after this change.
fn affected_addresses(old: &Steering, new: &Steering) -> BTreeSet<Ipv4Addr> {
    let mut affected = &old.callees - &new.callees;
    affected.extend(new.deposed.difference(&old.deposed).map(|(_, callee)| *callee));
    for (old, new) in [(&old.members, &new.members), (&old.datagrams, &new.datagrams)] {
        affected.extend(changed(old, new).into_keys());
        affected.extend(changed(new, old).into_keys());
    }
    affected
}

/// The entries of `these` that `others` lacks.
fn changed(
    these: &BTreeMap<Ipv4Addr, Ipv4Addr>,
    others: &BTreeMap<Ipv4Addr, Ipv4Addr>,
) -> BTreeMap<Ipv4Addr, Ipv4Addr> {
    // Both are sorted, so one pass is enough.
    let mut others = others.iter().peekable();
    let missing = these.iter().filter(|entry| {
        while others.next_if(|other| other.0 < entry.0).is_some() {}
        others.next_if_eq(entry).is_none()
    });
    missing.map(|(from, to)| (*from, *to)).collect()
}

fn services(steering: &Steering) -> Elements {
    steering.services.iter().map(|(from, to)| (place(from), place(to))).collect()
}

fn places(services: &BTreeSet<SocketAddrV4>) -> Elements {
    services.iter().map(|service| (place(service), Vec::new())).collect()
}

fn absent(steering: &Steering, answer: Absence) -> Elements {
    let matching = steering.absent.iter().filter(|(_, absence)| **absence == answer);
    matching.map(|(address, _)| (address.octets().to_vec(), Vec::new())).collect()
}

fn addresses(map: &BTreeMap<Ipv4Addr, Ipv4Addr>) -> Elements {
    map.iter().map(|(from, to)| (from.octets().to_vec(), to.octets().to_vec())).collect()
}

fn place(address: &SocketAddrV4) -> Vec<u8> {
    place_key(address.ip().octets(), address.port())
}
