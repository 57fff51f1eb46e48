//! Finds the copies of a database's logins that a change would miss: in apps, and in previous data that 0.8 left.

use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::secret::{SecretId, SecretRef};
use nodectl_model::database::Database;
use nodectl_model::finding::{Finding, code};
use nodectl_model::ids::AppKey;
use nodectl_operations::database::password::apps_with_login;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Api {
    /// A finding for each of the database's apps that has its password in a value of its own, which no rollout renews.
    pub(crate) fn copied_passwords(
        &self,
        state: &ClusterState,
        database: &Database,
    ) -> Result<Vec<Finding>, Fault> {
        let key = &database.key;
        let mut passwords = vec![self.database_login(state, database)?.password];
        for name in database.own.databases.keys() {
            passwords.push(self.own_login(state, database, name)?.password);
        }
        let attached = state.users_of_database(database).into_keys();
        let mut apps = BTreeSet::from_iter(attached.map(|app| AppKey { tenant: key.tenant.clone(), app }));
        apps.extend(apps_with_login(state, database));

        let mut findings = Vec::new();
        for app in apps.iter().filter_map(|app| state.app(app)).filter(|app| app.key.tenant == key.tenant) {
            let mut names = BTreeSet::new();
            for release in state.current_releases(app) {
                for password in &passwords {
                    names.extend(self.values_with(state, release, password)?);
                }
            }
            if names.is_empty() {
                continue;
            }

            let text = format!(
                "app {} has its own copy of the password of {key} in {}, and cannot log in until you set that again",
                app.key,
                Vec::from_iter(names).join(", ")
            );
            let finding = Finding::warning(&app.key, text).needing_consent("change the password anyway");
            findings.push(finding.with_code(code::COPIED_PASSWORD));
        }
        Ok(findings)
    }

    /// The names of the release's own variables and secrets that contain `password`.
    fn values_with(
        &self,
        state: &ClusterState,
        release: &Release,
        password: &str,
    ) -> Result<Vec<String>, Fault> {
        let spec = &release.spec;
        let plain = spec.env.iter().chain(spec.all_processes().flat_map(|process| &process.env));
        let mut names: Vec<String> =
            plain.filter(|(_, value)| value.contains(password)).map(|(name, _)| name.clone()).collect();

        let vault = self.vault()?;
        let has_password = |secret: &&SecretRef| {
            let id = SecretId { tenant: release.app.tenant.clone(), name: secret.name.clone() };
            state.database_with_secret(&id).is_none()
                && vault
                    .open(state, &id, secret.version)
                    .is_ok_and(|value| String::from_utf8_lossy(value.expose()).contains(password))
        };
        for secret in spec.all_secrets().into_iter().filter(has_password) {
            let variable = spec.secrets.iter().find(|(_, other)| *other == secret);
            names.push(
                variable.map_or_else(|| format!("the secret {}", secret.name), |(name, _)| name.clone()),
            );
        }
        Ok(names)
    }
}

/// The databases that may have previous data of `live` from version 0.8, which recorded nothing but their names.
/// Only an identical login proves it.
pub(crate) fn unmarked_previous_data(state: &ClusterState, live: &Database) -> Vec<Arc<Database>> {
    let prefix = format!("{}-old", live.key.app);
    let is_numbered = |rest: &str| rest.strip_prefix('-').is_some_and(|number| number.parse::<u32>().is_ok());
    let is_candidate = |other: &&Arc<Database>| {
        other.set_aside_from.is_none()
            && state.postgres(&other.key).is_some()
            && other
                .key
                .app
                .as_str()
                .strip_prefix(&prefix)
                .is_some_and(|rest| rest.is_empty() || is_numbered(rest))
    };
    state.databases_of(&live.key.tenant).filter(is_candidate).cloned().collect()
}
