//! Encrypts and decrypts the secret part of cluster settings.

use super::{Error, Vault, decrypt, encrypt};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::{Sealed, SecretValue};
use nodectl_model::cluster::settings::{SettingChange, SettingOp, SettingWrite};

impl Vault {
    /// Returns the secret of the setting `key`.
    ///
    /// # Errors
    /// The setting is absent, has no secret, or was tampered with, or the cluster is a rehearsal and the secret
    /// could act on the outside world.
    pub fn open_setting(&self, state: &ClusterState, key: &str) -> Result<SecretValue, Error> {
        if !state.may_open_setting(key) {
            return Err(Error::Missing(format!("{key} for a rehearsal"), state.setting_version(key)));
        }
        self.open_setting_to_reseal(state, key)
    }

    /// Like [`Self::open_setting`], but also in a rehearsal. The secret must only be stored again.
    pub fn open_setting_to_reseal(&self, state: &ClusterState, key: &str) -> Result<SecretValue, Error> {
        let missing = || Error::Missing(key.to_owned(), state.setting_version(key));
        let sealed = state.setting(key).and_then(|setting| setting.secret.as_ref()).ok_or_else(missing)?;
        let data_key = state.data_keys.get(&sealed.data_key).ok_or_else(missing)?;
        let cipher_key = self.unwrap(state.cluster_id, data_key)?;
        decrypt(&cipher_key, &associated_data(state.cluster_id, key, data_key.id), &sealed.text)
            .ok_or_else(|| Error::Changed(format!("the setting {key}")))
    }

    /// Encrypts the secret of `write`, if it has one, under the state's current data key.
    pub fn seal_setting(&self, state: &ClusterState, write: &SettingWrite) -> Result<SettingChange, Error> {
        let seal = |secret: &SecretValue| -> Result<Sealed, Error> {
            let data_key = state.data_key().ok_or_else(|| Error::Missing("data key".into(), 0))?;
            let cipher_key = self.unwrap(state.cluster_id, data_key)?;
            let bound = associated_data(state.cluster_id, &write.key, data_key.id);
            Ok(Sealed { data_key: data_key.id, text: encrypt(&cipher_key, &bound, secret.expose()) })
        };
        let op = match &write.op {
            SettingOp::Set { value, secret } => {
                SettingOp::Set { value: value.clone(), secret: secret.as_ref().map(seal).transpose()? }
            }
            SettingOp::Remove => SettingOp::Remove,
            SettingOp::Reseal(secret) => SettingOp::Reseal(seal(secret)?),
        };
        Ok(SettingChange { key: write.key.clone(), if_version: write.if_version, op })
    }
}

/// Binds a ciphertext to its key, so that it cannot be moved to another record.
fn associated_data(cluster: u128, key: &str, data_key: u64) -> Vec<u8> {
    format!("nodectl setting\0{cluster:032x}\0{data_key:016x}\0{key}").into_bytes()
}
