//! Gives a preview its own fork of a database, and removes it.

use super::previews::preview_key;
use super::records::Preview;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::database::Change;
use nodectl_model::database::origin::Purpose;
use nodectl_model::ids::AppKey;
use std::time::Duration;

/// Shorter than a client waits for `preview create`.
const FORK_TIMEOUT: Duration = Duration::from_mins(25);

/// The name of a preview's fork, if it has one.
pub(crate) fn fork_key(app: &AppKey, preview: &Preview) -> Option<AppKey> {
    preview.options.database.as_ref().and_then(|_| preview_key(app, "db").ok())
}

impl Api {
    /// Returns once the fork accepts connections.
    pub(super) async fn prepare_preview_database(
        &self,
        app: &AppKey,
        preview: &Preview,
        by: &str,
    ) -> Result<(), Fault> {
        let Some((name, fork)) = preview.options.database.clone().zip(fork_key(app, preview)) else {
            return Ok(());
        };
        let source = AppKey { tenant: app.tenant.clone(), app: name };
        self.fork_database(&source, &fork, Purpose::Preview).await?;

        // The fork takes the variable that the original app has for its database.
        let state = self.store.view().state;
        let variable =
            state.database(&source).and_then(|it| state.users_of_database(it).remove(&preview.parent));
        let variable = variable.unwrap_or_else(|| "DATABASE_URL".to_owned());
        self.store
            .propose(by, Change::Attach { app: app.app.clone(), variable }.of(&fork, Vec::new()))
            .await?;

        let copied = tokio::time::timeout(FORK_TIMEOUT, self.await_database_copy(&fork)).await;
        copied.map_err(|_| {
            Fault::Unavailable(format!("the database {fork} is not ready: see `nodectl db status {fork}`"))
        })?
    }

    /// Returns whether the fork is gone. Another database of that name is left alone.
    pub(super) async fn remove_preview_database(
        &self,
        state: &ClusterState,
        app: &AppKey,
        preview: &Preview,
    ) -> Result<bool, Fault> {
        let fork = fork_key(app, preview).and_then(|key| state.database(&key));
        let Some(fork) =
            fork.filter(|it| it.source().is_some_and(|source| source.purpose == Purpose::Preview))
        else {
            return Ok(true);
        };

        if state.app(&fork.key).is_none_or(|app| !app.removing) {
            self.remove_database(&fork.key, true).await?;
        }
        Ok(false)
    }
}
