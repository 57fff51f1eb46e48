//! Gives a preview its own fork of a database, and removes it.

use super::previews::preview_key;
use super::records::Preview;
use crate::{Fault, Forge};
use nodectl_controller::archive;
use nodectl_model::ClusterState;
use nodectl_model::database::Change;
use nodectl_model::database::origin::Purpose;
use nodectl_model::database::own::OwnName;
use nodectl_model::ids::AppKey;
use std::time::Duration;

/// Shorter than a client waits for `preview add`.
const FORK_TIMEOUT: Duration = Duration::from_mins(25);

/// The name of a preview's fork, if it has one.
pub fn fork_key(app: &AppKey, preview: &Preview) -> Option<AppKey> {
    preview.options.database.as_ref().and_then(|_| preview_key(app, "db").ok())
}

impl Forge {
    /// Returns once the fork accepts connections.
    pub(crate) async fn prepare_preview_database(
        &self,
        app: &AppKey,
        preview: &Preview,
        by: &str,
    ) -> Result<(), Fault> {
        let Some((name, fork)) = preview.options.database.clone().zip(fork_key(app, preview)) else {
            return Ok(());
        };
        let source = AppKey { tenant: app.tenant.clone(), app: name };
        self.platform.fork_for_preview(&source, &fork).await?;

        // The fork takes the variable that the original app has for its database, and the app's own database if it has one.
        let state = self.store.view().state;
        let (variable, own) = use_by(&state, &preview.parent_key(app), &source);
        self.store
            .propose(by, Change::Attach { app: app.app.clone(), variable, own }.of(&fork, Vec::new()))
            .await?;

        let copied = tokio::time::timeout(FORK_TIMEOUT, archive::await_copy(&*self.store, &fork)).await;
        let copied = copied.map_err(|_| {
            Fault::Unavailable(format!("the database {fork} is not ready: see `nodectl db show {fork}`"))
        })?;
        let Err(cause) = copied else { return Ok(()) };

        // A failed mask is not tried again, so the next deploy needs a new fork.
        let source = state.database(&fork).and_then(|database| database.pending_source());
        if source.is_some_and(|source| source.mask.is_some())
            && let Err(error) = self.platform.purge_database(&fork).await
        {
            tracing::warn!(%error, database = %fork, "could not remove a preview's failed fork");
        }
        Err(Fault::Conflict(format!("could not create the fork {fork}: {cause}")))
    }

    /// Returns whether the fork is gone. Another database of that name is left alone.
    pub(crate) async fn remove_preview_database(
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
            self.platform.purge_database(&fork.key).await?;
        }
        Ok(false)
    }
}

/// The first variable in which `app` gets a database on `server`, and that database unless it is the shared one.
fn use_by(state: &ClusterState, app: &AppKey, server: &AppKey) -> (String, Option<OwnName>) {
    let release = state.app(app).and_then(|app| state.base_release(app));
    let spec = release.map(|release| release.spec.clone()).unwrap_or_default();
    let resolved = state.resolve_databases(app, &spec).unwrap_or_default();
    let found = resolved.into_iter().find(|(_, database)| database.server.key == *server);
    match found {
        Some((variable, database)) => (variable, database.own.cloned()),
        None => ("DATABASE_URL".to_owned(), None),
    }
}
