//! Removes a tenant with everything that it owns, so that a later tenant of the same name inherits
//! nothing. Its trash and its backups stay for their time: see `removed.rs`.

use crate::ClusterState;
use crate::apply::Effects;
use crate::cluster::settings::SettingChange;
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::TenantName;
use crate::task::State;

impl ClusterState {
    pub(super) fn remove_tenant(
        &mut self,
        fx: &mut Effects<'_>,
        name: &TenantName,
    ) -> Result<Reply, Rejection> {
        self.check_tenant_unused(name)?;
        let created_at = self.tenant_data_since(name);
        let creator = self.tenant(name).creator;
        let changes = self.tenant_setting_removals(name);
        self.change_settings(&changes)?;
        self.retire_tenant_name(name, creator);
        self.touch_setting_users(fx, &changes);
        if self.keeps_data_of_removed_tenants() && created_at.is_some() {
            self.mark_tenant_trash(name, None, created_at);
        } else {
            self.purge_tenant_trash(fx, name, None);
        }
        remove_where(&mut self.images, |(tenant, _), _| tenant == name);
        remove_where(&mut self.configs, |key, _| key.tenant == *name);

        let newest = self.secrets_of(name).map(|secret| secret.newest()).max();
        self.secret_floor = self.secret_floor.max(newest.unwrap_or(0));
        remove_where(&mut self.secrets, |id, _| id.tenant == *name);
        self.drop_data_keys();
        remove_where(&mut self.tokens, |_, token| {
            token.grant.as_ref().is_some_and(|grant| grant.tenant == *name)
        });
        self.end_memberships(|_, membership| membership.grant.tenant == *name);
        fx.touched.images = true;
        fx.touched.members = true;
        fx.event(EventKind::AccessChanged, None, name.to_string(), format!("tenant {name} removed"));

        Ok(Reply::Done)
    }

    /// The changes that delete every setting of a tenant.
    pub(super) fn tenant_setting_removals(&self, name: &TenantName) -> Vec<SettingChange> {
        self.keys_owned_by(name).into_iter().map(SettingChange::remove).collect()
    }

    /// Refuses the removal of a tenant that is in use.
    pub fn check_tenant_unused(&self, name: &TenantName) -> Result<(), Rejection> {
        if name.is_default() {
            return Err(Rejection::Invalid("the default tenant cannot be removed".into()));
        }
        self.require_tenant(name)?;
        if let Some(app) = self.apps_of(name).find(|app| !app.removing) {
            return Err(Rejection::Conflict(format!(
                "tenant {name} still has apps, such as {}: see `nodectl --tenant {name} app ls`",
                app.key
            )));
        }
        if let Some(app) = self.apps_of(name).next() {
            return Err(Rejection::Conflict(format!(
                "app {} of tenant {name} is still being removed: try again in a moment",
                app.key
            )));
        }
        if let Some(service) = self.declared_services_of(name).first() {
            return Err(Rejection::Conflict(format!(
                "tenant {name} still has outside services, such as {}: see `nodectl --tenant {name} ingress outside ls`",
                service.name
            )));
        }

        let tasks = self.task_records_of(name);
        if let Some((_, task)) = tasks.iter().find(|(_, task)| task.observed_state(self) == State::Running) {
            return Err(Rejection::Conflict(format!(
                "task {} of tenant {name} is still running: see `nodectl --tenant {name} job task ls`",
                task.id
            )));
        }
        if let Some(volume) = self.volumes.keys().find(|volume| volume.app.tenant == *name) {
            return Err(Rejection::Conflict(format!(
                "tenant {name} still has volumes, such as {volume}: see `nodectl --tenant {name} volume ls`"
            )));
        }

        Ok(())
    }
}

fn remove_where<K: Ord + Clone, V: Clone>(map: &mut imbl::OrdMap<K, V>, is_removed: impl Fn(&K, &V) -> bool) {
    let keys: Vec<K> =
        map.iter().filter(|(key, value)| is_removed(key, value)).map(|(key, _)| key.clone()).collect();
    for key in keys {
        map.remove(&key);
    }
}
