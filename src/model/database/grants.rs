//! Finds the apps that use a database, whose grants cover it.

use crate::ClusterState;
use crate::app::{App, AppSpec};
use crate::ids::{AppKey, SecretName};

impl ClusterState {
    /// The apps that are attached to the database `key`, name it, depend on it or have one of its secrets. While an
    /// operation fills a database to replace another, it has that one's apps.
    ///
    /// `None` if it is no database, if no app uses it, or if it accepts callers from another tenant.
    pub fn only_users_of_database(&self, key: &AppKey) -> Option<Vec<AppKey>> {
        self.database(key)?;
        let replaced = self.operation_on_app(key).and_then(|operation| operation.changed_database());
        let key = replaced.as_ref().unwrap_or(key);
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

        let users: Vec<AppKey> = named.map(|app| app.key.clone()).chain(attached).collect();
        (!users.is_empty()).then_some(users)
    }
}

fn uses(spec: &AppSpec, database: &AppKey, secrets: &[SecretName]) -> bool {
    let network = &spec.network;
    network.attached.values().any(|name| *name == database.app)
        || network.depends_on.iter().any(|dependency| dependency.key(&database.tenant) == *database)
        || spec.secret_references().any(|secret| secrets.contains(&secret.name))
}
