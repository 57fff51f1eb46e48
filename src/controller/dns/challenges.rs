//! The TXT records of dns-01: an order adds its own, and a loop removes those whose order has ended.

use super::client::{Change, Value};
use super::{AFTER_FAILURE, Client, Error, write};
use crate::services;
use crate::store::StoreError;
use crate::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::DNS_CHALLENGE;
use nodectl_model::cluster::services::Service;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::dns::records::{CHALLENGES, ChallengeRecord};
use nodectl_raft::Handle;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Ends a loop of CNAME records.
const ALIASES_MAX: usize = 8;

/// Follows the CNAME records at `name`, as a CA does, until they end or leave the provider's zones. `None` if
/// there is none, or if the provider cannot be read.
pub(crate) async fn find_alias(
    vault: &Vault,
    state: &ClusterState,
    name: &str,
) -> Result<Option<String>, Error> {
    let client = Client::of_state(vault, state)?;
    let mut current = name.to_owned();
    for _ in 0..ALIASES_MAX {
        let Some(target) = client.look_up(&current).await?.and_then(|existing| existing.alias) else {
            return Ok((current != name).then_some(current));
        };

        current = target.trim_end_matches('.').to_ascii_lowercase();
        if client.provider.zone_of(&current).is_none() {
            return Ok(Some(current));
        }
    }
    Err(Error::new(format!("the CNAME records at {name} form a loop")))
}

/// Records a challenge, so that it is removed even if this leader fails while it publishes it.
pub(crate) async fn record(raft: &Handle, text: &str, challenge: &ChallengeRecord) -> Result<(), StoreError> {
    write(raft, vec![DNS_CHALLENGE.set(format!("{CHALLENGES}{text}"), challenge)]).await
}

/// Adds a recorded challenge to the zone, and waits until a CA can see it.
pub(crate) async fn publish(
    vault: &Vault,
    state: &ClusterState,
    name: &str,
    text: &str,
) -> Result<(), Error> {
    let client = Client::of_state(vault, state)?;
    let add = vec![Value::Text(text.to_owned())];
    client.apply(name, &Change { add, remove: Vec::new(), result: open_values(state, name) }).await?;
    client.wait_for_text(name, text).await
}

/// Never returns.
pub(super) async fn remove_obsolete(raft: &Handle, vault: &Vault) {
    let mut delay = POLL_INTERVAL;
    loop {
        tokio::time::sleep(delay).await;
        let state = raft.view().state;
        let obsolete: Vec<(&str, ChallengeRecord)> =
            state.dns_challenges().filter(|(_, challenge)| !is_open(&state, challenge)).collect();

        let mut has_failed = false;
        for (text, challenge) in obsolete {
            let (key, name) = (format!("{CHALLENGES}{text}"), challenge.name());
            let error =
                remove(vault, &state, &name, text).await.err().map(|error| format!("{name}: {error}"));
            services::report(raft, &state, Service::DnsProvider, error.clone()).await;
            if error.is_some() {
                has_failed = true;
                continue;
            }

            tracing::debug!(name, "removed the DNS record of a challenge");
            let forget = SettingChange::remove(&key).if_version(state.setting_version(&key));
            has_failed |= write(raft, vec![forget]).await.is_err();
        }
        delay = if has_failed { AFTER_FAILURE.after(delay) } else { POLL_INTERVAL };
    }
}

async fn remove(vault: &Vault, state: &ClusterState, name: &str, text: &str) -> Result<(), Error> {
    // Without a provider for its zone, the record can only be forgotten.
    if state.dns_provider().is_none_or(|provider| provider.zone_of(name).is_none()) {
        return Ok(());
    }

    let remove = vec![Value::Text(text.to_owned())];
    let change = Change { add: Vec::new(), remove, result: open_values(state, name) };
    Client::of_state(vault, state)?.apply(name, &change).await
}

fn is_open(state: &ClusterState, challenge: &ChallengeRecord) -> bool {
    state.acme_order(&challenge.host).is_some_and(|order| order.url.as_ref() == Some(&challenge.order_url))
}

/// A host and its wildcard share one name.
fn open_values(state: &ClusterState, name: &str) -> Vec<Value> {
    let of_name = state.dns_challenges().filter(|(_, it)| it.name() == name && is_open(state, it));
    of_name.map(|(text, _)| Value::Text(text.to_owned())).collect()
}
