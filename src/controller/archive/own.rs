//! Makes the data of a Postgres server match its record of apps' own databases; see `model::database::own`.

use super::{AUTHOR, Archiver, MESSAGE_BYTES_MAX, Subject};
use crate::alert::records::plain_text;
use nodectl_model::backoff::Backoff;
use nodectl_model::database::{Change, Database};
use tokio::time::sleep;

/// Such as the name of a role that a superuser has yet to drop.
const RETRY: Backoff = Backoff::from_secs(1, 60);

impl Archiver {
    /// Runs until the work is no longer wanted.
    pub(super) async fn provide_own_databases(self, subject: Subject) {
        let mut attempts: u32 = 0;
        while let Some((_, server)) = self.current(&subject) {
            if !server.own.is_pending() && !server.own.has_problem() {
                return;
            }
            if let Err(error) = self.try_provide(&server).await {
                tracing::warn!(database = %server.key, error, "could not set up the apps' own databases");
            }
            sleep(RETRY.delay(attempts)).await;
            attempts = attempts.saturating_add(1);
        }
    }

    async fn try_provide(&self, server: &Database) -> Result<(), String> {
        let mut problems = self.databases.provide_own(server).await.map_err(|error| error.to_string())?;
        for problem in problems.values_mut() {
            *problem = plain_text(problem, MESSAGE_BYTES_MAX);
        }

        let is_recorded =
            server.own.databases.iter().all(|(name, own)| own.problem.as_ref() == problems.get(name));
        if is_recorded && !server.own.is_pending() {
            return Ok(());
        }
        let change = Change::ProvideOwn { id: server.id.clone(), revision: server.own.revision, problems };
        let proposed = self.store.propose(AUTHOR, change.of(&server.key, Vec::new())).await;
        proposed.map(drop).map_err(|error| error.to_string())
    }
}
