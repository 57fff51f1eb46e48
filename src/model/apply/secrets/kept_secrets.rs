//! Keeps a removed app's own secrets for as long as its data, to which they may be the key.
//!
//! They stay in the app's config, where the next deploy of that name finds them. A setting marks that config as a
//! removed app's, and has the time of the removal.

use crate::app::config::{ConfigKey, ConfigRecord};
use crate::app::secret::{SecretId, SecretRef};
use crate::apply::Effects;
use crate::cluster::features::LEVEL_8;
use crate::cluster::settings::SettingChange;
use crate::command::Action;
use crate::event::EventKind;
use crate::forge::{PREVIEWS, setting_key};
use crate::ids::{AppKey, AppName, SecretName, TenantName};
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::BTreeSet;
use std::sync::Arc;

pub(crate) const MARKS: &str = "kept-secrets/";

impl ClusterState {
    /// Whether a removed app has left secrets under this name.
    pub fn has_kept_secrets(&self, app: &AppKey) -> bool {
        self.setting(&mark_key(app)).is_some()
    }

    /// The variables whose secrets outlast the app's removal, unless it is purged.
    pub fn secrets_outlasting(&self, app: &AppKey) -> Vec<&str> {
        let config = self.config(&ConfigKey::of_app(app));
        let kept = config.filter(|_| self.may_keep_secrets(app) && self.has_data(app));
        kept.into_iter().flat_map(|config| config.secrets.keys()).map(String::as_str).collect()
    }

    /// A preview's secrets must not reach the next preview of its name, and a database's have no use without it.
    pub(crate) fn may_keep_secrets(&self, app: &AppKey) -> bool {
        self.feature_level >= LEVEL_8
            && self.database(app).is_none()
            && self.setting(&setting_key(PREVIEWS, app)).is_none()
    }

    /// Gives an app that was just deleted the secrets of its `config` back, if it has left data. Returns their names.
    pub(crate) fn keep_secrets(
        &mut self,
        fx: &Effects<'_>,
        app: &AppKey,
        config: &ConfigRecord,
    ) -> BTreeSet<SecretName> {
        if config.secrets.is_empty() || !self.has_data(app) {
            return BTreeSet::new();
        }

        // This fails only when the settings are full. The secrets then stay until somebody unsets them.
        let _ = self.change_settings(&[SettingChange::set(mark_key(app), "")]);
        let kept = ConfigRecord {
            secrets: config.secrets.clone(),
            modified: fx.index,
            ..ConfigRecord::new(config.key.clone())
        };
        self.configs.insert(kept.key.clone(), Arc::new(kept));
        config.secrets.values().map(|secret| secret.name.clone()).collect()
    }

    /// Runs after each command. Deletes the kept secrets whose data is gone, and leaves those of a new app to it.
    pub(crate) fn review_kept_secrets(&mut self, fx: &mut Effects<'_>) {
        // The most frequent commands. Another one follows soon enough.
        if matches!(fx.command.action, Action::Observe { .. } | Action::Apply { .. }) {
            return;
        }

        self.review_project_secrets();
        let marks =
            self.settings_under(MARKS).filter_map(|(name, mark)| Some((app_of(name)?, mark.updated_at)));
        for (app, removed_at) in marks.collect::<Vec<_>>() {
            let has_secrets = self.config(&ConfigKey::of_app(&app)).is_some_and(|it| !it.secrets.is_empty());
            if self.app(&app).is_some() || !has_secrets {
                self.settings.remove(&mark_key(&app));
            } else if !self.has_data(&app) {
                self.settings.remove(&mark_key(&app));
                self.drop_kept_secrets(fx, &app, removed_at);
            }
        }
    }

    /// Spares the variables that somebody has set since, for a new app.
    fn drop_kept_secrets(&mut self, fx: &mut Effects<'_>, app: &AppKey, removed_at: Timestamp) {
        let Some(config) = self.configs.remove(&ConfigKey::of_app(app)) else { return };
        let mut config = Arc::unwrap_or_clone(config);
        let is_later = |secret: &SecretRef| {
            let id = SecretId { tenant: app.tenant.clone(), name: secret.name.clone() };
            self.sealed(&id, secret.version).is_some_and(|version| version.at > removed_at)
        };
        let dropped: BTreeSet<SecretName> =
            config.secrets.values().filter(|it| !is_later(it)).map(|it| it.name.clone()).collect();

        config.secrets.retain(|_, secret| !dropped.contains(&secret.name));
        if !config.secrets.is_empty() || !config.values.is_empty() {
            config.modified = fx.index;
            self.configs.insert(config.key.clone(), Arc::new(config));
        }
        if !dropped.is_empty() {
            let text = "the secrets of the removed app were deleted, because its data is gone".to_owned();
            fx.event(EventKind::ConfigChanged, Some(app), app.to_string(), text);
        }
        self.drop_own_secrets(app, dropped);
    }

    /// Whether the app has volumes, backups, or data in the trash.
    pub(crate) fn has_data(&self, app: &AppKey) -> bool {
        let mut trash = self.trash_of(app).filter(|deleted| self.is_retained(deleted, self.now));
        self.volumes_of(app).next().is_some()
            || trash.any(|deleted| deleted.layer.as_ref().is_none_or(|it| !it.files.paths.is_empty()))
            || self.has_backups(app)
    }
}

fn mark_key(app: &AppKey) -> String {
    format!("{MARKS}{}/{}", app.tenant, app.app)
}

pub(crate) fn app_of(name: &str) -> Option<AppKey> {
    let (tenant, app) = name.split_once('/')?;
    Some(AppKey { tenant: TenantName::new(tenant).ok()?, app: AppName::new(app).ok()? })
}
