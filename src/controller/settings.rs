//! Writes cluster settings (`model::cluster::settings`), encrypting their secrets before they enter the log.

use crate::store::{Store, StoreError};
use crate::vault::Vault;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::command::{Action, Rejection};

/// Bounds the retries after losing a race with another writer.
const ATTEMPTS: u32 = 8;

/// Applies `writes` atomically. `by` names the author in the log.
///
/// # Errors
/// `Rejection::Conflict` if an expected version has moved, or any failure of the store.
pub async fn write_settings(
    store: &dyn Store,
    vault: &Vault,
    by: &str,
    writes: Vec<SettingWrite>,
) -> Result<(), StoreError> {
    write_settings_with(store, vault, by, writes, None).await
}

/// As [`write_settings`], with `next` in the same command.
pub async fn write_settings_with(
    store: &dyn Store,
    vault: &Vault,
    by: &str,
    writes: Vec<SettingWrite>,
    next: Option<&Action>,
) -> Result<(), StoreError> {
    let mut attempt = 1;
    loop {
        let data_key = store.view().state.data_key;
        match try_write(store, vault, by, &writes, next).await {
            Err(StoreError::Rejected(Rejection::Conflict(_)))
                if attempt < ATTEMPTS && store.view().state.data_key != data_key =>
            {
                attempt += 1
            }
            result => return result,
        }
    }
}

async fn try_write(
    store: &dyn Store,
    vault: &Vault,
    by: &str,
    writes: &[SettingWrite],
    next: Option<&Action>,
) -> Result<(), StoreError> {
    if writes.iter().any(|write| write.secret().is_some()) {
        let state = store.read().await?.state;
        if !state.data_key().is_some_and(|key| vault.unwraps(state.cluster_id, key)) {
            let key = vault.new_data_key(state.cluster_id, store.now());
            store.propose(by, Action::AddDataKey { key, replaces: state.data_key }).await?;
        }
    }

    let state = store.view().state;
    let changes: Result<_, _> = writes.iter().map(|write| vault.seal_setting(&state, write)).collect();
    let changes = changes.map_err(|error| StoreError::Failed(error.to_string()))?;
    store.propose(by, Action::ChangeSettings(changes).followed_by(next.cloned())).await.map(drop)
}
