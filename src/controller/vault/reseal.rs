//! Re-encrypts the values that are under a former data key.

use super::{Error, Vault};
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::{SettingOp, SettingWrite};
use nodectl_model::command::Action;

/// Bytes of re-encrypted values per command.
const BATCH_BYTES: usize = 512 * 1024;
/// The most that a secret's id, version and nonce add to a command. For a short value, that is most of its size.
const ITEM_BYTES: usize = 160;

/// The next step of a re-encryption.
#[derive(Default)]
pub struct Reseal {
    /// `None` if nothing that can be decrypted is left.
    pub action: Option<Action>,
    /// The number of values in `action`.
    pub values: u64,
    /// The failure of a value that had to be left as it is.
    pub unreadable: Option<Error>,
}

impl Vault {
    /// Moves a batch of secrets, or else of settings, to the state's current data key.
    pub fn plan_reseal(&self, state: &ClusterState) -> Reseal {
        let Some(key) = state.data_key() else { return Reseal::default() };
        let (mut unreadable, mut bytes) = (None, 0);

        let mut items = Vec::new();
        let versions = state.secrets.values().flat_map(|secret| {
            secret.versions.iter().map(move |(number, version)| (&secret.id, *number, version))
        });
        for (id, number, _) in versions.filter(|(_, _, version)| version.sealed.data_key != key.id) {
            let value = self.open(state, id, number);
            match value.and_then(|value| self.seal(state.cluster_id, key, id, number, &value)) {
                Ok(sealed) => {
                    bytes += ITEM_BYTES + sealed.text.bytes.len();
                    items.push((id.clone(), number, sealed));
                }
                Err(error) => unreadable = Some(error),
            }
            if bytes > BATCH_BYTES {
                break;
            }
        }
        if !items.is_empty() {
            return Reseal { values: items.len() as u64, action: Some(Action::Reseal { items }), unreadable };
        }

        let mut changes = Vec::new();
        for (name, setting) in state.settings_under("") {
            let Some(old) = setting.secret.as_ref().filter(|secret| secret.data_key != key.id) else {
                continue;
            };
            let change = self.open_setting_to_reseal(state, name).and_then(|secret| {
                let (key, if_version) = (name.to_owned(), Some(setting.version));
                self.seal_setting(state, &SettingWrite { key, if_version, op: SettingOp::Reseal(secret) })
            });
            match change {
                Ok(change) => changes.push(change),
                Err(error) => unreadable = Some(error),
            }
            bytes += name.len() + old.text.bytes.len();
            if bytes > BATCH_BYTES && !changes.is_empty() {
                break;
            }
        }
        let values = changes.len() as u64;
        Reseal { action: (values > 0).then_some(Action::ChangeSettings(changes)), values, unreadable }
    }
}
