//! One interface to the three kinds of provider. Every change adds or removes single records, so that those
//! of others stay, and can be repeated.

use super::RETRY_AFTER_MAX;
use super::cloudflare::Cloudflare;
use super::rfc2136::Rfc2136;
use super::webhook::Webhook;
use crate::alert::records::plain_text;
use crate::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::dns::{PROVIDER, Provider, ProviderApi};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use zeroize::Zeroize;

const ERROR_BYTES_MAX: usize = 400;
/// Shorter text is too likely to occur in a message by chance.
const REDACTED_BYTES_MIN: usize = 6;
/// certbot's default for Cloudflare.
const PROPAGATION_DELAY: Duration = Duration::from_secs(10);

/// A failure in the provider's own words.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub(super) message: String,
    pub(super) retry_after: Duration,
}

impl Error {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), retry_after: Duration::ZERO }
    }
}

/// The secret of a provider's or webhook's setting.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Credentials {
    pub key: String,
    /// A webhook's whole URL.
    pub url: String,
}

impl Credentials {
    pub fn to_secret(&self) -> SecretValue {
        SecretValue::new(serde_json::to_vec(self).expect("strings serialize"))
    }

    pub(super) fn open(vault: &Vault, state: &ClusterState, key: &str) -> Result<Self, Error> {
        let secret = vault.open_setting(state, key).map_err(|error| Error::new(error.to_string()))?;
        serde_json::from_slice(secret.expose()).map_err(|_| Error::new("its stored credentials are invalid"))
    }

    /// Makes `error` one short line without these credentials, which a server may echo.
    pub(super) fn redact(&self, mut error: Error) -> Error {
        let path = self.url.splitn(4, '/').nth(3).unwrap_or_default();
        for secret in [self.key.as_str(), path].into_iter().filter(|it| it.len() >= REDACTED_BYTES_MIN) {
            error.message = error.message.replace(secret, "[redacted]");
        }
        Error { message: plain_text(&error.message, ERROR_BYTES_MAX).replace('\n', " "), ..error }
    }
}

impl Drop for Credentials {
    fn drop(&mut self) {
        self.key.zeroize();
        self.url.zeroize();
    }
}

/// The content of one record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Value {
    Address(IpAddr),
    Text(String),
}

impl Value {
    pub fn record_type(&self) -> &'static str {
        match self {
            Self::Address(IpAddr::V4(_)) => "A",
            Self::Address(IpAddr::V6(_)) => "AAAA",
            Self::Text(_) => "TXT",
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

/// A change to the records of one name. Additions come first, so the name is never empty in between.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Change {
    pub add: Vec<Value>,
    pub remove: Vec<Value>,
    /// All of the cluster's records of these types afterwards, for a webhook whose API replaces whole sets.
    pub result: Vec<Value>,
}

/// The records at exactly one name, as opposed to those of a wildcard above it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Existing {
    pub addresses: BTreeSet<IpAddr>,
    /// The target of a CNAME record.
    pub alias: Option<String>,
    /// The longest TTL of the addresses.
    pub ttl_s: Option<u32>,
}

pub struct Client {
    pub(super) provider: Provider,
    credentials: Credentials,
    api: Api,
    /// Set by a `Retry-After`.
    paused_until: Mutex<Instant>,
}

enum Api {
    Rfc2136(Box<Rfc2136>),
    Cloudflare(Cloudflare),
    Webhook(Webhook),
}

impl Client {
    /// # Errors
    /// The credentials do not have the form that the provider needs.
    pub fn new(provider: Provider, credentials: Credentials) -> Result<Self, Error> {
        let api = match &provider.api {
            ProviderApi::Rfc2136 { server, key_name, algorithm } => {
                Api::Rfc2136(Box::new(Rfc2136::new(server, key_name, algorithm, &credentials.key)?))
            }
            ProviderApi::Cloudflare { url, ca_pem } => {
                Api::Cloudflare(Cloudflare::new(url, ca_pem, &credentials.key)?)
            }
            ProviderApi::Webhook(webhook) => Api::Webhook(Webhook::new(&webhook.ca_pem, &credentials)?),
        };
        Ok(Self { provider, credentials, api, paused_until: Mutex::new(Instant::now()) })
    }

    pub(super) fn of_state(vault: &Vault, state: &ClusterState) -> Result<Self, Error> {
        let provider = state.dns_provider().ok_or_else(|| Error::new("there is no DNS provider"))?;
        Self::new(provider, Credentials::open(vault, state, PROVIDER)?)
    }

    /// Checks that the provider accepts the credentials for every zone. Changes nothing.
    ///
    /// # Errors
    /// It is unreachable, or refuses.
    pub async fn check(&self) -> Result<(), Error> {
        for zone in &self.provider.zones {
            let checked = match &self.api {
                Api::Rfc2136(server) => server.check(zone).await,
                Api::Cloudflare(api) => api.look_up(zone, zone).await.map(drop),
                Api::Webhook(webhook) => webhook.ping().await,
            };
            checked.map_err(|error| self.credentials.redact(error))?;
        }
        Ok(())
    }

    /// `None` for a webhook, which cannot be read.
    pub(super) async fn look_up(&self, name: &str) -> Result<Option<Existing>, Error> {
        let zone = self.zone_of(name)?;
        let existing = match &self.api {
            Api::Rfc2136(server) => server.look_up(zone, name).await,
            Api::Cloudflare(api) => api.look_up(zone, name).await,
            Api::Webhook(_) => return Ok(None),
        };
        existing.map(Some).map_err(|error| self.note_failure(error))
    }

    /// Those of `hosts` for which the wildcard of the given domain does not answer. `None` for a webhook.
    pub(super) async fn hidden_hosts(
        &self,
        hosts: &BTreeMap<String, String>,
    ) -> Result<Option<Vec<String>>, Error> {
        let mut by_zone: BTreeMap<&str, Vec<(&str, &str)>> = BTreeMap::new();
        for (host, domain) in hosts {
            by_zone.entry(self.zone_of(host)?).or_default().push((host.as_str(), domain.as_str()));
        }

        let mut hidden = Vec::new();
        for (zone, hosts) in &by_zone {
            let found = match &self.api {
                Api::Rfc2136(server) => server.hidden_hosts(zone, hosts).await,
                Api::Cloudflare(api) => api.hidden_hosts(zone, hosts).await,
                Api::Webhook(_) => return Ok(None),
            };
            hidden.extend(found.map_err(|error| self.note_failure(error))?);
        }
        Ok(Some(hidden))
    }

    pub(super) async fn apply(&self, name: &str, change: &Change) -> Result<(), Error> {
        let (zone, ttl_s) = (self.zone_of(name)?, self.provider.ttl_s);
        let applied = match &self.api {
            Api::Rfc2136(server) => server.apply(zone, name, ttl_s, change).await,
            Api::Cloudflare(api) => api.apply(zone, name, ttl_s, change).await,
            Api::Webhook(webhook) => webhook.apply(zone, name, ttl_s, change).await,
        };
        applied.map_err(|error| self.note_failure(error))
    }

    /// Waits until all name servers should have a new TXT record.
    pub(super) async fn wait_for_text(&self, name: &str, text: &str) -> Result<(), Error> {
        match (self.provider.propagation_ms, &self.api) {
            (Some(delay_ms), _) => tokio::time::sleep(Duration::from_millis(delay_ms)).await,
            (None, Api::Rfc2136(server)) => server.wait_for_text(self.zone_of(name)?, name, text).await?,
            (None, _) => tokio::time::sleep(PROPAGATION_DELAY).await,
        }
        Ok(())
    }

    /// Whether the provider has asked for a pause.
    pub(super) fn is_paused(&self) -> bool {
        *self.paused_until.lock().unwrap_or_else(PoisonError::into_inner) > Instant::now()
    }

    fn note_failure(&self, error: Error) -> Error {
        let mut until = self.paused_until.lock().unwrap_or_else(PoisonError::into_inner);
        *until = (*until).max(Instant::now() + error.retry_after.min(RETRY_AFTER_MAX));
        self.credentials.redact(error)
    }

    fn zone_of(&self, name: &str) -> Result<&str, Error> {
        self.provider
            .zone_of(name)
            .ok_or_else(|| Error::new(format!("{name} is in none of the provider's zones")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_loses_the_credentials_that_a_server_echoes() {
        let credentials = Credentials { key: "hunter22".into(), url: "https://dns.test/hook/s3cret".into() };
        let error = credentials.redact(Error::new("bad key hunter22\nfor /hook/s3cret"));
        assert_eq!(error.to_string(), "bad key [redacted] for /[redacted]");
    }
}
