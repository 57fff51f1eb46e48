//! The host's side of floating addresses: finds their interface, adds them with a short lifetime, and holds
//! back new connections during a move. `neighbours` speaks ARP and NDP. All calls block.

mod neighbours;

pub use neighbours::Neighbours;

use super::links;
use super::netlink::{CREATE, Message, REPLACE, Socket, find, u32_at};
use super::nft::{self, Base, Chain, Family, Hook, Table};
use super::rule::{Layer, Rule};
use super::rules::is_container_bridge;
use super::subnet::Mac;
use ipnet::IpNet;
use nodectl_model::address::Target;
use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader};
use std::net::IpAddr;
use std::time::Duration;

const NEW_ADDRESS: u16 = 20;
const DELETE_ADDRESS: u16 = 21;
const GET_ADDRESS: u16 = 22;
// IFA_*
const ADDRESS: u16 = 1;
const LOCAL: u16 = 2;
const LIFETIMES: u16 = 6;
const METRIC: u16 = 9;
/// IFA_F_NODAD: duplicate detection would keep an IPv6 address unusable for a second.
const NO_DAD: u8 = 2;
/// Tells our addresses from those of DHCP or an operator, also after a restart.
const OUR_METRIC: u32 = 7400;

/// The interface for a floating address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    pub index: u32,
    /// `None` without Ethernet, as on a WireGuard link.
    mac: Option<Mac>,
    /// The longest prefix if the interface is on the network already, so that its routes stay as they are.
    prefix: u8,
}

/// The reason that a host cannot hold an address. Each text continues the sentence "NODE ...".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    #[error("has this address as its own")]
    OwnAddress,
    #[error("has no interface on that network")]
    NoNetwork,
    #[error("has no interface {0}")]
    NoInterface(String),
    #[error("has no carrier on {0}")]
    Down(String),
}

/// The host's interfaces and addresses at one moment.
pub struct Interfaces {
    links: Vec<(links::Link, Option<Mac>)>,
    addresses: Vec<Address>,
}

struct Address {
    network: IpNet,
    link: u32,
    is_floating: bool,
}

impl Interfaces {
    pub fn read() -> io::Result<Self> {
        let mut socket = Socket::route()?;
        let links = links::list_with_macs(&mut socket)?;
        let found = socket.dump(Message::new(GET_ADDRESS, 0, &[0; 8]))?;
        Ok(Self { links, addresses: found.iter().filter_map(|payload| parse_address(payload)).collect() })
    }

    pub fn port_for(&self, target: &Target) -> Result<Port, Unusable> {
        let own = || self.addresses.iter().filter(|own| !own.is_floating);
        if own().any(|own| own.network.addr() == target.address) {
            return Err(Unusable::OwnAddress);
        }

        let is_on_network =
            |index| own().any(|own| own.link == index && own.network.contains(&target.address));
        let matching = self.links.iter().filter(|(link, _)| match &target.interface {
            Some(name) => link.name == *name,
            None => is_on_network(link.index) && !is_container_bridge(&link.name),
        });
        let Some((link, mac)) = matching.min_by_key(|(link, _)| !link.has_carrier) else {
            return Err(target.interface.clone().map_or(Unusable::NoNetwork, Unusable::NoInterface));
        };
        if !link.has_carrier {
            return Err(Unusable::Down(link.name.clone()));
        }

        let longest = IpNet::from(target.address).prefix_len();
        let prefix = if is_on_network(link.index) { longest } else { target.prefix };
        Ok(Port { index: link.index, mac: *mac, prefix })
    }

    /// Whether the host has `address` as a floating address.
    pub fn has_floating(&self, address: IpAddr) -> bool {
        self.floating(address).next().is_some()
    }

    /// Whether `mac` belongs to this host. With two interfaces on one network, it answers its own probes.
    pub fn has_mac(&self, mac: Mac) -> bool {
        self.links.iter().any(|(_, own)| *own == Some(mac))
    }

    /// Removes the floating address from every interface that has it.
    pub fn remove(&self, address: IpAddr) -> io::Result<()> {
        for found in self.floating(address) {
            let message = address_message(DELETE_ADDRESS, 0, found.link, address, found.network.prefix_len());
            match Socket::route()?.request(message) {
                // Its lifetime has just ended, or its interface is gone.
                Err(error) if matches!(error.raw_os_error(), Some(libc::EADDRNOTAVAIL | libc::ENODEV)) => {}
                result => result?,
            }
        }
        Ok(())
    }

    fn floating(&self, address: IpAddr) -> impl Iterator<Item = &Address> {
        self.addresses.iter().filter(move |found| found.is_floating && found.network.addr() == address)
    }
}

impl Port {
    /// Adds the address, or renews it. The kernel removes it after `lifetime`.
    pub fn hold(&self, address: IpAddr, lifetime: Duration) -> io::Result<()> {
        let valid = lifetime.as_secs() as u32;
        // A deprecated IPv6 address is not chosen as the source of outgoing connections.
        let preferred = if address.is_ipv4() { valid } else { 0 };
        let lifetimes = [preferred, valid, 0, 0].map(u32::to_ne_bytes).concat();

        let message = address_message(NEW_ADDRESS, CREATE | REPLACE, self.index, address, self.prefix)
            .attribute(LIFETIMES, &lifetimes)
            .attribute(METRIC, &OUR_METRIC.to_ne_bytes());
        Socket::route()?.request(message)
    }
}

fn address_message(kind: u16, flags: u16, link: u32, address: IpAddr, prefix: u8) -> Message {
    let mut header = match address {
        IpAddr::V4(_) => vec![libc::AF_INET as u8, prefix, 0, 0],
        IpAddr::V6(_) => vec![libc::AF_INET6 as u8, prefix, NO_DAD, 0],
    };
    header.extend_from_slice(&link.to_ne_bytes());
    Message::new(kind, flags, &header).attribute(ADDRESS, &octets(address)).attribute(LOCAL, &octets(address))
}

fn parse_address(payload: &[u8]) -> Option<Address> {
    let attributes = payload.get(8..)?;
    let address = from_octets(find(attributes, LOCAL).or_else(|| find(attributes, ADDRESS))?)?;
    Some(Address {
        network: IpNet::new(address, *payload.get(1)?).ok()?,
        link: u32_at(payload, 4)?,
        is_floating: find(attributes, METRIC).and_then(|metric| u32_at(metric, 0)) == Some(OUR_METRIC),
    })
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

fn from_octets(bytes: &[u8]) -> Option<IpAddr> {
    let short = <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from);
    short.or_else(|| <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from))
}

/// Drops the first packet of new TCP connections to some addresses, until it is dropped itself or the process
/// ends. Clients repeat that packet, and so reach the address's next holder.
pub struct ConnectionBlock {
    _owner: Socket,
}

impl ConnectionBlock {
    /// `name` must be unique on the host.
    pub fn new(name: String, addresses: &BTreeSet<IpAddr>) -> io::Result<Self> {
        /// The TCP header's word with the flags, of which only SYN is set among SYN and ACK.
        const FLAGS: (u32, [u8; 4], [u8; 4]) = (12, [0, 0x12, 0, 0], [0, 0x02, 0, 0]);
        /// Before connection tracking.
        const RAW_PRIORITY: i32 = -300;

        let rules = addresses.iter().map(|address| {
            let to_address = match address {
                IpAddr::V4(address) => {
                    Rule::new().ipv4_only().bytes_are(Layer::Network, 16, &address.octets())
                }
                IpAddr::V6(address) => {
                    Rule::new().ipv6_only().bytes_are(Layer::Network, 24, &address.octets())
                }
            };
            let tcp = to_address.transport_is(libc::IPPROTO_TCP as u8);
            tcp.masked_bytes_are(Layer::Transport, FLAGS.0, FLAGS.1, FLAGS.2).drop()
        });
        let base = Base { kind: "filter", hook: Hook::Prerouting, priority: RAW_PRIORITY };
        let chain = Chain { name: "moving", base: Some(base), rules: rules.collect() };

        let mut owner = Socket::netfilter()?;
        let table = Table { family: Family::Inet, name, sets: Vec::new(), chains: vec![chain] };
        nft::put_owned(&mut owner, &table, false)?;
        Ok(Self { _owner: owner })
    }
}

/// Whether a TCP connection at this local address may still have data to send or receive.
pub fn has_connections(address: IpAddr) -> io::Result<bool> {
    // An IPv6 socket can carry IPv4 as well.
    for table in ["tcp", "tcp6"] {
        let file = match std::fs::File::open(format!("/proc/thread-self/net/{table}")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        for line in BufReader::new(file).lines() {
            if local_address_if_open(&line?) == Some(address) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Reads a line of /proc/net/tcp, where addresses are hexadecimal words in the host's byte order.
fn local_address_if_open(line: &str) -> Option<IpAddr> {
    /// FIN_WAIT2, TIME_WAIT, CLOSE and LISTEN.
    const FINISHED: [&str; 4] = ["05", "06", "07", "0A"];

    let mut fields = line.split_whitespace().skip(1);
    let (local, _) = fields.next()?.split_once(':')?;
    if FINISHED.contains(&fields.nth(1)?) {
        return None;
    }

    let mut bytes = Vec::with_capacity(16);
    for start in (0..local.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(local.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    Some(from_octets(&bytes)?.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(links: &[(&str, bool)], addresses: &[(&str, u32, bool)]) -> Interfaces {
        let link = |(index, (name, has_carrier)): (u32, &(&str, bool))| links::Link {
            index,
            name: (*name).into(),
            is_operational: *has_carrier,
            has_carrier: *has_carrier,
            is_forwarding: false,
            is_bridge: false,
            mtu: 1500,
        };
        let address = |&(text, link, is_floating): &(&str, u32, bool)| Address {
            network: text.parse().unwrap(),
            link,
            is_floating,
        };
        Interfaces {
            links: (1..).zip(links).map(|found| (link(found), None)).collect(),
            addresses: addresses.iter().map(address).collect(),
        }
    }

    #[test]
    fn interface_follows_from_the_hosts_own_subnets_unless_it_is_named() {
        let host = host(
            &[("eth0", true), ("eth1", true), ("eth2", false)],
            &[("10.0.0.2/24", 1, false), ("192.0.2.9/29", 2, true), ("10.2.0.2/24", 3, false)],
        );
        let port = |text, name| {
            host.port_for(&Target::parse(text, name, false).unwrap()).map(|port| (port.index, port.prefix))
        };

        assert_eq!(port("10.0.0.9/24", ""), Ok((1, 32)));
        assert_eq!(port("192.0.2.9/29", "eth1"), Ok((2, 29)));
        assert_eq!(port("192.0.2.10/29", ""), Err(Unusable::NoNetwork));
        assert_eq!(port("10.0.0.2/24", ""), Err(Unusable::OwnAddress));
        assert_eq!(port("10.2.0.9/24", ""), Err(Unusable::Down("eth2".into())));
        assert_eq!(port("10.0.0.9/24", "eth7"), Err(Unusable::NoInterface("eth7".into())));
    }

    #[test]
    fn only_unfinished_connections_count() {
        let local = |address: &str, state: &str| {
            local_address_if_open(&format!("  3: {address}:0050 0100000A:C350 {state} 00000000:00000000"))
        };
        let address = Some(IpAddr::from([10, 0, 0, 9]));

        assert_eq!(local("0900000A", "01"), address);
        assert_eq!(local("0000000000000000FFFF00000900000A", "04"), address);
        assert_eq!(local("0900000A", "06"), None);
        assert_eq!(local_address_if_open("  sl  local_address rem_address   st"), None);
    }
}
