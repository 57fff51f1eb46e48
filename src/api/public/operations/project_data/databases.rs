//! The managed databases of a project's services. Its backups have their attachments, but not their data.

use super::content::Content;
use crate::Fault;
use crate::transaction::Transaction;
use nodectl_model::ClusterState;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::database::Change;
use nodectl_model::ids::{AppKey, TenantName};
use std::collections::BTreeSet;

/// Gives the release's app the attachments that it had, as far as their databases exist and their variables are free.
pub(super) fn attach(transaction: &mut Transaction, release: &Release) {
    for (variable, key) in missing_attachments(transaction.state(), &release.app, &release.spec) {
        let Some(server) = transaction.state().database(&key) else { continue };
        let own = server.own_database_in(&release.spec, &variable).cloned();
        // An app whose own database is gone or unknown must not get the shared one.
        let has_shared_url =
            release.spec.secrets.get(&variable).is_some_and(|it| it.name == server.url_secret(None));
        if own.is_none() && !has_shared_url && !server.own.is_unused() {
            continue;
        }

        let change = Change::Attach { app: release.app.app.clone(), variable, own };
        let mut trial = transaction.clone();
        if trial.add(change.of(&key, Vec::new())).is_ok() {
            *transaction = trial;
        }
    }
}

/// A warning for each attachment that [`attach`] could not make. `restored` is the state after the restore.
pub(super) fn lost_attachments(restored: &ClusterState, content: &Content) -> Vec<String> {
    let mut warnings = Vec::new();
    for service in content.services.values().filter(|service| !service.is_copy) {
        let app = &service.release.app;
        for (variable, key) in missing_attachments(restored, app, &service.release.spec) {
            warnings.push(format!(
                "app {app} cannot get database {key} back as {variable}: after the restore, run \
                 `nodectl db attach {key} -a {app}`"
            ));
        }
    }
    warnings
}

/// The existing databases that `db attach` had given to `spec` and that `app` lacks now, each with its variable.
fn missing_attachments(state: &ClusterState, app: &AppKey, spec: &AppSpec) -> Vec<(String, AppKey)> {
    let mut missing = Vec::new();
    for (variable, name) in &spec.network.attached {
        let key = AppKey { tenant: app.tenant.clone(), app: name.clone() };
        let Some(database) = state.database(&key) else { continue };
        let is_in_manifest = spec.network.databases.iter().any(|entry| {
            entry.database == *name
                && entry.variable.as_deref().unwrap_or(database.engine.variable()) == variable
        });
        if !is_in_manifest && !database.attachments.contains_key(&app.app) {
            missing.push((variable.clone(), key));
        }
    }
    missing
}

/// A warning for each database that the services use.
pub(super) fn omissions(state: &ClusterState, content: &Content) -> Vec<String> {
    let mut used = BTreeSet::new();
    for service in content.services.values() {
        let tenant = &service.release.app.tenant;
        let network = &service.release.spec.network;
        used.extend(
            network.attached.values().map(|name| AppKey { tenant: tenant.clone(), app: name.clone() }),
        );
        let dependencies = network.depends_on.iter().map(|dependency| dependency.key(tenant));
        used.extend(dependencies.filter(|key| key.tenant == *tenant && state.database(key).is_some()));
    }

    let describe = |key: AppKey| match state.database(&key) {
        Some(_) => format!(
            "a project's backup lacks database {key}, which is backed up and restored by itself: see `nodectl db show {key}`"
        ),
        None => format!("a project's backup lacks database {key}, which no longer exists"),
    };
    used.into_iter().map(describe).collect()
}

/// Refuses a copy that would use the original's databases.
pub(super) fn check_copy(state: &ClusterState, content: &Content) -> Result<(), Fault> {
    for (name, service) in &content.services {
        if let Some(database) = first_database(state, &service.release.app.tenant, &service.release.spec) {
            return Err(Fault::Conflict(format!(
                "no copy was made, because its {name} could change the original's data in database {database}: \
                 allow that with --share-databases"
            )));
        }
    }
    Ok(())
}

/// The first database that the manifest names. Those of `db attach` belong to the original's apps, and do not follow.
fn first_database(state: &ClusterState, tenant: &TenantName, spec: &AppSpec) -> Option<AppKey> {
    let network = &spec.network;
    let listed =
        network.databases.iter().map(|it| AppKey { tenant: tenant.clone(), app: it.database.clone() });
    let dependencies = network.depends_on.iter().map(|dependency| dependency.key(tenant));
    listed.chain(dependencies.filter(|key| state.database(key).is_some())).next()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::database::{Database, Engine};
    use nodectl_model::time::Timestamp;
    use nodectl_scheduler::testing::key;
    use std::sync::Arc;

    #[test]
    fn attachment_is_missing_while_its_database_exists_without_it() {
        let mut spec = nodectl_model::manifest::parse("f", "app = 'shop'").unwrap().spec;
        spec.network.attached.insert("URL".to_owned(), key("main").app);
        let mut state = ClusterState::default();
        assert!(missing_attachments(&state, &key("shop"), &spec).is_empty());

        let mut database = Database {
            key: key("main"),
            id: "0".repeat(32),
            engine: Engine::Postgres,
            major: 19,
            members: 1,
            skipped_slots: 0,
            origin: Default::default(),
            set_aside_from: None,
            own: Default::default(),
            masks: Default::default(),
            attachments: Default::default(),
            roles: Default::default(),
            created_at: Timestamp::from_unix_ms(0),
            modified: 0,
        };
        state.databases.insert(key("main"), Arc::new(database.clone()));
        assert_eq!(missing_attachments(&state, &key("shop"), &spec), [("URL".to_owned(), key("main"))]);

        database.attachments.insert(key("shop").app, "URL".to_owned());
        state.databases.insert(key("main"), Arc::new(database));
        assert!(missing_attachments(&state, &key("shop"), &spec).is_empty());
    }

    #[test]
    fn only_a_managed_database_holds_up_a_copy() {
        for (line, expected) in [("databases = ['main']", Some("main")), ("depends_on = ['mail']", None)] {
            let spec = nodectl_model::manifest::parse("f", &format!("app = 'shop'\n{line}")).unwrap().spec;
            let found = first_database(&ClusterState::default(), &TenantName::default_tenant(), &spec);
            assert_eq!(found.map(|key| key.to_string()).as_deref(), expected);
        }
    }
}
