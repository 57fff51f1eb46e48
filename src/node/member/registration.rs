//! Registers a server's facts in the cluster state. The first server also initializes that state.

use super::{Cluster, RETRY_EVERY};
use nodectl_model::cluster::features;
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{NodeName, RaftId, Zone};
use nodectl_proto::v1;

impl Cluster {
    /// The facts that this node registers with.
    ///
    /// # Errors
    /// The node name or zone is invalid.
    pub fn facts(&self) -> anyhow::Result<NodeFacts> {
        let settings = self.settings();
        Ok(NodeFacts {
            id: self.node,
            name: NodeName::new(&settings.name)?,
            zone: Zone::new(&settings.zone)?,
            pool: settings.pool.clone(),
            labels: settings.labels.clone(),
            capacity: crate::setup::machine::capacity(&self.dir),
            platform: crate::setup::machine::platform(),
            version: crate::upgrade::reported_version(),
            addresses: vec![settings.advertise.to_string()],
            hops: vec![settings.hop_advertised().to_string()],
            witness: settings.witness,
            raft_id: settings.raft_id(),
        })
    }

    /// Registers this node's current facts, retrying until it succeeds: there may be no leader for a while.
    pub(super) async fn register(&self, store: &nodectl_raft::Handle) -> anyhow::Result<()> {
        let facts = self.facts()?;
        loop {
            let known = store.view().state.nodes.get(&self.node).cloned();
            let ours = known.as_ref().map(|node| node.raft_id);
            // Register only once the local state includes this node's join, or it would look like another
            // node.
            if store.raft_id() == 1 && store.view().state.cluster_id == 0 {
                let timing = self.settings().timing();
                tracing::info!("initializing a new cluster");
                let action = Action::InitCluster { cluster_id: self.cluster_id(), timing };
                store.propose("node", action).await?;
                store.propose("node", Action::RaiseFeatureLevel { level: features::NEWEST }).await?;
                continue;
            }

            if let Some(key) = self.keyring.recipient().filter(|_| has_no_key(store)) {
                store.propose("node", Action::SetRecoveryKey { key }).await?;
                continue;
            }

            let mode = store
                .view()
                .state
                .plan_trial_record(nodectl_base::trial::is_enabled(), nodectl_base::trial::host_directory());
            if let Some(action) = mode
                && let Err(error) = store.propose("node", action).await
            {
                tracing::debug!(%error, "the cluster's mode is not recorded yet");
                tokio::time::sleep(RETRY_EVERY / 5).await;
                continue;
            }

            if ours.is_some() || store.view().state.nodes.is_empty() {
                let facts =
                    NodeFacts { raft_id: newest_raft_id(ours.flatten(), facts.raft_id), ..facts.clone() };
                match store.propose("node", Action::RegisterNode(facts)).await {
                    Ok(_) => break,
                    Err(error) => tracing::debug!(%error, "not registered yet"),
                }
                // If every address has changed, the leader may not reach this node until it learns the new
                // one.
                if self.register_at_hints().await {
                    break;
                }
            }
            tokio::time::sleep(RETRY_EVERY / 5).await;
        }

        // The leader would raise the level a moment later, but a cluster below the floor refuses changes until then.
        let state = store.view().state;
        if let Some(level) = state.next_feature_level().filter(|_| state.is_below_floor())
            && let Err(error) = store.propose("node", Action::RaiseFeatureLevel { level }).await
        {
            tracing::debug!(%error, level, "could not raise the feature level");
        }
        Ok(())
    }

    /// Registers through the previously known server addresses. Returns whether a server accepted.
    async fn register_at_hints(&self) -> bool {
        let Ok(facts) = self.facts() else { return false };
        let registered = self.servers.call_in_turn(RETRY_EVERY * 4, |channel| {
            let message = v1::RegisterRequest { facts: Some((&facts).into()), new_incarnation: false };
            async move { v1::agents_client::AgentsClient::new(channel).register(message).await }
        });
        registered.await.is_ok()
    }
}

/// The Raft id to register. A server that lost its store has a new, higher id, while the part of the log that it has
/// replayed may still name the old one. With that id, it would never vote again.
fn newest_raft_id(in_local_state: Option<RaftId>, in_settings: Option<RaftId>) -> Option<RaftId> {
    in_local_state.max(in_settings)
}

/// Whether this is a new cluster whose state does not yet have the recovery key for sealing backups.
fn has_no_key(store: &nodectl_raft::Handle) -> bool {
    let state = store.view().state;
    store.raft_id() == 1 && state.cluster_id != 0 && state.recovery_key.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_that_is_replaying_the_log_keeps_its_new_raft_id() {
        for (in_local_state, in_settings) in [(Some(2), Some(4)), (None, Some(4)), (Some(4), None)] {
            assert_eq!(newest_raft_id(in_local_state.map(RaftId), in_settings.map(RaftId)), Some(RaftId(4)));
        }
    }
}
