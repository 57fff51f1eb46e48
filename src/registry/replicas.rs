//! Moves the registry's blobs between servers: a second copy before a push is acknowledged, a
//! local copy before a pull is served, and new copies after a server is lost.

use super::PREFIX;
use crate::blocking;
use crate::{Fault, Store};
use http::{Request, Response};
use http_body_util::BodyExt;
use nodectl_images::registry::catalog::recorded_content;
use nodectl_images::registry::retention::{REPLICAS, rank_servers};
use nodectl_images::{Peer, Pin};
use nodectl_model::ids::{Digest, NodeId};
use nodectl_pki::mesh::Dialer;
use std::sync::Arc;
use std::time::Duration;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt;

/// A new copy is pinned for so long, until its record has certainly reached this server.
const RECORDED_WITHIN: Duration = Duration::from_secs(600);

#[derive(Clone)]
pub struct Replicas {
    pub node: NodeId,
    pub images: nodectl_images::Store,
    pub store: Arc<dyn Store>,
    pub dialer: Dialer,
    /// Makes the client for the blobs of the node with this channel and name.
    pub connect: fn(Channel, String) -> Arc<dyn Peer>,
}

impl Replicas {
    /// Pins the blob here, after fetching it if necessary; `None` if no server that is up has it.
    pub async fn fetch(&self, digest: &Digest) -> Result<Option<Pin>, Fault> {
        let (images, peers, digest) = (self.images.clone(), self.peers(digest), digest.clone());
        blocking(move || match images.fetch_blob(&digest, &peers) {
            Err(nodectl_images::Error::NoSource { .. }) => Ok(None),
            result => result.map(Some),
        })
        .await
    }

    pub fn peers(&self, digest: &Digest) -> Vec<Arc<dyn Peer>> {
        let others =
            rank_servers(&self.store.view().state, digest).into_iter().filter(|node| node.id != self.node);
        others.map(|node| (self.connect)(self.dialer.channel(node.id), node.name.to_string())).collect()
    }

    /// Has another server store a local blob durably, in another zone if possible. Succeeds
    /// without a copy only if this is the cluster's one server.
    pub async fn replicate(&self, digest: &Digest) -> Result<(), Fault> {
        let state = self.store.view().state;
        if state.nodes.values().all(|node| node.id == self.node || node.raft_id.is_none()) {
            return Ok(());
        }

        let zone = state.nodes.get(&self.node).map(|node| &node.zone);
        let mut servers = rank_servers(&state, digest);
        servers.retain(|node| node.id != self.node);
        servers.sort_by_key(|node| (node.witness, Some(&node.zone) == zone));

        let mut failure = "no other server is up".to_owned();
        for server in servers {
            let request = Request::put(format!("{PREFIX}/_replicas/{digest}")).body(Body::empty());
            failure = match self.send(server.id, request.expect("a digest is valid in a path")).await {
                Ok(response) if response.status().is_success() => return Ok(()),
                Ok(response) => format!("{}: {}", server.name, error_message(response).await),
                Err(fault) => fault.to_string(),
            };
        }

        Err(Fault::Unavailable(format!("could not store a second copy of {digest}: {failure}")))
    }

    /// The other side of [`Replicas::replicate`].
    pub async fn accept_copy(&self, digest: &Digest) -> Result<(), Fault> {
        let pin = self
            .fetch(digest)
            .await?
            .ok_or_else(|| Fault::Unavailable(format!("could not fetch {digest}")))?;
        tokio::spawn(async move {
            tokio::time::sleep(RECORDED_WITHIN).await;
            drop(pin);
        });
        Ok(())
    }

    /// Sends a request to another server's registry. There is no deadline, since blobs have any
    /// size; the channel's pings detect a dead server.
    pub async fn send(&self, server: NodeId, request: Request<Body>) -> Result<Response<Body>, Fault> {
        let response = self.dialer.channel(server).oneshot(request).await;
        response.map_err(|error| Fault::Unavailable(format!("could not reach server {server}: {error}")))
    }

    /// Fetches the blobs that this server should store and lacks.
    pub async fn repair(&self) {
        let this = self.clone();
        let missing = tokio::task::spawn_blocking(move || {
            let state = this.store.view().state;
            let is_ours = |digest: &Digest| {
                rank_servers(&state, digest).iter().take(REPLICAS).any(|node| node.id == this.node)
            };
            let mut content = recorded_content(&state);
            content.retain(|digest| is_ours(digest) && !this.images.has_blob(digest));
            content
        });

        for digest in missing.await.unwrap_or_default() {
            match self.fetch(&digest).await {
                Ok(Some(_)) => tracing::info!(%digest, "stored a copy of a registry blob"),
                Ok(None) => tracing::debug!(%digest, "no server that is up has this registry blob"),
                Err(error) => return tracing::warn!(%digest, %error, "could not copy a registry blob"),
            }
        }
    }
}

async fn error_message(response: Response<Body>) -> String {
    let status = response.status();
    let body = response.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    body["errors"][0]["message"].as_str().map_or_else(|| status.to_string(), str::to_owned)
}
