//! Stored certificates and ACME orders, and the rules for when a host needs a new certificate.

use crate::ClusterState;
use crate::cluster::records::{ACME_RENEWAL, CERTIFICATE};
use crate::cluster::settings::Setting;
use crate::edge::wildcard_for;
use crate::ids::{AppKey, TenantName};
use crate::project::common::differing;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// Followed by `manual/NAME`, `tenant/TENANT/NAME` or `acme/HOST`. The secret is the private key in PEM.
pub const CERTIFICATES: &str = "ingress/cert/";
/// Followed by `TENANT/NAME`: the uploads of tenants. Those under `manual/` belong to the cluster.
pub const TENANT_CERTIFICATES: &str = "ingress/cert/tenant/";
/// Followed by the host.
pub const CHALLENGES: &str = "ingress/challenge/";
/// Followed by the host. The secret is the private key of the ordered certificate. Orders are
/// outside `ingress/` because proxies do not need them.
pub const ORDERS: &str = "acme/order/";
/// Followed by the host: a [`RenewalAdvice`]. It is apart from the certificate for the same reason.
pub const RENEWALS: &str = "acme/renewal/";

const DAY_MS: u64 = 24 * 3600 * 1000;
/// An uploaded certificate is the operator's to replace; ACME steps in only this close to its expiry.
const MANUAL_MARGIN_MS: u64 = 7 * DAY_MS;
/// The lifetimes of short-lived certificates. Below a day, a CA's backdating could fill half of one.
const SHORT_LIFETIMES_MS: RangeInclusive<u64> = DAY_MS..=10 * DAY_MS;
/// Renewal starts this long before expiry, or with 30 % of the lifetime left, whatever the CA advises.
/// Both come before the expiry alert.
const ADVICE_MARGIN_MS: u64 = 21 * DAY_MS;

pub fn manual_key(name: &str) -> String {
    format!("{CERTIFICATES}manual/{name}")
}

pub fn tenant_key(tenant: &TenantName, name: &str) -> String {
    format!("{TENANT_CERTIFICATES}{tenant}/{name}")
}

pub fn acme_key(host: &str) -> String {
    format!("{CERTIFICATES}acme/{host}")
}

pub fn challenge_key(host: &str) -> String {
    format!("{CHALLENGES}{host}")
}

pub fn order_key(host: &str) -> String {
    format!("{ORDERS}{host}")
}

pub fn renewal_key(host: &str) -> String {
    format!("{RENEWALS}{host}")
}

/// The public part of a stored certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub hosts: Vec<String>,
    pub issuer: String,
    pub not_before_ms: u64,
    pub not_after_ms: u64,
    pub chain_pem: String,
    /// The ACME directory that issued it; `None` if it was uploaded.
    pub directory: Option<String>,
    /// When the host's last few certificates from that directory became valid, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_issues_ms: Vec<u64>,
    /// The app that has the host as an on-demand name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<AppKey>,
    /// Stored separately. [`CertificateIndex::of`] and `ClusterState::acme_certificate` fill it in.
    #[serde(skip)]
    pub advice: Option<RenewalAdvice>,
}

impl Certificate {
    pub fn lifetime_ms(&self) -> u64 {
        self.not_after_ms.saturating_sub(self.not_before_ms)
    }

    /// At the time that the CA advises. Otherwise after two thirds of the lifetime, or after half of
    /// a short one, which leaves days to repair a failure.
    pub fn renew_at_ms(&self) -> u64 {
        let lifetime_ms = self.lifetime_ms();
        let margin_ms = match self.directory {
            None => (lifetime_ms / 3).min(MANUAL_MARGIN_MS),
            Some(_) if SHORT_LIFETIMES_MS.contains(&lifetime_ms) => lifetime_ms / 2,
            Some(_) => lifetime_ms / 3,
        };
        let default_ms = self.not_after_ms - margin_ms;

        let Some(advice) = &self.advice else { return default_ms };
        let latest_ms = self.not_after_ms - (lifetime_ms / 10 * 3).min(ADVICE_MARGIN_MS);
        advice.renew_at_ms.max(advice.earliest_ms.min(default_ms)).min(latest_ms)
    }

    /// [`Self::earlier_issues_ms`], then this certificate's own time.
    pub fn issue_times_ms(&self) -> impl Iterator<Item = u64> {
        self.earlier_issues_ms.iter().copied().chain([self.not_before_ms])
    }
}

/// The CA's renewal information (RFC 9773) for one certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RenewalAdvice {
    /// The version of the certificate's setting. The advice does not apply to its successor.
    pub certificate_version: u64,
    /// The start and end of the suggested window.
    pub window_ms: (u64, u64),
    /// A random time in that window.
    pub renew_at_ms: u64,
    /// The advice cannot move the renewal before this time.
    pub earliest_ms: u64,
    pub explanation_url: Option<String>,
}

pub(super) fn advice(state: &ClusterState, host: &str) -> Option<RenewalAdvice> {
    let advice: RenewalAdvice = state.readable(&ACME_RENEWAL, &renewal_key(host))?;
    (advice.certificate_version == state.setting_version(&acme_key(host))).then_some(advice)
}

/// The progress of issuance for one host. It is removed when the certificate is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrderRecord {
    /// The open order at the CA, which a new leader resumes.
    pub url: Option<String>,
    /// Consecutive attempts that the CA rejected.
    pub rejections: u32,
    /// Consecutive attempts that got no verdict, such as when the CA was unreachable.
    pub interruptions: u32,
    pub retry_at_ms: u64,
    pub last_error: Option<String>,
    /// Set by `cert renew`: order even though the current certificate is not due.
    pub is_forced: bool,
    /// The last failed validation of each challenge type. Often only one of them names the cause.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub validation_errors: BTreeMap<String, String>,
    /// The app that has approved the host as an on-demand name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<AppKey>,
    /// Set if the last attempt failed at the DNS provider.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provider_error: Option<String>,
    /// Set if the CA was unreachable or unavailable in the last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority_error: Option<String>,
    /// Belongs to the order at `url`, and means nothing without it.
    pub progress: OrderProgress,
    pub name: NameProgress,
}

/// The facts that decide whether an order waits for its name to reach the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameProgress {
    /// As of the last attempt.
    pub location: Option<NameLocation>,
    /// The order was held back, and the CA has not rejected it since.
    pub is_held: bool,
    /// A proxy has had a TLS handshake for the name.
    pub is_visited: bool,
    /// How often a new location has cut the backoff after a rejection short.
    pub restarts: u32,
}

/// The place that a name leads to, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameLocation {
    pub target: NameTarget,
    /// The name's addresses that are not known to lead to the cluster.
    pub other_addresses: BTreeSet<IpAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NameTarget {
    Cluster,
    /// Another server, or no address at all.
    Elsewhere,
    Unknown,
}

impl NameLocation {
    pub fn without_addresses(target: NameTarget) -> Self {
        Self { target, other_addresses: BTreeSet::new() }
    }
}

/// The facts that decide how long an open order is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrderProgress {
    pub expires_ms: Option<u64>,
    /// The CA has been asked to issue the certificate, which may already count against its limits.
    pub is_finalized: bool,
    /// Consecutive attempts in which the CA refused to show the order.
    pub refused_reads: u32,
}

impl OrderRecord {
    /// The last error with the failed validations of other attempts; `None` if no attempt has failed.
    pub fn errors(&self) -> Option<String> {
        let last = self.last_error.as_ref()?;
        let earlier = self.validation_errors.values().filter(|error| *error != last);
        let errors: Vec<&str> = std::iter::once(last).chain(earlier).map(String::as_str).collect();
        Some(errors.join("; earlier, "))
    }
}

/// The stored certificates without their chains, indexed by the names that they cover.
#[derive(Debug, Default)]
pub struct CertificateIndex {
    /// By the key of the setting, without [`CERTIFICATES`].
    by_key: BTreeMap<String, Certificate>,
    by_host: BTreeMap<String, BTreeSet<String>>,
}

impl CertificateIndex {
    pub fn of(state: &ClusterState) -> Self {
        let mut index = Self::default();
        state.settings_under(CERTIFICATES).for_each(|(key, setting)| index.insert(state, key, setting));
        index
    }

    /// The uploads that can serve `tenant`: the cluster's and its own.
    pub fn of_uploads(state: &ClusterState, tenant: &TenantName) -> Self {
        let mut index = Self::default();
        for prefix in [manual_key(""), tenant_key(tenant, "")] {
            for (name, setting) in state.settings_under(&prefix) {
                index.insert(state, &format!("{}{name}", &prefix[CERTIFICATES.len()..]), setting);
            }
        }
        index
    }

    /// Turns the index of `old` into that of `new`, parsing only the certificates that differ.
    pub fn follow(&mut self, old: &ClusterState, new: &ClusterState) {
        let affected = |key: &str| match key.strip_prefix(RENEWALS) {
            Some(host) => Some(acme_key(host)),
            None => key.starts_with(CERTIFICATES).then(|| key.to_owned()),
        };
        let keys: BTreeSet<String> =
            differing(&old.settings, &new.settings).filter_map(|(key, _)| affected(key)).collect();

        for key in &keys {
            let short = &key[CERTIFICATES.len()..];
            self.remove(short);
            if let Some(setting) = new.setting(key) {
                self.insert(new, short, setting);
            }
        }
    }

    /// Each with its name, in key order. The name of a tenant's upload is `TENANT/NAME`.
    pub fn all(&self) -> impl Iterator<Item = (&str, &Certificate)> {
        self.by_key.iter().filter_map(|(key, certificate)| Some((key.split_once('/')?.1, certificate)))
    }

    fn insert(&mut self, state: &ClusterState, key: &str, setting: &Setting) {
        let Some(mut certificate) = setting.readable(&CERTIFICATE) else { return };
        certificate.chain_pem = String::new();
        certificate.advice = key.strip_prefix("acme/").and_then(|host| advice(state, host));

        for host in &certificate.hosts {
            self.by_host.entry(host.clone()).or_default().insert(key.to_owned());
        }
        self.by_key.insert(key.to_owned(), certificate);
    }

    fn remove(&mut self, key: &str) {
        for host in self.by_key.remove(key).unwrap_or_default().hosts {
            let Some(keys) = self.by_host.get_mut(&host) else { continue };
            keys.remove(key);
            if keys.is_empty() {
                self.by_host.remove(&host);
            }
        }
    }

    pub fn covering<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a Certificate> + use<'a> {
        let wildcard = wildcard_for(host).and_then(|name| self.by_host.get(&name));
        self.by_host.get(host).into_iter().chain(wildcard).flatten().map(|key| &self.by_key[key])
    }

    /// Whether `host` needs a certificate from `directory`. One from another directory does not
    /// count, so moving from a staging CA to production replaces it.
    pub fn is_due(&self, host: &str, directory: &str, now_ms: u64) -> bool {
        !self.covering(host).any(|certificate| {
            certificate.renew_at_ms() > now_ms
                && certificate.directory.as_deref().is_none_or(|url| url == directory)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_follows_the_lifetime_and_bounded_advice() {
        // In days: the lifetime, the advised and the earliest time, and the renewal.
        for (lifetime, advised, expected) in [
            (90, None, 60),
            (6, None, 3),
            (90, Some((10, 0)), 10),
            (90, Some((65, 0)), 65),
            (90, Some((200, 0)), 69),
            (10, Some((9, 0)), 7),
            (90, Some((0, 2)), 2),
            (6, Some((0, 5)), 3),
        ] {
            let advice = advised.map(|(at, earliest)| RenewalAdvice {
                renew_at_ms: at * DAY_MS,
                earliest_ms: earliest * DAY_MS,
                ..RenewalAdvice::default()
            });
            let certificate = Certificate {
                not_after_ms: lifetime * DAY_MS,
                directory: Some("ca".into()),
                advice,
                ..Certificate::default()
            };
            assert_eq!(certificate.renew_at_ms(), expected * DAY_MS, "{lifetime} {advised:?}");
        }
    }
}
