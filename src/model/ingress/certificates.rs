//! Stored certificates and ACME orders, and the rules for when a host needs a new certificate.

use crate::ClusterState;
use crate::cluster::settings::Setting;
use crate::edge::wildcard_for;
use crate::ids::TenantName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Followed by `manual/NAME`, `tenant/TENANT/NAME` or `acme/HOST`. The secret is the private key in PEM.
pub const CERTIFICATES: &str = "ingress/cert/";
/// Followed by `TENANT/NAME`: the uploads of tenants. Those under `manual/` belong to the cluster.
pub const TENANT_CERTIFICATES: &str = "ingress/cert/tenant/";
/// Followed by the host.
pub const CHALLENGES: &str = "ingress/challenge/";
/// Followed by the host. The secret is the private key of the ordered certificate. Orders are
/// outside `ingress/` because proxies do not need them.
pub const ORDERS: &str = "acme/order/";

/// An uploaded certificate is the operator's to replace; ACME steps in only this close to its expiry.
const MANUAL_MARGIN_MS: u64 = 7 * 24 * 3600 * 1000;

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
}

impl Certificate {
    /// After two thirds of the lifetime, which suits certificates of any length.
    pub fn renew_at_ms(&self) -> u64 {
        let third = self.not_after_ms.saturating_sub(self.not_before_ms) / 3;
        self.not_after_ms - if self.directory.is_some() { third } else { third.min(MANUAL_MARGIN_MS) }
    }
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
}

/// The stored certificates, indexed by the names that they cover.
#[derive(Debug, Default)]
pub struct CertificateIndex {
    /// Each with its name, in key order. The name of a tenant's upload is `TENANT/NAME`.
    pub all: Vec<(String, Certificate)>,
    by_host: BTreeMap<String, Vec<usize>>,
}

impl CertificateIndex {
    pub fn of(state: &ClusterState) -> Self {
        let all = state.settings_under(CERTIFICATES);
        Self::parse(all.filter_map(|(key, setting)| Some((key.split_once('/')?.1, setting))))
    }

    /// The uploads that can serve `tenant`: the cluster's and its own, here without `TENANT/`.
    pub fn of_uploads(state: &ClusterState, tenant: &TenantName) -> Self {
        Self::parse(
            state.settings_under(&manual_key("")).chain(state.settings_under(&tenant_key(tenant, ""))),
        )
    }

    fn parse<'a>(settings: impl Iterator<Item = (&'a str, &'a Setting)>) -> Self {
        let mut index = Self::default();
        for (name, setting) in settings {
            let Some(certificate) = setting.json::<Certificate>() else { continue };
            for host in &certificate.hosts {
                index.by_host.entry(host.clone()).or_default().push(index.all.len());
            }
            index.all.push((name.to_owned(), certificate));
        }
        index
    }

    pub fn covering(&self, host: &str) -> impl Iterator<Item = &Certificate> {
        let wildcard = wildcard_for(host).and_then(|name| self.by_host.get(&name));
        self.by_host.get(host).into_iter().chain(wildcard).flatten().map(|at| &self.all[*at].1)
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
