//! Tells a `cluster restore` elsewhere that the store's owner is alive.
//!
//! The restore leaves a question in the store, and the owner's leader replaces it. The owner thus only reads as long as
//! nobody asks, which costs little, and leaves no versions in a bucket.

use super::{Access, Backups};
use nodectl_proto::backup::layout::{PRESENCE_FILE, PRESENCE_INTERVAL, PRESENCE_QUESTION};
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::{self, BackupJobFailure};

impl Backups {
    /// Never returns.
    pub(super) async fn answer_restores(&self) {
        loop {
            tokio::time::sleep(PRESENCE_INTERVAL).await;
            // Backups report a store that fails.
            if let Ok(Err(error)) = tokio::time::timeout(2 * PRESENCE_INTERVAL, self.answer()).await {
                tracing::debug!(%error, "could not look for a restore's question in the store");
            }
        }
    }

    async fn answer(&self) -> Result<(), BackupJobFailure> {
        let state = self.store.view().state;
        if !state.backup_store().is_some_and(|store| store.is_on && !store.is_built_in()) {
            return Ok(());
        }

        let access = Access::open(&state, &self.vault)?;
        let read = Operation::ReadFile(v1::ReadFileJob { path: PRESENCE_FILE.into() });
        let content = self.runner.run_job(None, access.unchecked_job(read)).await?.content;
        // An absent file is written too, since each read of it would also list the bucket.
        if content.is_none_or(|content| content == PRESENCE_QUESTION) {
            let answer = v1::WriteFileJob { path: PRESENCE_FILE.into(), content: "alive\n".into() };
            self.runner.run_job(None, access.job(Operation::WriteFile(answer))).await?;
        }
        Ok(())
    }
}
