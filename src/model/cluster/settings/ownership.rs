//! Moves an app's settings records when it is renamed, and finds those of a tenant that is removed.
//!
//! Each record declares its [`Owner`] in `records.rs`. A changed owner changes `apply`, and so needs a feature level.

use super::SettingChange;
use crate::ClusterState;
use crate::cluster::records::{AREAS, Record};
use crate::command::Rejection;
use crate::ids::{AppKey, TenantName};
use crate::tenant::network::allowance_prefix;
use std::sync::Arc;

pub(crate) const SILENCES: &str = "alert/silence/";

/// The object that a record belongs to, and how the record names it.
#[derive(Clone, Copy)]
pub enum Owner {
    /// The cluster, or an object with an id, such as a database or a node. Its own code deletes the record.
    Cluster,
    /// An observation of an app, which its own code discards when the app is renamed or removed.
    Transient,
    /// The key continues with `TENANT`. The record is removed with the tenant.
    Tenant,
    /// The key continues with `TENANT/APP`. The record follows a rename, and is removed with the tenant.
    App,
    /// As `App`, but the record outlives its tenant below this feature level.
    AppSince(u32),
    /// The function returns the key at and below which the records follow a rename.
    AppAt(fn(&AppKey) -> String),
    /// The value has a `tenant`, and names an app in this field, which follows a rename.
    AppInField(&'static str),
    /// As `Tenant`, and the value may name an app in this field, which follows a rename.
    TenantWithAppInField(&'static str),
    /// The record names a tenant in its value, or as the second party in its key. The function returns the keys
    /// that are removed with a tenant.
    TenantOf(fn(&ClusterState, &TenantName) -> Vec<String>),
}

pub(crate) const fn is_declared(area: &str) -> bool {
    let mut index = 0;
    while index < AREAS.len() {
        // `==` is not available in constants.
        if AREAS[index].0.as_bytes().eq_ignore_ascii_case(area.as_bytes()) {
            return true;
        }
        index += 1;
    }
    false
}

impl ClusterState {
    /// The keys that name the tenant as their owner.
    pub(crate) fn keys_owned_by(&self, tenant: &TenantName) -> Vec<String> {
        let mut keys = Vec::new();
        for (area, owner) in owners() {
            match owner {
                Owner::Cluster | Owner::Transient | Owner::AppAt(_) | Owner::AppInField(_) => {}
                Owner::AppSince(level) if self.feature_level < level => {}
                Owner::Tenant | Owner::TenantWithAppInField(_) | Owner::App | Owner::AppSince(_) => {
                    let root = format!("{area}{tenant}");
                    keys.extend(self.settings_at(&root).iter().map(|rest| format!("{root}{rest}")));
                }
                Owner::TenantOf(find) => keys.extend(find(self, tenant)),
            }
        }
        keys
    }

    /// Gives an app's records to its new name, and applies `changes`, which encrypt their secrets for the new keys.
    pub(crate) fn move_settings(
        &mut self,
        old: &AppKey,
        new: &AppKey,
        changes: &[SettingChange],
    ) -> Result<(), Rejection> {
        let tenant_field = format!("\"tenant\":\"{}\"", old.tenant);
        for (area, owner) in owners() {
            match owner {
                Owner::Cluster | Owner::Transient | Owner::Tenant | Owner::TenantOf(_) => {}
                Owner::App | Owner::AppSince(_) => {
                    self.move_keys(&|app| format!("{area}{}/{}", app.tenant, app.app), old, new, changes)?;
                }
                Owner::AppAt(root) => self.move_keys(&root, old, new, changes)?,
                Owner::AppInField(field) => self.rename_in_field(area, &tenant_field, field, old, new),
                Owner::TenantWithAppInField(field) => {
                    self.rename_in_field(&format!("{area}{}/", old.tenant), "", field, old, new);
                }
            }
        }
        self.change_settings(changes).map(drop)
    }

    /// Moved settings keep their versions: a new version of a repository's connection would deploy its branch again.
    fn move_keys(
        &mut self,
        root: &dyn Fn(&AppKey) -> String,
        old: &AppKey,
        new: &AppKey,
        changes: &[SettingChange],
    ) -> Result<(), Rejection> {
        let from = root(old);
        let to = root(new);

        // A removed app may have left some.
        for rest in self.settings_at(&to) {
            self.settings.remove(&format!("{to}{rest}"));
        }
        for rest in self.settings_at(&from) {
            let key = format!("{to}{rest}");
            let Some(setting) = self.settings.remove(&format!("{from}{rest}")) else { continue };
            if setting.secret.is_some() && changes.iter().all(|change| change.key != key) {
                return Err(Rejection::Conflict(format!("app {old} was changed concurrently: try again")));
            }
            self.settings.insert(key, setting);
        }
        Ok(())
    }

    /// The keys of `root` and of the settings below it, without `root`.
    fn settings_at(&self, root: &str) -> Vec<String> {
        let keys = self.settings_under(root).map(|(rest, _)| rest);
        keys.filter(|rest| rest.is_empty() || rest.starts_with('/')).map(str::to_owned).collect()
    }

    /// Edits the values that contain `mark` as text, because servers of all versions must produce the same bytes,
    /// whichever fields they know. Quotes within strings are escaped, so only whole fields match.
    fn rename_in_field(&mut self, area: &str, mark: &str, field: &str, old: &AppKey, new: &AppKey) {
        let old_field = format!("\"{field}\":\"{}\"", old.app);
        let new_field = format!("\"{field}\":\"{}\"", new.app);
        let owned = self
            .settings_under(area)
            .filter(|(_, it)| it.value.contains(mark) && it.value.contains(&old_field));
        let keys: Vec<String> = owned.map(|(rest, _)| format!("{area}{rest}")).collect();

        for key in keys {
            if let Some(setting) = self.settings.get_mut(&key).map(Arc::make_mut) {
                setting.value = setting.value.replace(&old_field, &new_field);
                setting.version = self.index.max(setting.version + 1);
            }
        }
    }
}

fn owners() -> impl Iterator<Item = (&'static str, Owner)> {
    AREAS.iter().flat_map(|&(area, owners)| owners.iter().map(move |&owner| (area, owner)))
}

pub(crate) fn network_root(app: &AppKey) -> String {
    allowance_prefix(app).trim_end_matches('/').to_owned()
}

pub(crate) fn tasks_of(state: &ClusterState, tenant: &TenantName) -> Vec<String> {
    state.task_records_of(tenant).into_iter().map(|(key, _)| key).collect()
}

/// The fields of an alert silence that name its tenant.
#[derive(serde::Deserialize)]
struct SilenceScope {
    tenant: Option<TenantName>,
    app: Option<AppKey>,
}

pub(crate) fn silences_of(state: &ClusterState, tenant: &TenantName) -> Vec<String> {
    let scope_record: Record<SilenceScope> = Record::new(SILENCES);
    let mut keys = Vec::new();
    for (id, setting) in state.settings_under(SILENCES) {
        let scope = setting.readable(&scope_record);
        let owner = scope.and_then(|scope| scope.app.map(|app| app.tenant).or(scope.tenant));
        if owner.as_ref() == Some(tenant) {
            keys.push(format!("{SILENCES}{id}"));
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_owns_the_records_of_its_apps_but_older_logs_keep_their_result() {
        let mut state = ClusterState::default();
        let keys = ["build-secrets/red/shop", "job/state/red/shop/sync", "job/state/reds/shop/sync"];
        state.change_settings(&keys.map(|key| SettingChange::set(key, ""))).unwrap();
        let red = TenantName::new("red").unwrap();

        state.feature_level = 4;
        assert_eq!(state.keys_owned_by(&red), ["job/state/red/shop/sync"]);
        state.feature_level = 5;
        assert_eq!(state.keys_owned_by(&red), ["build-secrets/red/shop", "job/state/red/shop/sync"]);
    }
}
