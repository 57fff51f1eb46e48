//! Tells a webhook which nodes take clients and which hold the floating addresses. Each message is the whole
//! picture, so a repeated one does no harm and a missed one needs no replay.

use super::webhook::Webhook;
use super::{AFTER_FAILURE, Credentials, Error, POLL_INTERVAL, RETRY_AFTER_MAX, write};
use crate::services;
use crate::store::StoreError;
use crate::vault::Vault;
use nodectl_base::rest;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::DNS_DELIVERY;
use nodectl_model::cluster::services::Service;
use nodectl_model::dns::NOTIFY;
use nodectl_model::dns::records::{DELIVERY, Delivery};
use nodectl_model::ids::NodeId;
use nodectl_raft::Handle;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Leaves the sequence number below 2^53, which every JSON parser reads exactly.
const INDEX_BITS: u32 = 40;

/// Sends a ping.
///
/// # Errors
/// The webhook is unreachable, or refuses. With `is_offline`, only invalid settings.
pub async fn check(ca_pem: &str, credentials: &Credentials, is_offline: bool) -> Result<(), Error> {
    let webhook = Webhook::new(ca_pem, credentials)?;
    if is_offline {
        return Ok(());
    }
    webhook.ping().await.map_err(|error| credentials.redact(error))
}

/// Never returns.
pub(super) async fn run(raft: &Handle, vault: &Vault) {
    let mut failed: Option<(String, Instant)> = None;
    let mut delay = Duration::ZERO;
    loop {
        rest::poll(POLL_INTERVAL).await;
        let state = raft.view().state;
        let Some(message) = Message::of(&state) else { continue };
        let is_waiting =
            failed.as_ref().is_some_and(|(digest, at)| *digest == message.digest && *at > Instant::now());
        if is_waiting || state.notify_delivery().digest == message.digest {
            continue;
        }

        let digest = message.digest.clone();
        match deliver(raft, vault, &state, message).await {
            Ok(None) => (failed, delay) = (None, Duration::ZERO),
            Ok(Some(error)) => {
                delay = AFTER_FAILURE.after(delay);
                failed = Some((digest, Instant::now() + delay));
                tokio::time::sleep(error.retry_after.min(RETRY_AFTER_MAX)).await;
            }
            Err(error) => tracing::debug!(%error, "could not record a message to the webhook"),
        }
    }
}

struct Message {
    body: serde_json::Value,
    /// Of the body and the webhook's settings.
    digest: String,
    withdrawn: BTreeSet<String>,
}

impl Message {
    /// `None` without a webhook, and while no node takes clients.
    fn of(state: &ClusterState) -> Option<Self> {
        let version = state.setting(NOTIFY)?.version;
        let serving: BTreeSet<NodeId> = state.serving_nodes().iter().map(|node| node.id).collect();
        if serving.is_empty() {
            return None;
        }

        let addresses = state.public_addresses();
        let nodes = state.nodes.values().filter(|node| node.is_public()).map(|node| {
            let public = addresses.get(&node.id).cloned().unwrap_or_default();
            json!({
                "name": node.name.as_str(), "id": node.id.to_string(), "zone": node.zone.as_str(),
                "labels": node.labels, "cluster_address": node.cluster_ip(), "addresses": public,
                "serving": serving.contains(&node.id),
            })
        });
        let nodes: Vec<_> = nodes.collect();

        let floating = state.floating_addresses();
        let held = floating.iter().map(|it| {
            let holder = it.holder.and_then(|id| state.nodes.get(&id)).map(|node| node.name.as_str());
            json!({ "address": it.address, "prefix": it.prefix, "node": holder })
        });
        let held: Vec<_> = held.collect();

        let cluster = format!("{:032x}", state.cluster_id);
        let body = json!({ "type": "nodes", "cluster": cluster, "nodes": nodes, "floating_addresses": held });
        let is_withdrawn =
            |id: &&NodeId| !serving.contains(*id) && floating.iter().all(|it| it.holder != Some(**id));
        Some(Self {
            digest: blake3::hash(format!("{version} {body}").as_bytes()).to_hex().to_string(),
            withdrawn: state.nodes.keys().filter(is_withdrawn).map(ToString::to_string).collect(),
            body,
        })
    }
}

/// Returns the webhook's failure, if any.
async fn deliver(
    raft: &Handle,
    vault: &Vault,
    state: &ClusterState,
    mut message: Message,
) -> Result<Option<Error>, StoreError> {
    // Whatever becomes of the request, the webhook has either the last message or this one.
    let last = state.notify_delivery();
    let withdrawn = &last.withdrawn & &message.withdrawn;
    let intent = Delivery { digest: String::new(), withdrawn };
    if intent != last {
        save(raft, &intent).await?;
    } else {
        raft.read().await.map_err(|error| StoreError::Failed(error.to_string()))?;
    }

    message.body["sequence"] = ((state.incarnation << INDEX_BITS) + state.index).into();
    let error = send(vault, state, &message.body).await.err();
    if error.is_none() {
        tracing::info!("told the webhook which nodes take clients");
        save(raft, &Delivery { digest: message.digest, withdrawn: message.withdrawn }).await?;
    }

    services::report(raft, state, Service::Balancer, error.as_ref().map(ToString::to_string)).await;
    Ok(error)
}

async fn send(vault: &Vault, state: &ClusterState, body: &serde_json::Value) -> Result<(), Error> {
    let credentials = Credentials::open(vault, state, NOTIFY)?;
    let ca_pem = state.notify_webhook().map(|webhook| webhook.ca_pem).unwrap_or_default();
    Webhook::new(&ca_pem, &credentials)?.send(body).await.map_err(|error| credentials.redact(error))
}

async fn save(raft: &Handle, delivery: &Delivery) -> Result<(), StoreError> {
    write(raft, vec![DNS_DELIVERY.set(DELIVERY, delivery)]).await
}
