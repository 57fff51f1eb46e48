//! Gives each node a container subnet that no other node has, so that an address means one container.
//!
//! A node reports its [`HostNetworks`], `assign` chooses its [`Allocation`], and the routing table carries that to
//! all nodes.

mod assign;
#[cfg(test)]
mod tests;

use super::settings::SettingChange;
use crate::apply::Effects;
use crate::command::{Rejection, Reply};
use crate::state::ClusterState;
use ipnet::{AddrParseError, Ipv4Net};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// 1,021 containers, about as many as a bridge has ports.
pub const PREFIX_LEN: u8 = 22;
/// The limit of each list in a node's report.
pub const NETWORKS_MAX: usize = 512;
const POOLS_MAX: usize = 32;
/// The operator's pools, separated by spaces.
const POOLS: &str = "cluster/subnet-pools";
/// The subnet that was assigned last.
pub(super) const CURSOR: &str = "cluster/subnet-cursor";

/// Enough for 580 nodes. The first is in the /16 that containers have always used, which apps may trust.
pub const DEFAULT_POOLS: [Ipv4Net; 4] =
    [net([10, 209, 128], 17), net([10, 216, 0], 13), net([172, 29, 128], 17), net([192, 168, 224], 20)];
/// RFC 1918 and RFC 6598. Clustering libraries announce only such addresses.
const PRIVATE: [Ipv4Net; 4] =
    [net([10, 0, 0], 8), net([172, 16, 0], 12), net([192, 168, 0], 16), net([100, 64, 0], 10)];

/// The cluster's decision on a node's subnet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Allocation {
    /// The cluster is below feature level 6, or the node has reported nothing.
    #[default]
    Unset,
    /// The cluster waits for the networks of this node, or of another.
    Pending,
    Assigned(Ipv4Net),
    /// No pool that the node may use has a free subnet.
    Unavailable,
}

/// The networks around one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostNetworks {
    /// The subnet of its bridge's gateway, which other nodes may have too.
    pub local: Ipv4Net,
    /// The operator chose `local`, with `--container-subnet`.
    pub is_configured: bool,
    /// The subnets from earlier assignments that are still on its bridge: replaced ones that have containers, and
    /// the one that the node process started with, which a restored cluster may not know.
    pub previous: BTreeSet<Ipv4Net>,
    /// The private networks in which the host has an address, or to which it has a route.
    pub routed: BTreeSet<Ipv4Net>,
    /// The private networks behind the default route that the host or its containers are known to use.
    pub contacted: BTreeSet<Ipv4Net>,
}

impl Allocation {
    pub fn network(self) -> Option<Ipv4Net> {
        match self {
            Self::Assigned(subnet) => Some(subnet),
            Self::Unset | Self::Pending | Self::Unavailable => None,
        }
    }

    pub fn contains(self, address: Ipv4Addr) -> bool {
        self.network().is_some_and(|subnet| subnet.contains(&address))
    }

    pub fn is_decided(self) -> bool {
        matches!(self, Self::Assigned(_) | Self::Unavailable)
    }
}

impl From<Allocation> for String {
    fn from(allocation: Allocation) -> String {
        match allocation {
            Allocation::Unset => String::new(),
            Allocation::Pending => "pending".to_owned(),
            Allocation::Assigned(subnet) => subnet.to_string(),
            Allocation::Unavailable => "unavailable".to_owned(),
        }
    }
}

impl TryFrom<String> for Allocation {
    type Error = AddrParseError;

    fn try_from(text: String) -> Result<Self, AddrParseError> {
        match text.as_str() {
            "" => Ok(Self::Unset),
            "pending" => Ok(Self::Pending),
            "unavailable" => Ok(Self::Unavailable),
            subnet => subnet.parse().map(Self::Assigned),
        }
    }
}

impl HostNetworks {
    fn in_use(&self) -> impl Iterator<Item = Ipv4Net> {
        self.routed.iter().copied().chain([self.local])
    }

    pub(super) fn is_valid(&self) -> bool {
        self.routed.len().max(self.contacted.len()).max(self.previous.len()) <= NETWORKS_MAX
            && (16..=28).contains(&self.local.prefix_len())
    }
}

pub fn overlaps(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// Whether a host's network takes precedence over an assigned subnet. A summary route, such as a VPN's 10.0.0.0/8,
/// does not: it may appear at any time, and must not separate running containers.
pub fn conflicts(subnet: Ipv4Net, of_host: Ipv4Net) -> bool {
    of_host.prefix_len() >= 16 && overlaps(subnet, of_host)
}

/// The /16 around an address that is in use, since its neighbours are probably routed as well.
pub fn surroundings(address: Ipv4Addr) -> Ipv4Net {
    Ipv4Net::new_assert(address, 16).trunc()
}

/// Reduces a host's networks to the private ones, and to at most [`NETWORKS_MAX`].
pub fn summarize(mut networks: BTreeSet<Ipv4Net>) -> BTreeSet<Ipv4Net> {
    networks.retain(|network| PRIVATE.iter().any(|private| overlaps(*private, *network)));
    let is_covered = |network: &Ipv4Net| {
        let wider = std::iter::successors(network.supernet(), Ipv4Net::supernet);
        wider.take_while(|it| it.prefix_len() >= 16).any(|it| networks.contains(&it))
    };
    let kept: BTreeSet<Ipv4Net> = networks.iter().filter(|it| !is_covered(it)).copied().collect();
    if kept.len() <= NETWORKS_MAX {
        return kept;
    }

    let widen = |it: Ipv4Net| Ipv4Net::new_assert(it.addr(), it.prefix_len().min(16)).trunc();
    let widened: Vec<Ipv4Net> = kept.into_iter().map(widen).collect();
    Ipv4Net::aggregate(&widened).into_iter().collect()
}

impl ClusterState {
    /// The operator's pools; `None` if [`DEFAULT_POOLS`] apply.
    pub fn subnet_pools(&self) -> Option<Vec<Ipv4Net>> {
        Some(parse_networks(&self.setting(POOLS)?.value).collect())
    }

    pub(super) fn set_subnet_pools(
        &mut self,
        fx: &mut Effects<'_>,
        texts: &[String],
        may_renumber: bool,
    ) -> Result<Reply, Rejection> {
        let pools = parse_pools(texts)?;
        if !may_renumber && let Some((node, subnet)) = self.first_subnet_outside(&pools) {
            return Err(Rejection::Conflict(format!(
                "node {node} would lose its subnet {subnet}: keep that pool, or pass --renumber and then restart \
                 the apps that connect by address"
            )));
        }

        self.change_settings(&[SettingChange::set(POOLS, texts.join(" "))])?;
        self.assign_subnets(fx);
        Ok(Reply::Done)
    }
}

fn parse_pools(texts: &[String]) -> Result<Vec<Ipv4Net>, Rejection> {
    if !(1..=POOLS_MAX).contains(&texts.len()) {
        return Err(Rejection::Invalid(format!("give 1 to {POOLS_MAX} pools")));
    }

    let mut pools: Vec<Ipv4Net> = Vec::new();
    for text in texts {
        let problem = match text.parse::<Ipv4Net>() {
            Err(_) => "use an IPv4 range, such as 10.64.0.0/16".to_owned(),
            Ok(pool) if pool != pool.trunc() => format!("it has host bits set; use {}", pool.trunc()),
            Ok(pool) if pool.prefix_len() > PREFIX_LEN => format!("each node needs a /{PREFIX_LEN}"),
            Ok(pool) if !PRIVATE.iter().any(|private| private.contains(&pool)) => {
                "it must be within 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 or 100.64.0.0/10".to_owned()
            }
            Ok(pool) if pools.iter().any(|other| overlaps(*other, pool)) => {
                "it overlaps another pool".to_owned()
            }
            Ok(pool) => {
                pools.push(pool);
                continue;
            }
        };
        return Err(Rejection::Invalid(format!("invalid pool {text:?}: {problem}")));
    }
    Ok(pools)
}

/// Reads a setting whose networks were checked when it was written.
fn parse_networks(text: &str) -> impl Iterator<Item = Ipv4Net> {
    text.split(' ').filter_map(|word| word.parse().ok())
}

const fn net([a, b, c]: [u8; 3], prefix_len: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, 0), prefix_len)
}
