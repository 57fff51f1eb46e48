//! Follows a repository that was renamed or transferred. Its forge redirects the old name only until another
//! repository takes it, and that one's code must not be deployed.

use super::access::Access;
use super::client::Endpoint;
use super::leader::Follower;
use super::records::{Connection, RENAMED, progress_key};
use crate::Fault;
use crate::records::RENAME;
use nodectl_model::ClusterState;
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;

/// Overrides a connection's URLs. It is a record of its own, because a changed connection deploys again.
#[derive(Serialize, Deserialize)]
pub(crate) struct Renamed {
    pub connection_version: u64,
    pub url: String,
    pub api: Endpoint,
}

impl Follower {
    /// Records the repository's new name, if there was a sign of one. That restarts the follower.
    pub(crate) async fn follow_rename(&self, state: &ClusterState) {
        if self.cache.may_have_moved.swap(false, Ordering::Relaxed)
            && let Err(error) = Box::pin(self.record_name(state)).await
        {
            tracing::debug!(app = self.access.app.qualified(), %error, "could not look up a repository's name");
        }
    }

    async fn record_name(&self, state: &ClusterState) -> Result<(), Fault> {
        let unavailable = |error: super::client::Error| Fault::Unavailable(error.to_string());
        let Some(client) = self.access.client(state).await.map_err(unavailable)? else { return Ok(()) };
        let name = client.current_name().await.map_err(unavailable)?;

        let Access { app, connection, credentials } = &self.access;
        let renamed = connection.api.as_ref().and_then(|api| api.renamed(&connection.url, &name));
        let Some((url, api)) = renamed else { return Ok(()) };

        // The redirects stay in use unless git can read the new URL.
        let connection = Connection { url: url.clone(), ..connection.clone() };
        let moved = Access { app: app.clone(), connection, credentials: credentials.clone() };
        moved.source(state, "")?.head_of(&moved.connection.branch).await?;

        tracing::info!(app = app.qualified(), url, "a repository was renamed");
        let record = Renamed { connection_version: self.version, url, api };
        self.write(vec![RENAME.set(progress_key(app, RENAMED), &record)]).await
    }
}
