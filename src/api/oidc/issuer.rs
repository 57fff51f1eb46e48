//! Verifies the ID tokens of CI jobs with the keys that their issuer publishes.
//!
//! A tenant's owner chooses the issuer, and the issuer the URL of its keys. So both fetches reach only the addresses
//! that git may reach for that tenant.

use super::{DISCOVERY_PATH, Error, KeySet, check_issuer, claims, configure, fetch, host_and_port};
use super::{secure_url, unreachable};
use crate::git::Destinations;
use nodectl_model::ClusterState;
use nodectl_model::ids::TenantName;
use nodectl_model::tenant::trust::Trust;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// A trust's name is public, so anyone can cause a fetch. Its result serves all logins of this long, which is still
/// too short for a rotation of the keys to need handling.
const REUSED_FOR: Duration = Duration::from_secs(10);

/// GitHub's discovery document has none of the endpoints of a sign-in.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

pub(crate) struct Published {
    /// As the issuer spells it.
    pub issuer: String,
    keys: Vec<Value>,
}

/// The recent fetches, by the id of their trust.
#[derive(Clone, Default)]
pub(crate) struct RecentKeys(Arc<Mutex<BTreeMap<String, Arc<Fetch>>>>);

struct Fetch {
    started_at: Instant,
    result: OnceCell<Result<Published, Error>>,
}

impl RecentKeys {
    /// Returns the claims of a token that the issuer of the trust `id` has signed for its audience.
    pub async fn verify(
        &self,
        id: &str,
        trust: &Trust,
        destinations: &Destinations,
        token: &str,
    ) -> Result<Value, Error> {
        let fetch = self.fetch_of(id);
        let published = fetch.result.get_or_init(|| fetch_keys(trust, destinations)).await;
        claims::verify_job(token, &published.as_ref().map_err(Error::clone)?.keys, trust)
    }

    fn fetch_of(&self, id: &str) -> Arc<Fetch> {
        let mut fetches = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        fetches.retain(|_, fetch| fetch.started_at.elapsed() < REUSED_FOR);
        let new = || Arc::new(Fetch { started_at: Instant::now(), result: OnceCell::new() });
        fetches.entry(id.to_owned()).or_insert_with(new).clone()
    }
}

/// The addresses that the fetches for a trust of `tenant` may connect to.
pub(crate) fn destinations(state: &ClusterState, tenant: &TenantName, trust: &Trust) -> Destinations {
    let mut exempt = Vec::new();
    if trust.is_issuer_exempt {
        exempt.extend(secure_url(&trust.issuer).ok().map(|url| host_and_port(&url)));
    }
    Destinations::new(state, tenant, exempt)
}

/// Reads the issuer's discovery document, and the keys that it names.
pub(crate) async fn fetch_keys(trust: &Trust, destinations: &Destinations) -> Result<Published, Error> {
    let base = trust.issuer.trim_end_matches('/');
    let discovery: Discovery = get(&format!("{base}{DISCOVERY_PATH}"), trust, destinations).await?;
    check_issuer(&discovery.issuer, base)?;

    let set: KeySet = get(&discovery.jwks_uri, trust, destinations).await?;
    Ok(Published { issuer: discovery.issuer, keys: set.keys })
}

async fn get<T: DeserializeOwned>(url: &str, trust: &Trust, destinations: &Destinations) -> Result<T, Error> {
    let parsed = secure_url(url).map_err(Error::Invalid)?;
    let (host, port) = host_and_port(&parsed);
    let builder = destinations.http_client(&host, port).await.map_err(|error| unreachable(url, &error))?;
    let http = configure(builder, &trust.ca_pem).build().map_err(|error| unreachable(url, &error))?;
    fetch(http.get(parsed), url).await
}
