//! Declares and removes outside services, and keeps their names, routes and shares consistent with the apps'.

use super::{Declaration, OutsideService, RECORDS, Route, Server, guard, record_key, status_key};
use crate::ClusterState;
use crate::app::secret::named;
use crate::app::{AppSpec, RouteSpec};
use crate::cluster::features::LEVEL_9;
use crate::cluster::records::{OUTSIDE_SERVICE, OUTSIDE_STATUS};
use crate::cluster::settings::SettingChange;
use crate::command::Rejection;
use crate::ids::AppKey;
use crate::project::main_process;
use crate::routes::options::TlsMode;
use crate::tenant::network::allowance_prefix;

/// In the cluster. Each deploy reads them all.
const SERVICES_MAX: usize = 200;

impl ClusterState {
    /// The changes that create or replace a service. `found` has the servers of its new addresses.
    ///
    /// # Errors
    /// The declaration is invalid, or the guard refuses a server. `apply` finds the conflicts with others.
    pub fn plan_declare_service(
        &self,
        key: &AppKey,
        declaration: Declaration,
        found: Vec<Server>,
    ) -> Result<Vec<SettingChange>, Rejection> {
        let routes = declaration.check()?;
        for server in &found {
            guard::check_server(self, &declaration, server.address)
                .map_err(|reason| server.refusal(&reason))?;
        }

        let addresses = declaration.parse_addresses()?;
        let mut status = self.outside_status(key);
        status.servers.retain(|server| addresses.contains(&server.source));
        status.servers.retain(|server| found.iter().all(|new| new.source != server.source));
        status.servers.extend(found);
        let names: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        status.lookup_errors.retain(|name, _| names.contains(name));

        let record = record_key(key);
        let (number, created_at_ms) = match self.read(&OUTSIDE_SERVICE, &record)? {
            Some(old) if old.declaration.tcp_port().is_some() && declaration.tcp_port().is_none() => {
                return Err(Rejection::Conflict(format!(
                    "{key} is a TCP service, and cannot become an HTTP service: keep its TCP port, or remove \
                     the service first"
                )));
            }
            Some(old) => (old.number, old.created_at_ms),
            None => (self.allot_number(key)?, self.now.unix_ms),
        };
        // A change of the share or of the addresses closes nothing.
        let keeps_former_routes =
            self.declared_service(key).is_some_and(|old| old.routes == routes && !old.protects_pages);
        let service = OutsideService {
            protects_pages: self.feature_level >= LEVEL_9 && !keeps_former_routes,
            tenant: key.tenant.clone(),
            name: key.app.clone(),
            number,
            created_at_ms,
            declaration,
            routes,
        };
        let version = self.setting_version(&record);
        Ok(vec![
            OUTSIDE_SERVICE.set(record, &service).if_version(version),
            OUTSIDE_STATUS.set(status_key(key), &status),
        ])
    }

    /// The changes that remove a service with its allowances, so that a reused name inherits nothing.
    ///
    /// # Errors
    /// Apps depend on it. Without `force`, also if its app would lose requests.
    pub fn plan_remove_service(
        &self,
        service: &OutsideService,
        force: bool,
    ) -> Result<Vec<SettingChange>, Rejection> {
        let key = service.key();
        let dependents = self.dependents_of(&key);
        if !dependents.is_empty() {
            return Err(Rejection::Conflict(format!(
                "outside service {key} is a dependency of {}: deploy them without it in depends_on first",
                named(&dependents)
            )));
        }
        if !force {
            self.check_app_takes_over(service)?;
        }

        let record = record_key(&key);
        let version = self.setting_version(&record);
        let mut changes =
            vec![SettingChange::remove(record).if_version(version), SettingChange::remove(status_key(&key))];
        let allowances = allowance_prefix(&key);
        for (source, _) in self.settings_under(&allowances) {
            changes.push(SettingChange::remove(format!("{allowances}{source}")));
        }
        Ok(changes)
    }

    /// Refuses a service's record that conflicts with the state. Ignores other settings.
    pub(crate) fn check_service_record(&self, setting: &str, value: &str) -> Result<(), Rejection> {
        if !setting.starts_with(RECORDS) {
            return Ok(());
        }
        let service: OutsideService =
            serde_json::from_str(value).map_err(|_| Rejection::Invalid(format!("{setting} is malformed")))?;
        let key = service.key();
        if !self.has_tenant(&key.tenant) {
            return Err(Rejection::NotFound(format!("there is no tenant {}", key.tenant)));
        }
        if !self.is_declared_service(&key) {
            self.check_new_service(&service)?;
        }
        self.check_share(&service)?;

        let mut spec = service.spec();
        spec.takes_routes_from.extend(service.app().map(|app| app.app));
        self.check_hosts(&key, &spec)
    }

    /// Refuses the routes that belong to an outside service, unless it names `key` as its app.
    pub(crate) fn check_routes_of_services(&self, key: &AppKey, spec: &AppSpec) -> Result<(), Rejection> {
        for service in self.declared_services_of(&key.tenant) {
            if service.name == key.app || service.declaration.app == key.app.as_str() {
                continue;
            }
            if let Some(route) = service.routes.iter().find(|route| same_routes(spec, route).next().is_some())
            {
                return Err(Rejection::Conflict(format!(
                    "the route {0} belongs to outside service {1}: choose another host or path; to move it to an \
                     app, an administrator runs `nodectl ingress outside set {1} --app APP`",
                    route.name(),
                    service.name
                )));
            }
        }
        Ok(())
    }

    /// Refuses to remove an app that has a share. The requests would return to a server that may be outdated.
    pub(crate) fn check_has_no_share(&self, app: &AppKey) -> Result<(), Rejection> {
        match self.services_sharing_with(app).iter().find(|it| it.declaration.app_percent > 0) {
            None => Ok(()),
            Some(OutsideService { name, declaration, .. }) => Err(Rejection::Conflict(format!(
                "app {app} gets {}% of the requests of outside service {name}: an administrator must first run \
                 `nodectl ingress outside set {name} --app-percent 0`",
                declaration.app_percent
            ))),
        }
    }

    fn check_new_service(&self, service: &OutsideService) -> Result<(), Rejection> {
        let key = service.key();
        let problem = if self.app(&key).is_some() || !self.services_sharing_with(&key).is_empty() {
            format!("{key} is the name of an app: choose another for the outside service")
        } else if self.declared_service_keys().count() >= SERVICES_MAX {
            format!("the limit is {SERVICES_MAX} outside services")
        } else if self.allot_number(&key)? != service.number {
            "the apps were changed concurrently: try again".to_owned()
        } else {
            return Ok(());
        };
        Err(Rejection::Conflict(problem))
    }

    /// With no share, the app need not exist: its first release may already have the service's routes.
    fn check_share(&self, service: &OutsideService) -> Result<(), Rejection> {
        let Some(app) = service.app() else { return Ok(()) };
        if app.app == service.name || self.is_declared_service(&app) || self.database(&app).is_some() {
            return Err(Rejection::Invalid(format!(
                "{app} is an outside service or a database: name an app"
            )));
        }
        if service.declaration.app_percent > 0 && self.served_spec(&app).and_then(main_process).is_none() {
            return Err(Rejection::Conflict(format!(
                "app {app} cannot take a share, because it has no working release with a port: deploy it first"
            )));
        }
        Ok(())
    }

    /// The end of a move must neither take the site down, nor drop its HTTPS or its access restrictions.
    fn check_app_takes_over(&self, service: &OutsideService) -> Result<(), Rejection> {
        let Some(app) = service.app().filter(|_| service.declaration.app_percent > 0) else { return Ok(()) };
        let Some(spec) = self.served_spec(&app) else { return Ok(()) };

        for route in &service.routes {
            let is_as_strict = |own: &RouteSpec| {
                (own.options.restricts_access() || !route.options.restricts_access())
                    && (own.options.tls != TlsMode::Off || route.options.tls == TlsMode::Off)
            };
            if !same_routes(spec, route).any(is_as_strict) {
                return Err(Rejection::Conflict(format!(
                    "app {app} lacks the route {}, or its tls or access restriction: add it to the manifest and \
                     deploy, or remove the service anyway with --force",
                    route.name()
                )));
            }
        }
        Ok(())
    }

    fn served_spec(&self, key: &AppKey) -> Option<&AppSpec> {
        let app = self.app(key).filter(|app| !app.removing)?;
        self.release(key, app.serving?).map(|release| &*release.spec)
    }
}

fn same_routes<'a>(spec: &'a AppSpec, route: &'a Route) -> impl Iterator<Item = &'a RouteSpec> {
    spec.routes.iter().filter(move |other| route.is_at(other.host.as_deref(), &other.path))
}
