//! The DNS provider: its settings, and the names that each tenant may have it write.
//!
//! `names.rs` lists the names that point at the nodes, and `records.rs` has the replicated progress of
//! `controller::dns`, which does the writing.

pub mod names;
pub mod records;

use crate::ClusterState;
use crate::cluster::records::{DNS_PROVIDER, DNS_WEBHOOK};
use crate::ids::TenantName;
use crate::ingress::options::IngressOption;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A [`Provider`], with its credentials as the secret. It is under `ingress/` because it changes the
/// hosts that wait for a certificate.
pub const PROVIDER: &str = "ingress/dns-provider";
/// A [`Webhook`] that is told which nodes take clients. Its URL and signing key are the secret.
pub const NOTIFY: &str = "dns/notify";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provider {
    pub api: ProviderApi,
    /// The provider writes only these names and those below them. Stored empty for the cluster domain.
    pub zones: Vec<String>,
    /// Domains in the zones that an administrator has given to other tenants than the default one.
    pub tenant_domains: BTreeMap<String, TenantName>,
    pub ttl_s: u32,
    /// Whether to keep A and AAAA records. Otherwise the provider only answers dns-01.
    pub keeps_addresses: bool,
    /// Replaces the provider's own way of waiting for a challenge to reach all name servers.
    pub propagation_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProviderApi {
    /// `server` is `HOST:PORT`.
    Rfc2136 {
        server: String,
        key_name: String,
        algorithm: String,
    },
    Cloudflare {
        url: String,
        ca_pem: String,
    },
    Webhook(Webhook),
}

/// The public part of a webhook's settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Webhook {
    /// The URL without its path, which may be a credential.
    pub origin: String,
    pub ca_pem: String,
}

impl ProviderApi {
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Rfc2136 { .. } => "rfc2136",
            Self::Cloudflare { .. } => "cloudflare",
            Self::Webhook(_) => "webhook",
        }
    }

    pub fn endpoint(&self) -> &str {
        match self {
            Self::Rfc2136 { server, .. } => server,
            Self::Cloudflare { url, .. } => url,
            Self::Webhook(webhook) => &webhook.origin,
        }
    }
}

impl Provider {
    /// The most specific zone that contains `name`.
    pub fn zone_of(&self, name: &str) -> Option<&str> {
        self.zones
            .iter()
            .map(String::as_str)
            .filter(|zone| is_within(name, zone))
            .max_by_key(|zone| zone.len())
    }

    /// Whether a route of `tenant` may make the provider write or validate `host`.
    ///
    /// Any tenant can claim a free host, but the zones are the administrator's: a claim alone is not enough.
    pub fn permits(&self, tenant: &TenantName, host: &str, domain: Option<&str>) -> bool {
        if self.zone_of(host).is_none() {
            return false;
        }

        let granted = self.tenant_domains.iter().filter(|(granted, _)| is_within(host, granted));
        if let Some((_, owner)) = granted.max_by_key(|(granted, _)| granted.len()) {
            return owner == tenant;
        }
        tenant.is_default() || domain.is_some_and(|domain| is_below(host, &format!("{tenant}.{domain}")))
    }
}

impl ClusterState {
    /// The provider, with its default zone filled in, and without the domains of removed tenants.
    pub fn dns_provider(&self) -> Option<Provider> {
        let setting = self.setting(PROVIDER)?;
        let mut provider: Provider = setting.readable(&DNS_PROVIDER)?;
        provider.tenant_domains.retain(|_, tenant| {
            self.has_tenant(tenant)
                && self.tenant_created_at(tenant).is_none_or(|at| at <= setting.updated_at)
        });

        if provider.zones.is_empty() {
            provider.zones.extend(IngressOption::Domain.get(self).map(str::to_owned));
        }
        Some(provider)
    }

    pub fn notify_webhook(&self) -> Option<Webhook> {
        self.readable(&DNS_WEBHOOK, NOTIFY)
    }
}

/// Whether `name` is `domain` or below it.
pub fn is_within(name: &str, domain: &str) -> bool {
    name == domain || is_below(name, domain)
}

pub fn is_below(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).is_some_and(|labels| labels.ends_with('.'))
}

/// `name`, its parent, and so on up to the top-level domain.
pub fn ancestors(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |name| Some(name.split_once('.')?.1))
}

/// The name of the TXT record that proves control of `host` (RFC 8555 §8.4).
pub fn challenge_name(host: &str) -> String {
    format!("_acme-challenge.{}", host.trim_start_matches("*."))
}
