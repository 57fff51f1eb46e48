//! Writes and re-encrypts cluster settings for the API's handlers.

use super::{Api, Fault, write_settings};
use nodectl_model::cluster::settings::{SettingOp, SettingWrite};

impl Api {
    /// [`write_settings`] on behalf of the current caller.
    pub(super) async fn write_settings(&self, writes: Vec<SettingWrite>) -> Result<(), Fault> {
        Ok(write_settings(&*self.store, self.vault()?, &self.by(), writes).await?)
    }

    /// Re-encrypts every setting that is under an old data key, and returns their number.
    pub(super) async fn reseal_settings(&self) -> Result<u64, Fault> {
        let state = self.view(false).await?.state;
        let mut resealed = 0;
        for (key, setting) in state.settings_under("") {
            if setting.secret.as_ref().is_none_or(|secret| secret.data_key == state.data_key) {
                continue;
            }

            let secret = self
                .vault()?
                .open_setting_to_reseal(&state, key)
                .map_err(|error| Fault::Internal(error.to_string()))?;
            let write = SettingWrite {
                key: key.to_owned(),
                if_version: Some(setting.version),
                op: SettingOp::Reseal(secret),
            };
            match self.write_settings(vec![write]).await {
                Ok(()) => resealed += 1,
                // A concurrent write has already used the new key.
                Err(Fault::Conflict(_)) => {}
                Err(fault) => return Err(fault),
            }
        }

        Ok(resealed)
    }
}
