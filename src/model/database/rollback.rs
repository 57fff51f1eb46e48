//! Gives an earlier release the app's present databases. Like domains, attachments belong to the app, and an
//! earlier password no longer works. A rollback stores the result, and every container resolves it as it starts.

use super::{APP_USER, Database, ResolvedDatabase};
use crate::app::config::{Config, Origin};
use crate::app::network::Dependency;
use crate::app::secret::{SecretId, SecretRef};
use crate::app::{AppSpec, Release};
use crate::cluster::features::LEVEL_5;
use crate::ids::AppKey;
use crate::state::ClusterState;
use std::collections::BTreeMap;
use std::sync::Arc;

impl ClusterState {
    /// The spec of `release` with today's attachments and passwords. `None` if that changes nothing, or if its
    /// manifest names a database that is gone.
    pub fn with_present_databases(&self, release: &Release) -> Option<AppSpec> {
        self.with_databases(release, self.resolve_databases(&release.app, &release.spec).ok()?, true)
    }

    /// The release as a container gets it now: without a replaced password or a detached database. `None` if that is
    /// the stored release. A new variable waits for a rollout, which can be reverted if it breaks the app.
    pub fn release_to_start(&self, release: &Release) -> Option<Release> {
        if self.databases.is_empty() || release.spec.all_secrets().is_empty() {
            return None;
        }
        let mut present = self.resolve_databases(&release.app, &release.spec).ok()?;
        present.retain(|variable, _| release.spec.network.attached.contains_key(variable));

        // Only a rollout hands out a temporary login, so that its operation knows every app that has it.
        let spec = self.with_databases(release, present, false)?;
        Some(Release { spec: Arc::new(spec), ..release.clone() })
    }

    fn with_databases(
        &self,
        release: &Release,
        present: BTreeMap<String, ResolvedDatabase<'_>>,
        gives_temporary_login: bool,
    ) -> Option<AppSpec> {
        let app = &release.app;
        let old = &*release.spec;
        let gives_login =
            |database: &Database| gives_temporary_login || self.temporary_user(database).is_none();
        let mut spec = old.clone();

        // A variable from the manifest or a config overrides a database's, and stays.
        let is_overridden = |variable: &str| {
            let is_set = old.env.contains_key(variable) || old.secrets.contains_key(variable);
            is_set && !matches!(old.origin(variable), Origin::Dependency(_))
        };
        for variable in old.network.attached.keys().filter(|variable| !is_overridden(variable)) {
            spec.remove_variable(variable);
        }

        for (variable, database) in present.iter().filter(|(variable, _)| !is_overridden(variable)) {
            let origin = Origin::Dependency(Dependency::local(database.server.key.app.clone()));
            let config = spec.config.get_or_insert_with(|| config_of_manifest(old));
            config.origins.insert(variable.clone(), origin);
            spec.env.remove(variable);
            let name = database.url_secret();
            let pinned = old.secrets.get(variable).filter(|pinned| pinned.name == name).cloned();
            spec.secrets.insert(variable.clone(), pinned.unwrap_or_else(|| SecretRef::newest(name)));
        }
        spec.network.attached = present
            .into_iter()
            .map(|(variable, database)| (variable, database.server.key.app.clone()))
            .collect();

        // `db password` gives apps a temporary role, and then drops it.
        for dependency in &old.network.depends_on {
            let tenant = dependency.tenant.as_ref().unwrap_or(&app.tenant).clone();
            let Some(database) = self.database(&AppKey { tenant, app: dependency.app.clone() }) else {
                continue;
            };
            let variable = format!("{}USER", dependency.variable_prefix());
            if let Some(user) =
                spec.env.get_mut(&variable).filter(|_| !is_overridden(&variable) && gives_login(database))
            {
                self.temporary_user(database).unwrap_or(APP_USER).clone_into(user);
            }
        }

        for pinned in spec.secrets_mut() {
            let id = SecretId { tenant: app.tenant.clone(), name: pinned.name.clone() };
            if self
                .database_with_secret(&id)
                .is_some_and(|database| pinned.version == 0 || gives_login(database))
            {
                pinned.version = self.secret(&id)?.newest();
            }
        }
        (spec != *old).then_some(spec)
    }

    /// Whether a return from `new` to `previous` would bring back a replaced password or a detached database.
    pub(crate) fn has_outdated_database(&self, previous: &Release, new: &AppSpec) -> bool {
        if self.feature_level < LEVEL_5 {
            return false;
        }

        let mut attached = previous.spec.network.attached.iter();
        let has_detached = attached.any(|(variable, name)| {
            let server = self.database(&AppKey { tenant: previous.app.tenant.clone(), app: name.clone() });
            new.network.attached.get(variable) != Some(name)
                || server.is_some_and(|it| {
                    it.own_database_in(&previous.spec, variable) != it.own_database_in(new, variable)
                })
        });
        let has_old_password = previous.spec.all_secrets().into_iter().any(|pinned| {
            let id = SecretId { tenant: previous.app.tenant.clone(), name: pinned.name.clone() };
            self.database_with_secret(&id).is_some_and(|database| database.key != previous.app)
                && self.secret(&id).is_some_and(|secret| secret.newest() != pinned.version)
        });
        has_detached || has_old_password
    }
}

/// The sources of a spec whose only source is its manifest.
pub(crate) fn config_of_manifest(spec: &AppSpec) -> Config {
    let variables = spec.env.keys().chain(spec.secrets.keys());
    Config {
        sets: Vec::new(),
        manifest: spec.env.clone(),
        manifest_secrets: spec.manifest_secrets(),
        origins: variables.map(|variable| (variable.clone(), Origin::Manifest)).collect(),
    }
}
