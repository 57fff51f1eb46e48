//! Refuses an action for which `apply` would skip an unreadable record, and so grant access, exceed a limit or
//! delete data. The check runs before a proposal, so it does not affect the replay of the log.

use super::{SettingChange, SettingOp};
use crate::app::volume::trash::VolumeChange;
use crate::cluster::Maintenance;
use crate::cluster::records::{
    ADMINISTRATOR_GROUPS, CERTIFICATE, IDENTITY_PROVIDER, JOB_RUN, OUTSIDE_SERVICE, TASK, TENANT, Unreadable,
};
use crate::command::Action;
use crate::ids::{AppKey, TenantName};
use crate::ingress::certificates::{Certificate, TENANT_CERTIFICATES, tenant_key};
use crate::task::{self, Task, job};
use crate::tenant::change::TenantChange;
use crate::tenant::quota::Quota;
use crate::{ClusterState, sign_in, tenant};

impl ClusterState {
    pub(crate) fn check_deciding_records(&self, action: &Action) -> Result<(), Unreadable> {
        match action {
            // Any tenant may count towards this user's limit.
            Action::ChangeTenant(TenantChange::CreateOwn { .. }) => self
                .require_readable(&TENANT.keys, tenant::PREFIX)
                .map_err(|record| record.concealed(tenant::PREFIX)),
            Action::Deploy { app, spec, .. } => {
                let hosts: Vec<String> = spec.routes.iter().filter_map(|route| route.host.clone()).collect();
                self.check_claim_records(&app.tenant, &hosts)
            }
            Action::RemoveApp { app, volumes: true } | Action::RemoveVolume { app, .. } => {
                self.check_task_records(&app.tenant)
            }
            Action::Maintain(Maintenance::BindVolume { record, .. }) => {
                self.check_task_records(&record.key.app.tenant)
            }
            Action::Maintain(Maintenance::ChangeVolumes(change)) => {
                app_losing_data(change).map_or(Ok(()), |app| self.check_task_records(&app.tenant))
            }
            Action::ChangeSettings(changes) => {
                changes.iter().try_for_each(|it| self.check_records_for_write(it))
            }
            _ => Ok(()),
        }
    }

    fn check_records_for_write(&self, change: &SettingChange) -> Result<(), Unreadable> {
        let SettingOp::Set { value, .. } = &change.op else { return Ok(()) };
        let key = change.key.as_str();

        // These writes delete the logins that the provider and the administrators' groups do not account for.
        if key == sign_in::PROVIDER || key == sign_in::ADMINISTRATORS || key.starts_with(sign_in::ROLES) {
            self.read(&IDENTITY_PROVIDER, sign_in::PROVIDER)?;
            self.read(&ADMINISTRATOR_GROUPS, sign_in::ADMINISTRATORS)?;
        }

        if let Some((tenant, _)) = key.strip_prefix(TENANT_CERTIFICATES).and_then(|name| name.split_once('/'))
            && let Ok(tenant) = TenantName::new(tenant)
            && let Ok(certificate) = serde_json::from_str::<Certificate>(value)
        {
            self.check_claim_records(&tenant, &certificate.hosts)?;
        }

        if key.starts_with(task::KEY_PREFIX)
            && change.if_version == Some(0)
            && let Ok(task) = serde_json::from_str::<Task>(value)
            && let Ok(tenant) = TenantName::new(&task.tenant)
            && (!task.volumes.is_empty() || self.tenant(&tenant).quota != Quota::default())
        {
            self.check_task_records(&tenant)?;
            self.require_readable(&JOB_RUN.keys, &format!("{}{tenant}/", job::ACTIVE_PREFIX))?;
        }
        Ok(())
    }

    /// An unreadable outside service, or such a certificate of another tenant, may claim any host that `tenant` does not have yet.
    fn check_claim_records(&self, tenant: &TenantName, hosts: &[String]) -> Result<(), Unreadable> {
        if hosts.is_empty() {
            return Ok(());
        }

        let own_prefix = tenant_key(tenant, "");
        let mut unreadable = self.unreadable_records(&[&CERTIFICATE.keys], TENANT_CERTIFICATES).into_iter();
        let certificate = unreadable.find(|record| !record.key.starts_with(&own_prefix));
        let certificate = certificate.map(|record| record.concealed(TENANT_CERTIFICATES));
        let service = self.require_readable(&OUTSIDE_SERVICE.keys, crate::outside::RECORDS).err();
        let service = service.map(|record| record.concealed(crate::outside::RECORDS));
        let Some(foreign) = certificate.or(service) else { return Ok(()) };

        let claimed = self.hosts_of(tenant);
        if hosts.iter().all(|host| claimed.contains(host)) {
            return Ok(());
        }
        Err(foreign)
    }

    /// An unreadable task may be running, with a volume mounted. It is the tenant's unless it names another.
    fn check_task_records(&self, tenant: &TenantName) -> Result<(), Unreadable> {
        const FIELD: &str = "\"tenant\":\"";
        let own_field = format!("{FIELD}{tenant}\"");
        for (id, setting) in self.settings_under(task::KEY_PREFIX) {
            if setting.value.contains(&own_field) || !setting.value.contains(FIELD) {
                self.read(&TASK, &format!("{}{id}", task::KEY_PREFIX))?;
            }
        }
        Ok(())
    }
}

/// The app whose live volumes the change may delete or replace.
fn app_losing_data(change: &VolumeChange) -> Option<&AppKey> {
    match change {
        VolumeChange::PurgeDeleted(_) | VolumeChange::MoveDeleted { .. } | VolumeChange::Evict(_) => None,
        VolumeChange::PurgeApp(app) => Some(app),
        VolumeChange::Purge(selection)
        | VolumeChange::Reset(selection)
        | VolumeChange::Undelete { selection, .. } => Some(&selection.app),
        VolumeChange::Overwrite { record, .. } => Some(&record.key.app),
        VolumeChange::Restore(records) | VolumeChange::Promote { records, .. } => {
            records.first().map(|record| &record.key.app)
        }
        VolumeChange::Move(copies) => copies.first().map(|copy| &copy.record.key.app),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::settings::Setting;
    use crate::ids::AppName;

    /// The key that the refusal of `action` names, in a state with one record.
    fn refusal(key: &str, value: &str, action: &Action) -> Option<String> {
        let mut state = ClusterState::default();
        assert_eq!(state.check_records(action), Ok(()));

        let setting = Setting { value: value.into(), secret: None, version: 1, updated_at: state.now };
        state.settings.insert(key.into(), setting.into());
        state.check_records(action).err().map(|record| record.key)
    }

    fn red() -> TenantName {
        TenantName::new("red").unwrap()
    }

    #[test]
    fn unreadable_tenant_stops_self_service_without_being_named() {
        let create = Action::ChangeTenant(TenantChange::CreateOwn { tenant: red(), user: 1 });
        assert_eq!(refusal("tenant/blue", "?", &create).unwrap(), "tenant/*");
    }

    #[test]
    fn unreadable_certificate_stops_new_claims_of_other_tenants() {
        let certificate = Certificate { hosts: vec!["shop.test".into()], ..Certificate::default() };
        let upload = Action::ChangeSettings(vec![CERTIFICATE.set("ingress/cert/tenant/red/a", &certificate)]);
        assert_eq!(refusal("ingress/cert/tenant/blue/b", "?", &upload).unwrap(), "ingress/cert/tenant/*");
        assert_eq!(refusal("ingress/cert/tenant/red/b", "?", &upload), None);
    }

    #[test]
    fn unreadable_task_protects_the_volumes_of_its_tenant() {
        let app = AppKey { tenant: red(), app: AppName::new("shop").unwrap() };
        let remove = Action::RemoveApp { app, volumes: true };
        assert_eq!(refusal("task/1", r#"{"tenant":"red","state":7}"#, &remove).unwrap(), "task/1");
        assert_eq!(refusal("task/1", "?", &remove).unwrap(), "task/1");
        assert_eq!(refusal("task/1", r#"{"tenant":"blue","state":7}"#, &remove), None);
    }

    #[test]
    fn unreadable_provider_stops_a_mapping_that_would_delete_all_its_logins() {
        let map = Action::ChangeSettings(vec![SettingChange::set("sign-in/role/red", "{}")]);
        assert_eq!(refusal("ingress/sign-in", "?", &map).unwrap(), "ingress/sign-in");
    }
}
