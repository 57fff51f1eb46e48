//! Configures a server's Raft store, and rejoins the cluster if the store was lost.

use super::Cluster;
use anyhow::Context;
use nodectl_proto::v1;
use std::path::PathBuf;
use std::time::Duration;

impl Cluster {
    /// The configuration for opening this server's store. If the store was lost, first requests a new
    /// incarnation from the other servers.
    ///
    /// # Errors
    /// The store was lost and no other server is reachable.
    pub async fn store_config(&self, dir: PathBuf) -> anyhow::Result<nodectl_raft::Config> {
        let settings = self.settings();
        crate::setup::recovery::finish_swap(&dir)?;

        let is_new = !dir.join("mark").exists();
        let mut raft_id = settings.raft_id.context("this node is not a server")?;
        if is_new && !settings.founder && settings.store_made {
            raft_id = self.new_incarnation().await?;
            self.change(|settings| {
                settings.raft_id = Some(raft_id);
                settings.store_made = false;
                true
            })?;
        }

        let member =
            nodectl_raft::Member { address: settings.advertise.to_string(), node_id: self.node.to_string() };
        Ok(nodectl_raft::Config {
            key: Some(self.keyring.storage_key()?),
            raft_id,
            bootstrap: settings.founder,
            member,
            dialer: Some(self.dialer.clone()),
            heartbeat_interval: self.pace.raft_heartbeat,
            election_timeout: self.pace.raft_election,
            ..nodectl_raft::Config::new(dir)
        })
    }

    /// Records that the store exists, so that a later start treats a missing store as lost.
    ///
    /// # Errors
    /// The settings could not be written.
    pub fn store_is_made(&self) -> anyhow::Result<()> {
        self.change(|settings| {
            let changed = settings.founder || !settings.store_made;
            settings.founder = false;
            settings.store_made = true;
            changed
        })
    }

    async fn new_incarnation(&self) -> anyhow::Result<u64> {
        // Not hedged, because each request replaces the ID from the one before.
        let reply = self.servers.call_in_turn(Duration::from_secs(10), |channel| async move {
            let message = v1::RegisterRequest { facts: None, new_incarnation: true };
            v1::agents_client::AgentsClient::new(channel).register(message).await
        });
        let reply = reply.await.map_err(|status| anyhow::anyhow!("{}", status.message())).context(
            "this server's store is missing and it could not rejoin the cluster: start it \
             when the other servers are reachable",
        )?;
        reply.raft_id.context("the cluster did not assign a new ID")
    }
}
