//! Finds the apps that use a database, whose grants cover it.

use crate::ClusterState;
use crate::app::{App, AppSpec};
use crate::ids::{AppKey, SecretName};
use crate::operation::{Operation, Plan};
use crate::tenant::rights::Role;

impl ClusterState {
    /// The apps that are attached to the database `key`, name it, depend on it or have one of its secrets. Without
    /// any, they are those of its [`Self::replaced_database`].
    ///
    /// `None` if it is no database, if no app uses it, or if it accepts callers from another tenant. Also `None` if apps
    /// have databases of their own in it: a right to the server would open all of those.
    pub fn only_users_of_database(&self, key: &AppKey) -> Option<Vec<AppKey>> {
        if !self.database(key)?.own.is_empty() {
            return None;
        }
        let mut users = self.own_users(key)?;
        if users.is_empty() {
            let replaced = self.replaced_database(key)?;
            if !self.database(&replaced)?.own.is_empty() {
                return None;
            }
            users = self.own_users(&replaced)?;
        }
        (!users.is_empty()).then_some(users)
    }

    /// The database for which `key` takes new data, or keeps the previous data. Only the operation of a deployer of
    /// single apps counts: a deployer of the tenant may have replaced the data to take it away from them.
    pub fn replaced_database(&self, key: &AppKey) -> Option<AppKey> {
        let database = self.database(key)?;
        let has_made_it = |operation: &Operation| {
            let Plan::DatabaseReplacement(plan) = &operation.plan else { return false };
            operation.app_key(&plan.target) == *key
                && [&plan.source_id, &plan.target_id].contains(&&database.id)
                && !operation.author.rights.allows(&key.tenant, None, Role::Deployer)
        };
        self.operations().into_iter().find(has_made_it)?.changed_database()
    }

    pub(crate) fn own_users(&self, key: &AppKey) -> Option<Vec<AppKey>> {
        let database = self.database(key)?;
        if !self.caller_policy(key).allowed.is_empty() {
            return None;
        }

        let secrets: Vec<SecretName> = database.secrets().collect();
        let is_user = |app: &App| {
            let mut releases = self.current_releases(app).chain(self.base_release(app));
            releases.any(|release| uses(&release.spec, key, &secrets))
        };
        let named = self.apps_of(&key.tenant).filter(|app| app.key != *key && is_user(app));
        let attached =
            database.attachments.keys().map(|app| AppKey { tenant: key.tenant.clone(), app: app.clone() });

        Some(named.map(|app| app.key.clone()).chain(attached).collect())
    }
}

fn uses(spec: &AppSpec, database: &AppKey, secrets: &[SecretName]) -> bool {
    let network = &spec.network;
    network.attached.values().any(|name| *name == database.app)
        || network.depends_on.iter().any(|dependency| dependency.key(&database.tenant) == *database)
        || spec.secret_references().any(|secret| secrets.contains(&secret.name))
}
