//! Cluster settings: a replicated map of small records, such as certificates and registry logins.
//!
//! Keys look like `area/name`, and each feature owns its area. A record has a plain value and,
//! optionally, a secret that is encrypted under the same data key as app secrets. Apps never see
//! either. Callers describe a change as [`SettingWrite`]s; `api::write_settings` encrypts and
//! proposes them. A JSON value is read and written through its declaration in `records.rs`.

pub(super) mod deciding_records;
pub(super) mod ownership;

use crate::app::secret::{Sealed, SecretValue, VALUE_BYTES_MAX};
use crate::apply::Effects;
use crate::command::{Rejection, Reply};
use crate::event::{Fact, Notice};
use crate::operation;
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::sync::Arc;

/// Fits an area prefix and the longest host name.
const KEY_BYTES_MAX: usize = 512;
/// Every server keeps all records in memory and writes them to each snapshot.
const SETTINGS_MAX: usize = 50_000;
/// The authentication tag that encryption appends.
const TAG_BYTES: usize = 16;

/// One stored record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub value: String,
    pub secret: Option<Sealed>,
    /// Rises with every write and is never 0. Key rotation leaves it unchanged.
    pub version: u64,
    pub updated_at: Timestamp,
}

/// A change to one key. `S` is the form of the secret: encrypted in a command, plain before that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingChange<S = Sealed> {
    pub key: String,
    /// Refuses the whole command unless the key has this version; 0 means that it must be absent.
    pub if_version: Option<u64>,
    pub op: SettingOp<S>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingOp<S = Sealed> {
    /// Replaces both the value and the secret.
    Set { value: String, secret: Option<S> },
    /// Removing an absent key is not an error.
    Remove,
    /// Stores the same secret under the current data key.
    Reseal(S),
}

/// A change whose secret is not encrypted yet.
pub type SettingWrite = SettingChange<SecretValue>;

impl<S> SettingChange<S> {
    pub fn set(key: impl Into<String>, value: impl Into<String>) -> Self {
        Self { key: key.into(), if_version: None, op: SettingOp::Set { value: value.into(), secret: None } }
    }

    pub fn remove(key: impl Into<String>) -> Self {
        Self { key: key.into(), if_version: None, op: SettingOp::Remove }
    }

    /// Adds a secret to a change that sets a value.
    pub fn with_secret(mut self, new: S) -> Self {
        if let SettingOp::Set { secret, .. } = &mut self.op {
            *secret = Some(new);
        }
        self
    }

    pub fn if_version(self, version: u64) -> Self {
        Self { if_version: Some(version), ..self }
    }

    pub fn secret(&self) -> Option<&S> {
        match &self.op {
            SettingOp::Set { secret, .. } => secret.as_ref(),
            SettingOp::Reseal(secret) => Some(secret),
            SettingOp::Remove => None,
        }
    }
}

impl ClusterState {
    pub fn setting(&self, key: &str) -> Option<&Setting> {
        self.settings.get(key).map(Arc::as_ref)
    }

    /// The version to pass to [`SettingChange::if_version`]; 0 for an absent key.
    pub fn setting_version(&self, key: &str) -> u64 {
        self.setting(key).map_or(0, |setting| setting.version)
    }

    /// The records whose keys start with `prefix`, in key order, with the prefix stripped.
    pub fn settings_under<'a>(
        &'a self,
        prefix: &str,
    ) -> impl Iterator<Item = (&'a str, &'a Setting)> + use<'a> {
        let prefix = prefix.to_owned();
        let from_prefix = self.settings.range(prefix.clone()..);
        from_prefix.map_while(move |(key, setting)| Some((key.strip_prefix(&prefix)?, setting.as_ref())))
    }

    /// Applies `changes` and, if they are accepted, emits `notices`.
    pub(crate) fn record(
        &mut self,
        fx: &mut Effects<'_>,
        changes: &[SettingChange],
        notices: &[Notice],
    ) -> Result<Reply, Rejection> {
        self.change_settings(changes)?;
        for Notice { kind, app, target, node, message, fact } in notices {
            let event = fx.event(*kind, app.as_ref(), target.clone(), message.clone());
            event.node = *node;
            // Below level 7, a notice has lost its fact on the way.
            let has_facts = self.feature_level >= super::features::LEVEL_7;
            event.fact = fact.clone().or(has_facts.then_some(Fact::Other));
            fx.touched.apps.extend(app.clone());
        }
        Ok(Reply::Done)
    }

    /// Applies all of `changes`, or none.
    pub(crate) fn change_settings(&mut self, changes: &[SettingChange]) -> Result<Reply, Rejection> {
        changes.iter().try_for_each(|change| self.check_setting_change(change))?;
        for SettingChange { key, op, .. } in changes {
            match op {
                SettingOp::Set { value, secret } => {
                    let setting = Setting {
                        value: value.clone(),
                        secret: secret.clone(),
                        // Log indexes start again in a restored cluster.
                        version: self.index.max(self.setting_version(key) + 1),
                        updated_at: self.now,
                    };
                    self.settings.insert(key.clone(), Arc::new(setting));
                }
                SettingOp::Remove => drop(self.settings.remove(key)),
                SettingOp::Reseal(secret) => {
                    if let Some(setting) = self.settings.get_mut(key) {
                        Arc::make_mut(setting).secret = Some(secret.clone());
                    }
                }
            }
        }

        self.drop_data_keys();
        Ok(Reply::Done)
    }

    fn check_setting_change(&self, change: &SettingChange) -> Result<(), Rejection> {
        let key = &change.key;
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(Rejection::Invalid(format!("a setting's key must have 1 to {KEY_BYTES_MAX} bytes")));
        }
        if change.if_version.is_some_and(|version| version != self.setting_version(key)) {
            return Err(Rejection::Conflict(format!("{key} was changed concurrently: try again")));
        }
        if change.secret().is_some_and(|secret| secret.data_key != self.data_key) {
            return Err(Rejection::Conflict("the encryption key was just rotated: try again".into()));
        }
        let SettingOp::Set { value, secret } = &change.op else { return Ok(()) };
        self.check_certificate_claim(key, value)?;
        self.check_service_record(key, value)?;

        let secret_bytes =
            secret.as_ref().map_or(0, |secret| secret.text.bytes.len().saturating_sub(TAG_BYTES));
        let is_operation = key.starts_with(operation::ACTIVE) || key.starts_with(operation::FINISHED);
        let bytes_max = if is_operation { operation::RECORD_BYTES_MAX } else { VALUE_BYTES_MAX };
        if value.len().max(secret_bytes) > bytes_max {
            return Err(Rejection::Invalid(format!("{key} is too large: the limit is {bytes_max} bytes")));
        }
        if self.settings.len() >= SETTINGS_MAX && !self.settings.contains_key(key) {
            return Err(Rejection::Invalid(format!(
                "cannot add {key}: the limit is {SETTINGS_MAX} settings"
            )));
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_version_refuses_the_whole_command() {
        let mut state = ClusterState::default();
        state.change_settings(&[SettingChange::set("a/1", "one").if_version(0)]).unwrap();
        let stale = [SettingChange::set("a/2", "two"), SettingChange::remove("a/1").if_version(0)];
        assert!(matches!(state.change_settings(&stale), Err(Rejection::Conflict(_))));
        assert_eq!(state.setting("a/2"), None);
        let version = state.setting_version("a/1");
        state.change_settings(&[SettingChange::remove("a/1").if_version(version)]).unwrap();
        assert!(state.settings.is_empty());
    }

    #[test]
    fn a_prefix_lists_only_its_own_keys() {
        let mut state = ClusterState::default();
        state.change_settings(&["a/1", "b/2", "b/1", "bb/1"].map(|key| SettingChange::set(key, ""))).unwrap();
        assert_eq!(state.settings_under("b/").map(|(name, _)| name).collect::<Vec<_>>(), ["1", "2"]);
    }

    #[test]
    fn an_oversized_value_is_refused_with_the_limit() {
        let change = SettingChange::set("a/1", "x".repeat(VALUE_BYTES_MAX + 1));
        let error = ClusterState::default().change_settings(&[change]).unwrap_err();
        assert_eq!(error.to_string(), "a/1 is too large: the limit is 65536 bytes");
    }
}
