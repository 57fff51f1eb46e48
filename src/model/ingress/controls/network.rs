//! Networks of clients, and a set of them whose lookup takes one binary search.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// The length of the prefix `::ffff:0:0/96`, below which IPv6 embeds IPv4.
const MAPPED_PREFIX_LEN: u8 = 96;

/// An IP network without host bits. One address is written without a prefix length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network(IpNet);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an IP address or a network such as 203.0.113.0/24")]
pub struct InvalidNetwork(String);

impl Network {
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }

    pub fn covers(&self, other: &Network) -> bool {
        self.0.contains(&other.0)
    }

    /// Whether it has all addresses of its IP version.
    pub fn is_everyone(&self) -> bool {
        self.0.prefix_len() == 0
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        Self(address.to_canonical().into())
    }
}

impl FromStr for Network {
    type Err = InvalidNetwork;

    fn from_str(text: &str) -> Result<Self, InvalidNetwork> {
        let invalid = || InvalidNetwork(text.to_owned());
        if let Ok(address) = text.trim().parse::<IpAddr>() {
            return Ok(address.into());
        }

        let network: IpNet = text.trim().parse().map_err(|_| invalid())?;
        let address = network.addr().to_canonical();
        let prefix_len = match address == network.addr() {
            true => network.prefix_len(),
            false => network.prefix_len().checked_sub(MAPPED_PREFIX_LEN).ok_or_else(invalid)?,
        };
        Ok(Self(IpNet::new(address, prefix_len).map_err(|_| invalid())?.trunc()))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.prefix_len() == self.0.max_prefix_len() {
            true => write!(f, "{}", self.0.addr()),
            false => write!(f, "{}", self.0),
        }
    }
}

impl TryFrom<String> for Network {
    type Error = InvalidNetwork;

    fn try_from(text: String) -> Result<Self, InvalidNetwork> {
        text.parse()
    }
}

impl From<Network> for String {
    fn from(network: Network) -> String {
        network.to_string()
    }
}

/// Networks that may expire.
///
/// Two networks are either disjoint or nested. So any network that contains an address is the last one that starts at
/// or before the address, or encloses that one.
#[derive(Debug, Default)]
pub struct NetworkSet {
    /// By first address, the wider network first.
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    network: Network,
    /// The latest expiry of this network and of those that enclose it.
    expires_at_ms: u64,
    /// The position of the narrowest enclosing network.
    parent: Option<usize>,
}

impl NetworkSet {
    /// Each network comes with its expiry, if it has one.
    pub fn new(networks: impl IntoIterator<Item = (Network, Option<u64>)>) -> Self {
        let mut networks = Vec::from_iter(networks);
        networks.sort_by_key(|(network, _)| (network.0.addr(), network.0.prefix_len()));

        let mut set = Self::default();
        for (network, expires_at_ms) in networks {
            let parent = set.narrowest_with(network.0.addr());
            let inherited_ms = parent.map_or(0, |parent| set.entries[parent].expires_at_ms);
            let expires_at_ms = expires_at_ms.unwrap_or(u64::MAX).max(inherited_ms);
            set.entries.push(Entry { network, expires_at_ms, parent });
        }
        set
    }

    /// Calls `now_ms` only for an address that is listed.
    pub fn contains(&self, address: IpAddr, now_ms: impl FnOnce() -> u64) -> bool {
        let found = self.narrowest_with(address.to_canonical());
        found.is_some_and(|position| now_ms() < self.entries[position].expires_at_ms)
    }

    fn narrowest_with(&self, address: IpAddr) -> Option<usize> {
        let started = self.entries.partition_point(|entry| entry.network.0.addr() <= address);
        let mut position = started.checked_sub(1)?;
        while !self.entries[position].network.0.contains(&address) {
            position = self.entries[position].parent?;
        }
        Some(position)
    }
}
