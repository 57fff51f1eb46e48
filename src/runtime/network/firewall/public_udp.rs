//! Public UDP ports: DNAT from every IPv4 address of the host to a container. The table outlives the node process.
//!
//! A sender that the host's firewall does not admit to a guarded port gets no DNAT, and so meets that firewall.

use crate::network::coexistence::datagrams::{Admission, Firewall, UnclearRule};
use crate::network::conntrack::{self, Flow};
use crate::network::host::Host;
use crate::network::netlink::Socket;
use crate::network::nft::{self, Base, Batch, Chain, Elements, Family, Hook, Map};
use crate::network::rule::{Layer, Rule, Side, place_key};
use crate::network::rules::IPV4_SOURCE;
use crate::network::{Proto, Warning, links};
use ipnet::Ipv4Net;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::{fs, io};

const PORTS: Map = Map { name: "ports", key_types: &[Map::PORT], value_types: &[Map::ADDRESS, Map::PORT] };

type Ports = BTreeMap<u16, SocketAddrV4>;
type Admissions = BTreeMap<u16, Vec<Admission>>;

#[derive(Debug, Default)]
pub struct PublicUdp {
    /// `None` until the first routing table.
    wanted: Option<Ports>,
    /// For each port that obeys the host's firewall, as of the last reading of that.
    admissions: Admissions,
    /// `None` if the kernel's table is unknown.
    written: Option<(Ports, Admissions)>,
}

pub fn table_name(main_table: &str) -> String {
    format!("{main_table}-udp")
}

impl PublicUdp {
    pub fn apply(&mut self, host: &Host, wanted: &Ports, guarded: &BTreeSet<u16>) -> io::Result<()> {
        self.wanted = Some(wanted.clone());
        if !self.admissions.keys().eq(guarded) {
            self.admissions = guarded.iter().map(|port| (*port, Vec::new())).collect();
            for warning in self.read_firewall() {
                tracing::warn!("{}", warning.message);
            }
        }
        self.publish(host).map(drop)
    }

    /// Follows the host's firewall, and restores the table.
    pub fn repair(&mut self, host: &Host) -> io::Result<Vec<Warning>> {
        let of_firewall = self.read_firewall();
        let mut warnings = self.publish(host)?;
        warnings.extend(of_firewall);
        Ok(warnings)
    }

    /// While the firewall cannot be read, a port keeps its senders, and a new one has none.
    fn read_firewall(&mut self) -> Vec<Warning> {
        if self.admissions.is_empty() {
            return Vec::new();
        }

        let firewall = Firewall::read();
        for (port, admissions) in &mut self.admissions {
            match &firewall {
                Ok(firewall) => *admissions = firewall.admissions(*port),
                Err(_) if admissions.is_empty() => {
                    admissions.push(Admission {
                        interface: None,
                        source: Ipv4Net::default(),
                        is_admitted: false,
                    });
                }
                Err(_) => {}
            }
        }

        let describe = |UnclearRule { port, name }: UnclearRule| Warning {
            message: format!(
                "a firewall rule admits nobody to public UDP port {port}, because its condition cannot be evaluated \
                 ({name}): put a rule before it that names only the port, a source or an interface"
            ),
        };
        match firewall {
            Ok(firewall) => firewall.into_unclear_rules().into_iter().map(describe).collect(),
            Err(error) => {
                vec![Warning {
                    message: format!("public UDP ports cannot follow the host's firewall: {error}"),
                }]
            }
        }
    }

    /// Publishes the wanted ports, except those that a program of the host uses. Returns a warning for each of those.
    fn publish(&mut self, host: &Host) -> io::Result<Vec<Warning>> {
        let Some(mut ports) = self.wanted.clone() else { return Ok(Vec::new()) };
        if ports.is_empty() && self.written.as_ref().is_some_and(|(written, _)| written.is_empty()) {
            return Ok(Vec::new());
        }

        let mut warnings = Vec::new();
        for port in ports_of_host()? {
            if ports.remove(&port).is_some() {
                let message =
                    format!("public UDP port {port} is closed, because a program of the host uses it");
                warnings.push(Warning { message });
            }
        }

        let table = table_name(&host.table);
        let mut socket = Socket::netfilter()?;
        let exists = !nft::rules(&mut socket, Family::Ipv4 as u8, &table)?.is_empty();
        let written = self.written.take();
        if exists || !ports.is_empty() {
            let is_current =
                written.is_some_and(|(old, admitted)| old == ports && admitted == self.admissions);
            if !exists || !is_current {
                write(&mut socket, host, &ports, &self.admissions)?;
                tracing::info!(?ports, "changed the public UDP ports");
            }

            let addresses = links::host_addresses(&mut Socket::route()?)?;
            for flow in conntrack::list(&mut socket)? {
                if flow.protocol == Proto::Udp.number() && is_outdated(&flow, host, &addresses, &ports) {
                    conntrack::delete(&mut socket, &flow)?;
                }
            }
        }

        self.written = Some((ports, self.admissions.clone()));
        Ok(warnings)
    }
}

fn write(socket: &mut Socket, host: &Host, ports: &Ports, admissions: &Admissions) -> io::Result<()> {
    let mut batch = Batch::new(Family::Ipv4, &table_name(&host.table));
    batch.recreate();
    batch.add_map(PORTS);
    let elements =
        ports.iter().map(|(port, to)| (port.to_be_bytes().to_vec(), place_key(to.ip().octets(), to.port())));
    batch.update(PORTS, &Elements::new(), &elements.collect());

    let publish =
        Rule::new().transport_is(Proto::Udp.number()).destination_is_local().lead_by_port(PORTS.name);
    let mut from_outside = vec![Rule::new().interface_is(Side::In, &host.bridge).accept()];
    for (port, admissions) in admissions {
        from_outside.extend(admissions.iter().map(|admission| admission_rule(*port, admission)));
    }
    let from_host = vec![Rule::new().bytes_are(Layer::Network, 16, &[127]).accept()];

    for (name, hook, mut rules) in
        [("prerouting", Hook::Prerouting, from_outside), ("output", Hook::Output, from_host)]
    {
        rules.push(publish.clone());
        batch.add_chain(&Chain { name, base: Some(Base { kind: "nat", hook, priority: -100 }), rules });
    }
    batch.commit(socket)
}

fn admission_rule(port: u16, Admission { interface, source, is_admitted }: &Admission) -> Rule {
    let mut rule = Rule::new();
    if let Some(name) = interface {
        rule = rule.interface_is(Side::In, name);
    }

    let (layer, offset) = IPV4_SOURCE;
    let rule = rule
        .masked_bytes_are(layer, offset, source.netmask().octets(), source.network().octets())
        .transport_is(Proto::Udp.number())
        .bytes_are(Layer::Transport, 2, &port.to_be_bytes());
    if *is_admitted { rule.destination_is_local().lead_by_port(PORTS.name) } else { rule.accept() }
}

/// Whether the flow keeps a steady sender from the port's present destination. NAT sees only a flow's first packet.
fn is_outdated(flow: &Flow, host: &Host, addresses: &BTreeSet<Ipv4Addr>, ports: &Ports) -> bool {
    let layout = host.layout();
    let is_container = |end: SocketAddrV4| layout.has_container(*end.ip());
    // A former instance that sends to its client holds the public port by masquerade.
    let (public, inner) = match is_container(flow.original.source) {
        true => (flow.reply.destination, flow.original.source),
        false => (flow.original.destination, flow.reply.source),
    };
    match ports.get(&public.port()) {
        Some(target) => inner != *target && addresses.contains(public.ip()),
        None => !is_container(flow.original.source) && is_container(inner) && inner != public,
    }
}

/// The UDP ports on which the host's programs listen, other than on loopback.
fn ports_of_host() -> io::Result<Vec<u16>> {
    let mut sockets = fs::read_to_string("/proc/thread-self/net/udp")?;
    // The file is missing if IPv6 is off.
    sockets += &fs::read_to_string("/proc/thread-self/net/udp6").unwrap_or_default();

    let listening_port = |line: &str| {
        let mut fields = line.split_whitespace().skip(1);
        let (address, port) = fields.next()?.split_once(':')?;
        let takes_ipv4 = match address.len() {
            8 => !Ipv4Addr::from(u32::from_str_radix(address, 16).ok()?.to_ne_bytes()).is_loopback(),
            _ => address.bytes().all(|digit| digit == b'0'),
        };
        let is_unconnected = fields.next()?.ends_with(":0000");
        u16::from_str_radix(port, 16).ok().filter(|_| takes_ipv4 && is_unconnected)
    };
    Ok(sockets.lines().filter_map(listening_port).collect())
}
