//! Stages the data of a masked database, through a temporary copy. `model::database::mask` has the picture.

use super::copy::{Failure, Staged, lasting};
use super::{Archiver, RETRY_INTERVAL, await_copy, operation};
use nodectl_model::database::Database;
use nodectl_model::database::mask::Mask;
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use nodectl_proto::v1::database_job::Work;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Longer than a member may take to stop. One on a node that is down goes when that returns.
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The reason that a temporary copy has no masked data. It contains no value from the database.
pub enum MaskError {
    /// Another attempt would end in the same way.
    Failed(String),
    Interrupted(String),
}

impl Archiver {
    /// The temporary copy is gone when this returns, which frees its memory and its quota for the database.
    pub(super) async fn stage_masked(&self, database: &Database, mask: &Mask) -> Result<Staged, Failure> {
        let copy = database.masking_copy();
        // Under an earlier leader, a part of the mask may have run.
        self.remove_masking_copy(&copy).await;

        let staged = self.mask_and_stage(database, &copy, mask).await;
        self.remove_masking_copy(&copy).await;
        staged
    }

    async fn mask_and_stage(
        &self,
        database: &Database,
        key: &AppKey,
        mask: &Mask,
    ) -> Result<Staged, Failure> {
        let created = self.databases.create_masking_copy(database).await;
        created.map_err(|error| format!("could not create the temporary copy {key}: {error}"))?;
        await_copy(&*self.store, key).await.map_err(lasting)?;

        let state = self.store.view().state;
        let stopped = || format!("the temporary copy {key} has stopped");
        let copy = state.database(key).ok_or_else(stopped)?;
        let member = state.primary_volume(copy).ok_or_else(stopped)?;

        tracing::info!(database = %database.key, copy = %key, "masking a copy");
        match self.databases.mask(copy, mask).await {
            Ok(()) => {}
            Err(MaskError::Failed(message)) => return Err(Failure::Final(message)),
            Err(MaskError::Interrupted(message)) => return Err(Failure::Passing(message)),
        }

        let volume = database.first_volume(member.node, self.store.now());
        let work = Work::Fork(v1::ForkDatabaseJob { keeps_users: false, is_masked: true });
        let operation = operation("", Some(member), Some(&volume), work);
        self.run_on(volume.node, v1::BackupJob { operation: Some(operation), ..Default::default() }).await?;
        Ok(Staged { volume, method: "masked" })
    }

    /// If this times out, the clean-up of spent forks takes over.
    async fn remove_masking_copy(&self, key: &AppKey) {
        let removal = async {
            while self.store.view().state.database(key).is_some_and(|copy| copy.is_masking_copy()) {
                if let Err(error) = self.databases.discard(key).await {
                    tracing::warn!(%error, database = %key, "could not remove the temporary copy of a mask");
                    sleep(RETRY_INTERVAL).await;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(REMOVAL_TIMEOUT, removal).await.is_err() {
            tracing::warn!(database = %key, "the temporary copy of a mask is not gone yet");
        }
    }
}
