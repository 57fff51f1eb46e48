//! A standby's side of its promotion: it polls the servers, and stores the keys that they send. `run` then
//! restarts the node process as a server, while the containers and the proxy keep running.

use super::Cluster;
use super::identity::WithSession;
use anyhow::Context;
use nodectl_base::clock;
use nodectl_model::cluster::Session;
use nodectl_pki::{Authority, ClusterKey};
use nodectl_proto::v1::{self, standbys_client::StandbysClient};
use std::time::Duration;

/// A server answers from memory, as it does a heartbeat.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Completes once the data directory is that of a server. It never completes on an ordinary worker.
    ///
    /// # Cancel safety
    /// The next poll returns a promotion that was not stored.
    pub(crate) async fn wait_for_promotion(&self, session: Session) {
        loop {
            clock::tick(POLL_INTERVAL).await;
            let step_before = *self.rotation_step.lock().await;
            let reply = match self.poll_any_server(session).await {
                Ok(reply) if !reply.is_standby => return std::future::pending().await,
                Ok(reply) => reply,
                Err(error) => {
                    tracing::debug!("could not ask whether this node must become a server: {error:#}");
                    continue;
                }
            };

            let step = self.rotation_step.lock().await;
            let Some(raft_id) = reply.raft_id.filter(|_| *step == step_before) else { continue };
            match self.store_promotion(raft_id, &reply) {
                // Stays locked until the restart, so that no key rotation treats this node as a worker.
                Ok(()) => return std::mem::forget(step),
                Err(error) => tracing::warn!("could not become a server; retrying: {error:#}"),
            }
        }
    }

    async fn poll_any_server(&self, session: Session) -> anyhow::Result<v1::StandbyReply> {
        let reply = self.servers.call_in_turn(POLL_TIMEOUT, |channel| async move {
            StandbysClient::with_interceptor(channel, WithSession(session)).poll(v1::Nothing {}).await
        });
        Ok(reply.await?)
    }

    /// The settings come last, so that a crash leaves a worker that polls again.
    fn store_promotion(&self, raft_id: u64, reply: &v1::StandbyReply) -> anyhow::Result<()> {
        let authority = Authority::from_parts(reply.authority.clone().into(), &reply.authority_key)?;
        let cluster_key: [u8; 32] =
            reply.cluster_key[..].try_into().ok().context("the server sent no cluster key")?;
        self.keyring.put_server_keys(&authority, &ClusterKey(cluster_key))?;

        self.change(|settings| {
            settings.raft_id = Some(raft_id);
            settings.servers.remove(&self.node.to_string());
            true
        })
    }
}
