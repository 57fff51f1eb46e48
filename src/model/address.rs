//! Floating addresses: their replicated records, and the messages between the leader and a node.
//!
//! `controller::addresses` chooses each holder, and `node::network::floating` configures the host.

use crate::cluster::records::ADDRESS;
use crate::ids::NodeId;
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;

/// The key of a record, followed by its IP address.
pub(crate) const RECORDS: &str = "address/";
/// Set with the first address. From then on a returning node may remember one that was removed.
pub const EVER_USED: &str = "addresses/used";
/// Each costs its standbys a socket, and the leader a share of four calls a second.
pub const ADDRESSES_MAX: usize = 32;
/// IFNAMSIZ without the terminator.
const INTERFACE_BYTES_MAX: usize = 15;

/// An address and the network that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub address: IpAddr,
    pub prefix: u8,
    /// `None` selects the interface whose own subnet contains the address.
    pub interface: Option<String>,
    /// A provider routes the address to its holder, so ARP and NDP say nothing about it.
    pub is_routed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingAddress {
    pub address: IpAddr,
    pub prefix: u8,
    pub interface: Option<String>,
    pub is_routed: bool,
    pub holder: Option<NodeId>,
    /// The reason that no node serves it.
    pub problem: Option<String>,
}

/// The leader's instruction to one node about one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    Hold,
    /// Change nothing: the leader is waiting for another node.
    Keep,
    Release,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub target: Target,
    pub order: Order,
    /// The node's turn to take an unanswered address while there is no leader. `None` never takes it.
    pub rank: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeRequest {
    /// All addresses of the cluster. The node releases any other.
    Assign(Vec<Assignment>),
    /// Tests an address that is about to be added.
    Check(Target),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReply {
    pub reports: Vec<Report>,
    /// The node is about to stop.
    pub is_leaving: bool,
    /// In reply to a check: the machine that has the address already.
    pub used_by: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub address: IpAddr,
    pub is_held: bool,
    /// The reason that the node cannot serve the address. It continues the sentence "NODE ...".
    pub problem: Option<String>,
}

impl Target {
    /// Parses `IP/PREFIX`. A bare IP address gets the longest prefix.
    ///
    /// # Errors
    /// The text is not an address that a host can have, or the interface's name is invalid.
    pub fn parse(text: &str, interface: &str, is_routed: bool) -> Result<Self, String> {
        let address = parse_ip(text)?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix = match text.split_once('/') {
            None => bits,
            Some((_, prefix)) => {
                let parsed = prefix.trim().parse().ok().filter(|prefix| (1..=bits).contains(prefix));
                parsed.ok_or_else(|| {
                    format!("invalid prefix length {prefix:?}: use a number from 1 to {bits}")
                })?
            }
        };
        if let Some(kind) = reserved_kind(address, prefix) {
            return Err(format!("{address} is {kind}: choose a free address of the nodes' network"));
        }

        let is_invalid = |letter: char| !letter.is_ascii_graphic() || matches!(letter, '/' | ':');
        if interface.len() > INTERFACE_BYTES_MAX || interface.contains(is_invalid) {
            return Err(format!("invalid interface name {interface:?}: use one that `ip link` shows"));
        }
        if is_routed && interface.is_empty() {
            return Err("a routed address needs --interface".into());
        }

        Ok(Self { address, prefix, interface: (!interface.is_empty()).then(|| interface.into()), is_routed })
    }
}

/// The IP address of `IP` or `IP/PREFIX`.
///
/// # Errors
/// It is neither IPv4 nor IPv6.
pub fn parse_ip(text: &str) -> Result<IpAddr, String> {
    let written = text.split('/').next().unwrap_or_default().trim();
    let address: Option<IpAddr> = written.trim_start_matches('[').trim_end_matches(']').parse().ok();
    address
        .map(|address| address.to_canonical())
        .ok_or_else(|| format!("invalid address {text:?}: use IP/PREFIX, such as 192.0.2.10/24"))
}

fn reserved_kind(address: IpAddr, prefix: u8) -> Option<&'static str> {
    if address.is_unspecified() || address.is_loopback() || address.is_multicast() {
        return Some("not an address that other machines can connect to");
    }
    match address {
        IpAddr::V6(address) => address.is_unicast_link_local().then_some("link-local"),
        IpAddr::V4(address) if address.is_link_local() => Some("link-local"),
        IpAddr::V4(address) if address.is_broadcast() => Some("the broadcast address"),
        // A /31 or /32 has no network or broadcast address (RFC 3021).
        IpAddr::V4(_) if prefix > 30 => None,
        IpAddr::V4(address) => match address.to_bits() & (u32::MAX >> prefix) {
            0 => Some("the address of the network itself"),
            host if host == u32::MAX >> prefix => Some("the network's broadcast address"),
            _ => None,
        },
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

impl FloatingAddress {
    pub fn new(target: Target) -> Self {
        let Target { address, prefix, interface, is_routed } = target;
        Self { address, prefix, interface, is_routed, holder: None, problem: None }
    }

    pub fn target(&self) -> Target {
        let Self { address, prefix, is_routed, .. } = *self;
        Target { address, prefix, interface: self.interface.clone(), is_routed }
    }

    /// The key of the setting that stores the record.
    pub fn key(&self) -> String {
        Self::key_of(self.address)
    }

    pub fn key_of(address: IpAddr) -> String {
        format!("{RECORDS}{address}")
    }
}

impl ClusterState {
    pub fn floating_addresses(&self) -> Vec<FloatingAddress> {
        self.settings_under(RECORDS).filter_map(|(_, setting)| setting.readable(&ADDRESS)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_spellings_are_accepted() {
        for (text, expected) in [
            ("192.0.2.10/24", "192.0.2.10/24"),
            (" 192.0.2.10 ", "192.0.2.10/32"),
            ("192.0.2.0/31", "192.0.2.0/31"),
            ("10.0.1.0/16", "10.0.1.0/16"),
            ("2001:DB8:0::10/64", "2001:db8::10/64"),
            ("[2001:db8::10]", "2001:db8::10/128"),
        ] {
            assert_eq!(Target::parse(text, "", false).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn unusable_addresses_are_refused_with_the_reason() {
        for (text, interface, reason) in [
            ("example.com", "", "invalid address"),
            ("192.0.2.10/33", "", "from 1 to 32"),
            ("192.0.2.10/0", "", "from 1 to 32"),
            ("192.0.2.0/24", "", "the network itself"),
            ("192.0.2.255/24", "", "broadcast"),
            ("127.0.0.2/8", "", "other machines"),
            ("ff02::1/64", "", "other machines"),
            ("fe80::1/64", "", "link-local"),
            ("192.0.2.10/24", "eth0:1", "invalid interface"),
        ] {
            let error = Target::parse(text, interface, false).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
        assert!(Target::parse("192.0.2.10", "", true).unwrap_err().contains("--interface"));
    }
}
