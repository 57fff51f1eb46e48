//! Keeps a removed project's own secrets for as long as any of its apps has data, as `kept_secrets` does for an app.
//!
//! A setting marks each removed app that has left data, and names its project.

use crate::app::membership::is_secret_of;
use crate::app::secret::Secret;
use crate::cluster::settings::SettingChange;
use crate::ids::{AppKey, AppName, SecretName, TenantName};
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::BTreeSet;

pub(crate) const MARKS: &str = "kept-project-secrets/";

struct Mark {
    app: AppKey,
    project: AppName,
    removed_at: Timestamp,
}

impl ClusterState {
    /// The apps of a removed project for whose data the secret is kept.
    pub fn apps_keeping(&self, secret: &Secret) -> Vec<AppKey> {
        let tenant = &secret.id.tenant;
        let marks = self.project_marks().into_iter().filter(|mark| {
            mark.app.tenant == *tenant
                && is_secret_of(mark.project.as_str(), secret.id.name.as_str())
                && !self.has_members(tenant, &mark.project)
        });
        marks.map(|mark| mark.app).collect()
    }

    /// Whether a present or removed app of the project has data, for which its secrets stay.
    pub fn project_has_data(&self, project: &AppKey) -> bool {
        let is_member = |key: &AppKey| self.project_of(key).as_ref() == Some(&project.app);
        let is_own = |mark: &Mark| mark.app.tenant == project.tenant && mark.project == project.app;
        self.apps_of(&project.tenant).any(|app| is_member(&app.key) && self.has_data(&app.key))
            || self.project_marks().iter().any(is_own)
    }

    /// Call for an app of `project` that was just deleted.
    pub(crate) fn keep_project_secrets(&mut self, app: &AppKey, project: &AppName) {
        if self.has_data(app) {
            // This fails only when the settings are full.
            let _ = self.change_settings(&[SettingChange::set(mark_key(app), project.as_str())]);
        }
    }

    /// Deletes the secrets of each removed project whose last data is gone.
    pub(crate) fn review_project_secrets(&mut self) {
        for Mark { app, project, removed_at } in self.project_marks() {
            if self.app(&app).is_none() && self.has_data(&app) {
                continue;
            }

            self.settings.remove(&mark_key(&app));
            let is_sibling = |other: &Mark| other.app.tenant == app.tenant && other.project == project;
            if self.has_members(&app.tenant, &project) || self.project_marks().iter().any(is_sibling) {
                continue;
            }

            // A later version is for a new deploy of the project.
            let dropped = self.secrets_of(&app.tenant).filter(|secret| {
                is_secret_of(project.as_str(), secret.id.name.as_str())
                    && secret.versions.values().all(|version| version.at <= removed_at)
                    && self.config_with_secret(&secret.id).is_none()
            });
            let dropped: BTreeSet<SecretName> = dropped.map(|secret| secret.id.name.clone()).collect();
            self.drop_own_secrets(&app, dropped);
        }
    }

    fn has_members(&self, tenant: &TenantName, project: &AppName) -> bool {
        self.apps_of(tenant).any(|app| self.project_of(&app.key).as_ref() == Some(project))
    }

    fn project_marks(&self) -> Vec<Mark> {
        let marks = self.settings_under(MARKS).filter_map(|(name, mark)| {
            let app = super::kept_secrets::app_of(name)?;
            Some(Mark { app, project: AppName::new(&mark.value).ok()?, removed_at: mark.updated_at })
        });
        marks.collect()
    }
}

fn mark_key(app: &AppKey) -> String {
    format!("{MARKS}{}/{}", app.tenant, app.app)
}
