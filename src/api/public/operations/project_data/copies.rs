//! Refuses a copy of a project that would use the original's managed databases, unless the caller consents.

use super::content::Content;
use crate::Fault;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::ids::{AppKey, TenantName};

/// A project's backup has no managed database, so a copy gets the original's.
pub(super) fn check_databases(state: &ClusterState, content: &Content) -> Result<(), Fault> {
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

    #[test]
    fn only_a_managed_database_holds_up_a_copy() {
        for (line, expected) in [("databases = ['main']", Some("main")), ("depends_on = ['mail']", None)] {
            let spec = nodectl_model::manifest::parse("f", &format!("app = 'shop'\n{line}")).unwrap().spec;
            let found = first_database(&ClusterState::default(), &TenantName::default_tenant(), &spec);
            assert_eq!(found.map(|key| key.to_string()).as_deref(), expected);
        }
    }
}
