//! Declares the owner of each area of the settings. Renaming an app and removing a tenant both follow [`AREAS`].
//!
//! A record type does not compile until its area is declared here. The areas of other crates are included, because
//! `apply` must know them. A changed owner changes `apply`, and so needs a feature level.

use super::SettingChange;
use crate::cluster::features::LEVEL_5;
use crate::cluster::records::Record;
use crate::command::Rejection;
use crate::ids::{AppKey, TenantName};
use crate::ingress::controls;
use crate::tenant::network::allowance_prefix;
use crate::{ClusterState, app, backup, forge, operation, stack, task::job};
use std::sync::Arc;

const SILENCES: &str = "alert/silence/";

#[derive(Clone, Copy)]
enum Owner {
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

/// A key prefix or a whole key, and its owner. An area may contain a narrower one; both then apply.
const AREAS: &[(&str, Owner)] = &[
    (app::former_name::RECORDS, Owner::App),
    (app::precedence::RECORDS, Owner::App),
    (backup::restore_point::RECORDS, Owner::App),
    ("forge/connection/", Owner::App),
    ("forge/progress/", Owner::App),
    (controls::blocks::APP_RECORDS, Owner::App),
    (controls::MAINTENANCE_RECORDS, Owner::App),
    ("job/health/", Owner::App),
    (job::HISTORY_PREFIX, Owner::App),
    ("job/state/", Owner::App),
    ("tenancy/volume-size/", Owner::App),
    ("build-secrets/", Owner::AppSince(LEVEL_5)),
    ("drill/", Owner::AppSince(LEVEL_5)),
    ("logs/app/", Owner::AppAt(|app| format!("logs/app/{}", app.dotted()))),
    ("network/", Owner::AppAt(|app| allowance_prefix(app).trim_end_matches('/').to_owned())),
    ("acme/order/", Owner::AppInField("app")),
    (SILENCES, Owner::AppInField("app")),
    ("ingress/cert/", Owner::AppInField("app")),
    ("logs/sink/", Owner::AppInField("app")),
    (app::volume::standby::PREFIX, Owner::AppInField("app")),
    ("task/", Owner::AppInField("owner")),
    ("ingress/ssh-key/tenant/", Owner::TenantWithAppInField("app")),
    (crate::outside::RECORDS, Owner::TenantWithAppInField("app")),
    (crate::outside::STATUSES, Owner::Tenant),
    ("acme/on-demand/", Owner::Tenant),
    ("alert/tenant-receiver/", Owner::Tenant),
    (app::membership::FORMER_PROJECTS, Owner::Tenant),
    (backup::DIRECTORIES, Owner::Tenant),
    (crate::database::users::revoked::PREFIX, Owner::Tenant),
    ("dependency/recent/", Owner::Tenant),
    ("dependency/request/", Owner::Tenant),
    (forge::ENDED_PREVIEWS, Owner::Tenant),
    ("forge/preview/", Owner::Tenant),
    ("ingress/cert/tenant/", Owner::Tenant),
    (job::ACTIVE_PREFIX, Owner::Tenant),
    (crate::apply::secrets::kept_project_secrets::MARKS, Owner::Tenant),
    (crate::apply::secrets::kept_secrets::MARKS, Owner::Tenant),
    ("oci/", Owner::Tenant),
    ("operation/active/", Owner::Tenant),
    ("operation/data/", Owner::Tenant),
    (operation::FINISHED, Owner::Tenant),
    (operation::PARTS, Owner::Tenant),
    (backup::project::INDEX, Owner::Tenant),
    (backup::project::CONTENT, Owner::Tenant),
    ("registry/tenant-login/", Owner::Tenant),
    ("scheduler/priority/", Owner::Tenant),
    ("sign-in/role/", Owner::App),
    (stack::TENANT_RECORDS, Owner::Tenant),
    (stack::TENANT_SCRIPTS, Owner::Tenant),
    ("tenancy/unnamed-image/", Owner::Tenant),
    ("tenant/", Owner::Tenant),
    (SILENCES, Owner::TenantOf(silences_of)),
    ("dependency/request/", Owner::TenantOf(ClusterState::request_settings_to)),
    ("network/", Owner::TenantOf(ClusterState::network_settings_of)),
    ("task/", Owner::TenantOf(tasks_of)),
    ("alert/state/", Owner::Transient),
    ("deploy-failures/", Owner::Transient),
    ("scheduler/preempted/", Owner::Transient),
    ("scheduler/removed-image/", Owner::Transient),
    ("acme/renewal/", Owner::Cluster),
    ("address/", Owner::Cluster),
    ("alert/destinations", Owner::Cluster),
    ("alert/receiver/", Owner::Cluster),
    ("backup/catalogue/", Owner::Cluster),
    ("backup/database/", Owner::Cluster),
    ("backup/discovery", Owner::Cluster),
    ("backup/image/", Owner::Cluster),
    ("backup/lineage", Owner::Cluster),
    ("backup/operation/", Owner::Cluster),
    ("backup/repository/", Owner::Cluster),
    ("backup/store", Owner::Cluster),
    ("cluster/key-rotation", Owner::Cluster),
    ("cluster/subnet-cursor", Owner::Cluster),
    ("cluster/subnet-pools", Owner::Cluster),
    ("database/full/", Owner::Cluster),
    (crate::database::imports::PREFIX, Owner::Cluster),
    ("database/members/", Owner::Cluster),
    ("database/parameters/", Owner::Cluster),
    ("database/shortages/", Owner::Cluster),
    ("dns/challenge/", Owner::Cluster),
    ("dns/delivery", Owner::Cluster),
    ("dns/name/", Owner::Cluster),
    ("dns/notify", Owner::Cluster),
    (controls::blocks::CLUSTER_RECORDS, Owner::Cluster),
    (controls::VERSION_KEY, Owner::Cluster),
    ("ingress/challenge/", Owner::Cluster),
    ("ingress/dns-provider", Owner::Cluster),
    ("ingress/sign-in", Owner::Cluster),
    ("ingress/ssh-key/", Owner::Cluster),
    ("job/", Owner::Cluster),
    ("logs/retention", Owner::Cluster),
    ("node-failures/", Owner::Cluster),
    ("registry/upstream/", Owner::Cluster),
    ("rehearsal/", Owner::Cluster),
    ("scheduler/rebalance", Owner::Cluster),
    ("service-health/", Owner::Cluster),
    ("sign-in/administrators", Owner::Cluster),
    ("stack/", Owner::Cluster),
    ("template/catalog/", Owner::Cluster),
    ("template/files/", Owner::Cluster),
    ("tenancy/removed/", Owner::Cluster),
    ("tenancy/self-service", Owner::Cluster),
    ("uptest/", Owner::Cluster),
];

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
        for &(area, owner) in AREAS {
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
        for &(area, owner) in AREAS {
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

fn tasks_of(state: &ClusterState, tenant: &TenantName) -> Vec<String> {
    state.task_records_of(tenant).into_iter().map(|(key, _)| key).collect()
}

/// The fields of an alert silence that name its tenant.
#[derive(serde::Deserialize)]
struct SilenceScope {
    tenant: Option<TenantName>,
    app: Option<AppKey>,
}

fn silences_of(state: &ClusterState, tenant: &TenantName) -> Vec<String> {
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
        assert_eq!(state.keys_owned_by(&red), ["job/state/red/shop/sync", "build-secrets/red/shop"]);
    }
}
