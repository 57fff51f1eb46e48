//! Reads and authorizes the volumes that a request names.

use crate::public::scope::Scope;
use crate::public::workloads::storage::volumes::{VolumeSelector, shared_by};
use crate::public::workloads::target;
use crate::{Fault, auth};
use nodectl_controller::backups::series::subjects;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::Subject;
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::syntax::suggest::nearest;
use nodectl_proto::v1;

/// Everything that the caller may reach, an app, or a volume.
pub(super) struct Selector {
    pub tenant: TenantName,
    pub app: Option<AppKey>,
    pub name: Option<String>,
    pub slot: Option<u32>,
    /// The caller is an administrator in the default tenant.
    pub sees_cluster: bool,
    all_tenants: bool,
    cluster_only: bool,
}

impl Selector {
    /// `text` is empty, `APP`, `APP/NAME` or `APP/NAME.SLOT`.
    pub fn read(tenant: &str, text: &str, all_tenants: bool) -> Result<Self, Fault> {
        let scope = Scope::of(tenant)?;
        let (app, name, slot) = match text {
            "" => (None, None, None),
            _ if text.contains('/') => {
                let VolumeSelector { app, name, slot } = VolumeSelector::read(text)?;
                (Some(app), Some(name), slot)
            }
            _ => (Some(target::app_name(text)?), None, None),
        };
        let app = app.map(|app| AppKey { tenant: scope.tenant.clone(), app });
        app.iter().try_for_each(auth::check_app)?;

        let sees_cluster = scope.is_cluster();
        let all_tenants = all_tenants && sees_cluster;
        Ok(Self { tenant: scope.tenant, app, name, slot, sees_cluster, all_tenants, cluster_only: false })
    }

    pub fn of(selection: &v1::BackupSelection) -> Result<Self, Fault> {
        let selector = Self::read(&selection.tenant, &selection.volume, selection.all_tenants)?;
        if selection.cluster_only && !selector.sees_cluster {
            return Err(Fault::Denied(
                "the cluster's backups are only for administrators, in the default tenant".into(),
            ));
        }
        Ok(Self { cluster_only: selection.cluster_only, ..selector })
    }

    /// The selected volumes, live or with backups, after the cluster if that is selected. An app's include the
    /// shared volumes that it mounts.
    ///
    /// # Errors
    /// A volume or an app is named, and neither exists nor has backups.
    pub fn find(&self, state: &ClusterState) -> Result<Vec<Subject>, Fault> {
        let all = subjects(state);
        let mut found: Vec<Subject> = all.iter().filter(|subject| self.contains(subject)).cloned().collect();
        // A name stands for the app's own volume, if there is one.
        if let Some(app) = self.app.as_ref().filter(|_| self.name.is_none() || found.is_empty()) {
            let is_selected = |key: &VolumeKey| self.has_name(key) && auth::check_app(&key.app).is_ok();
            found.extend(shared_by(state, app).into_iter().filter(is_selected).map(Subject::Volume));
        }
        let Some(app) = self.app.as_ref().filter(|_| found.is_empty()) else { return Ok(found) };

        let of_app = all.iter().filter_map(Subject::volume).filter(|key| key.app == *app);
        let names: Vec<&str> = of_app.map(|key| key.name.as_str()).collect();
        match &self.name {
            _ if names.is_empty() && state.database(app).is_some() => Err(Fault::Invalid(format!(
                "{app} is a database, which is backed up continuously: see `nodectl db backups {app}`"
            ))),
            _ if names.is_empty() && state.app(app).is_none() => {
                Err(target::no_app(state, &app.tenant, &app.app))
            }
            None => Ok(found),
            Some(name) => {
                let slot = self.slot.map(|slot| format!(".{slot}")).unwrap_or_default();
                let hint = match nearest(name, names.iter().copied()).filter(|other| *other != name.as_str())
                {
                    Some(other) => format!("did you mean {app}/{other}?"),
                    None => format!("see `nodectl backups show {app}`"),
                };
                Err(Fault::NotFound(format!(
                    "app {app} has no volume {name}{slot}, and no backup of one: {hint}"
                )))
            }
        }
    }

    /// The one volume that is named.
    pub fn find_one(&self, state: &ClusterState) -> Result<VolumeKey, Fault> {
        let found = self.find(state)?;
        let mut keys: Vec<&VolumeKey> = found.iter().filter_map(Subject::volume).collect();
        // A single volume of another app must be named.
        keys.retain(|key| self.name.is_some() || self.app.as_ref().is_none_or(|app| key.app == *app));
        match (&self.app, &keys[..]) {
            (None, _) => Err(Fault::Invalid("name a volume, such as shop/data".into())),
            (Some(app), []) => Err(Fault::NotFound(format!("app {app} has no volumes"))),
            (Some(_), [one]) => Ok(VolumeKey::clone(one)),
            (Some(_), [first, ..]) => {
                Err(Fault::Invalid(format!("that selects {} volumes: name one, such as {first}", keys.len())))
            }
        }
    }

    pub fn contains(&self, subject: &Subject) -> bool {
        let Some(key) = subject.volume() else { return self.sees_cluster && self.app.is_none() };
        let is_in_scope = match &self.app {
            Some(app) => key.app == *app,
            None => (self.all_tenants || key.app.tenant == self.tenant) && auth::check_app(&key.app).is_ok(),
        };

        is_in_scope && self.has_name(key)
    }

    fn has_name(&self, key: &VolumeKey) -> bool {
        !self.cluster_only
            && self.name.as_ref().is_none_or(|name| *name == key.name)
            && self.slot.is_none_or(|slot| slot == key.slot)
    }
}
