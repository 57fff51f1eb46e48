//! The replicated progress of the leader's writes to the DNS provider and the webhook. Each record is
//! stored before the write that it describes, so a new leader knows everything that may have happened.

use crate::ClusterState;
use crate::cluster::records::{DNS_CHALLENGE, DNS_DELIVERY, DNS_NAME};
use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Followed by the name: a [`NameRecord`].
pub const NAMES: &str = "dns/name/";
/// Followed by the value of the TXT record: a [`ChallengeRecord`].
pub const CHALLENGES: &str = "dns/challenge/";
/// A [`Delivery`].
pub const DELIVERY: &str = "dns/delivery";

/// The A and AAAA records of one name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameRecord {
    /// The addresses that the cluster may have written. Empty until it takes the name.
    pub owned: BTreeSet<IpAddr>,
    /// The version of the provider's setting under which it was known to have exactly `owned`; else 0.
    pub confirmed_by: u64,
    /// Removed addresses, with the time until which resolvers may have them cached.
    pub cached_until_ms: BTreeMap<IpAddr, u64>,
    /// Someone else's records, for which the name is left alone.
    pub foreign: Option<String>,
    /// The provider's answer to the last attempt, if that failed.
    pub error: Option<String>,
}

/// A TXT record for dns-01. It is removed from the zone once its order is no longer open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChallengeRecord {
    pub host: String,
    pub order_url: String,
    /// The name to which a CNAME at `_acme-challenge` leads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alias: Option<String>,
}

impl ChallengeRecord {
    /// The name that has the TXT record.
    pub fn name(&self) -> String {
        self.alias.clone().unwrap_or_else(|| super::challenge_name(&self.host))
    }
}

/// The knowledge that the webhook is certain to have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Delivery {
    /// A hash of the accepted message. Empty while another is being delivered.
    pub digest: String,
    /// The nodes to which it sends no clients.
    pub withdrawn: BTreeSet<String>,
}

impl Delivery {
    pub fn has_withdrawn(&self, node: NodeId) -> bool {
        self.withdrawn.contains(&node.to_string())
    }
}

pub fn name_key(name: &str) -> String {
    format!("{NAMES}{name}")
}

impl ClusterState {
    pub fn dns_records(&self) -> impl Iterator<Item = (&str, NameRecord)> {
        self.settings_under(NAMES).filter_map(|(name, setting)| Some((name, setting.readable(&DNS_NAME)?)))
    }

    /// Each with the value of its TXT record.
    pub fn dns_challenges(&self) -> impl Iterator<Item = (&str, ChallengeRecord)> {
        self.settings_under(CHALLENGES)
            .filter_map(|(value, setting)| Some((value, setting.readable(&DNS_CHALLENGE)?)))
    }

    pub fn notify_delivery(&self) -> Delivery {
        self.readable(&DNS_DELIVERY, DELIVERY).unwrap_or_default()
    }
}
