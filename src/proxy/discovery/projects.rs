//! Lookup of the short names by which the apps of a project reach each other. Pure.

use nodectl_model::ids::{AppName, TenantName};
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::instances::address_of;
use nodectl_model::routes::internal::DOMAIN;
use nodectl_model::routes::policy::Caller;
use nodectl_model::routes::project::SERVICE_INDEX;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The addresses in each project, by name.
#[derive(Debug, Default)]
pub struct Projects(BTreeMap<(TenantName, AppName), BTreeMap<Vec<u8>, Ipv4Addr>>);

impl Projects {
    /// A service name wins over another app's alias, and among aliases the first app wins.
    pub fn of(table: &RoutingTable) -> Self {
        let mut projects = Self::default();
        for (key, app) in &table.internal {
            let Some(service) = &app.project else { continue };
            let names = projects.0.entry((key.tenant.clone(), service.project.clone())).or_default();
            let address = address_of(app.number, SERVICE_INDEX);

            for (position, name) in service.names.iter().enumerate() {
                if position == 0 || !names.contains_key(name.as_bytes()) {
                    names.insert(name.clone().into_bytes(), address);
                }
            }
        }
        projects
    }

    /// Looks up a name as it is, and without the search domain that the caller's resolver adds.
    pub fn find(&self, caller: &Caller, labels: &[&[u8]]) -> Option<Ipv4Addr> {
        let project = caller.project.clone()?;
        let names = self.0.get(&(caller.tenant.clone(), project))?;

        let name = labels.join(&b'.');
        let short = name.strip_suffix(DOMAIN.as_bytes()).and_then(|rest| rest.strip_suffix(b"."));
        names.get(&name).or_else(|| names.get(short?)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::super::names::{Found, Names};
    use super::*;
    use nodectl_model::ids::{AppKey, ProcessName};
    use nodectl_model::routes::internal::{self, Internal};
    use nodectl_model::routes::project::ProjectService;
    use std::sync::Arc;

    #[test]
    fn short_names_resolve_only_within_their_project_and_tenant() {
        let mut table = RoutingTable::default();
        for (number, (tenant, app, project, names)) in (1..).zip([
            ("default", "shop-cache", Some("shop"), "cache db kv.local"),
            ("default", "shop-db", Some("shop"), "db my_db"),
            ("default", "wiki-db", Some("wiki"), "db"),
            ("default", "db", None, ""),
            ("other", "shop-db", Some("shop"), "db"),
        ]) {
            let service = project.map(|project| ProjectService {
                project: AppName::new(project).unwrap(),
                names: names.split(' ').map(str::to_owned).collect(),
                process: ProcessName::new("web").unwrap(),
                port: None,
            });
            let key = AppKey { tenant: TenantName::new(tenant).unwrap(), app: AppName::new(app).unwrap() };
            table
                .internal
                .insert(key, Internal { number, project: service.map(Arc::new), ..Internal::default() });
        }

        let service = |number| Some(Found::Address(address_of(number, SERVICE_INDEX)));
        for (tenant, project, name, expected) in [
            ("default", Some("shop"), "db.internal", service(2)),
            ("default", Some("shop"), "my_db", service(2)),
            ("default", Some("shop"), "kv.local", service(1)),
            ("default", Some("wiki"), "db.internal", service(3)),
            ("other", Some("shop"), "db.internal", service(5)),
            ("default", None, "db.internal", Some(Found::Address(internal::address_of(4)))),
            ("default", Some("wiki"), "cache.internal", Some(Found::Nothing)),
            ("default", Some("wiki"), "kv.local", None),
        ] {
            let project = project.map(|name| AppName::new(name).unwrap());
            let caller = Caller { project, ..Caller::of_tenant(TenantName::new(tenant).unwrap()) };
            let labels: Vec<Vec<u8>> = name.split('.').map(Vec::from).collect();
            assert_eq!(Names::of(&table).find(Some(&caller), &labels), expected, "{name} for {caller:?}");
        }
    }
}
