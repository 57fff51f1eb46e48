//! Writes cluster settings for the API's handlers.

use super::{Api, Fault, write_settings};
use nodectl_model::cluster::settings::SettingWrite;

impl Api {
    /// [`write_settings`] on behalf of the current caller.
    pub(super) async fn write_settings(&self, writes: Vec<SettingWrite>) -> Result<(), Fault> {
        Ok(write_settings(&*self.store, self.vault()?, &self.by(), writes).await?)
    }
}
