//! Outside services that an administrator declares: servers to which the proxies forward HTTP requests or TCP
//! connections.
//!
//! ```text
//! Declaration ─ change.rs ─► OutsideService ─┐
//!                                            ├─ guard.rs ─► project::outside ─► routing tables
//! the leader's lookups and checks ─► Status ─┘
//! ```
//! A service shares its tenant's names, hosts and network policy with the apps. Proxies get only IP addresses that
//! have passed the guard, and never resolve a name.

mod change;
mod declaration;
pub mod guard;

pub use declaration::{Address, Declaration};

use crate::ClusterState;
use crate::app::{AppSpec, ProcessSpec, RouteSpec};
use crate::cluster::records::{OUTSIDE_SERVICE, OUTSIDE_STATUS};
use crate::cluster::services::parse_app;
use crate::command::Rejection;
use crate::ids::{AppKey, AppName, ProcessName, TenantName};
use crate::routes::internal::HTTP_PORT;
use crate::routes::options::RouteOptions;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// Followed by `TENANT/NAME`. It is under `ingress/`, because its routes need certificates.
pub const RECORDS: &str = "ingress/outside/";
/// Followed by `TENANT/NAME`.
pub const STATUSES: &str = "outside-status/";

/// The stored form of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutsideService {
    pub tenant: TenantName,
    pub name: AppName,
    /// Determines its internal address, as an app's number does.
    pub number: u16,
    pub created_at_ms: u64,
    pub declaration: Declaration,
    /// Parsed once, so that `apply` does not depend on the version of the manifest parser.
    pub routes: Vec<Route>,
    /// As for [a release](crate::app::edit::Metadata::protects_pages).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protects_pages: bool,
}

/// A route for one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    pub host: String,
    pub path: String,
    #[serde(with = "options_as_text")]
    pub options: Arc<RouteOptions>,
}

/// The results of the latest lookups and health checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub servers: Vec<Server>,
    /// By declared address. Such an address keeps the servers of its last successful lookup.
    pub lookup_errors: BTreeMap<String, String>,
}

/// One IP address of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The declared address that it comes from.
    pub source: Address,
    pub address: SocketAddr,
    /// The reason that it is unhealthy.
    pub error: Option<String>,
    /// Its node has reported that nodectl itself listens there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_own_port: bool,
}

impl OutsideService {
    pub fn key(&self) -> AppKey {
        AppKey { tenant: self.tenant.clone(), app: self.name.clone() }
    }

    /// The app that shares its requests.
    pub fn app(&self) -> Option<AppKey> {
        Some(AppKey { tenant: self.tenant.clone(), app: AppName::new(&self.declaration.app).ok()? })
    }

    /// The service as an app without default hosts, for the rules about hosts and certificates.
    pub fn spec(&self) -> AppSpec {
        let mut spec = spec_of(&self.routes);
        Arc::make_mut(&mut spec.metadata).protects_pages = self.protects_pages;
        spec
    }
}

/// [`OutsideService::spec`] of a service with these routes.
pub fn spec_of(routes: &[Route]) -> AppSpec {
    let route = |route: &Route| RouteSpec {
        host: Some(route.host.clone()),
        path: route.path.clone(),
        process: process(),
        options: Arc::clone(&route.options),
    };
    let mut spec = AppSpec { routes: routes.iter().map(route).collect(), ..AppSpec::default() };
    spec.processes.insert(process(), ProcessSpec { port: Some(HTTP_PORT), ..ProcessSpec::default() });
    spec.network.is_private = true;
    spec
}

impl Server {
    /// The error for a declaration that has this server.
    pub fn refusal(&self, reason: &dyn std::error::Error) -> Rejection {
        let is_name = self.source.to_string() != self.address.to_string();
        let resolved = if is_name { format!(" ({})", self.address.ip()) } else { String::new() };
        Rejection::Invalid(format!("{}{resolved} cannot be an outside service: {reason}", self.source))
    }
}

impl Route {
    pub fn name(&self) -> String {
        format!("{}{}", self.host, self.path)
    }

    pub(crate) fn is_at(&self, host: Option<&str>, path: &str) -> bool {
        host == Some(self.host.as_str()) && path == self.path
    }
}

/// The name of a service's only process in routing tables and metrics.
pub fn process() -> ProcessName {
    ProcessName::new("outside").expect("a DNS label")
}

pub fn record_key(key: &AppKey) -> String {
    format!("{RECORDS}{}/{}", key.tenant, key.app)
}

pub fn status_key(key: &AppKey) -> String {
    format!("{STATUSES}{}/{}", key.tenant, key.app)
}

impl ClusterState {
    pub fn is_declared_service(&self, key: &AppKey) -> bool {
        self.setting(&record_key(key)).is_some()
    }

    /// `None` also while its record is unreadable, which `cluster show` reports.
    pub fn declared_service(&self, key: &AppKey) -> Option<OutsideService> {
        self.readable(&OUTSIDE_SERVICE, &record_key(key))
    }

    pub fn declared_service_keys(&self) -> impl Iterator<Item = AppKey> {
        self.settings_under(RECORDS).filter_map(|(name, _)| parse_app(name))
    }

    pub fn declared_services(&self) -> impl Iterator<Item = OutsideService> {
        self.settings_under(RECORDS).filter_map(|(_, setting)| setting.readable(&OUTSIDE_SERVICE))
    }

    pub fn declared_services_of(&self, tenant: &TenantName) -> Vec<OutsideService> {
        let records = self.settings_under(&format!("{RECORDS}{tenant}/"));
        records.filter_map(|(_, setting)| setting.readable(&OUTSIDE_SERVICE)).collect()
    }

    /// The services that share their requests with `app`. Parses no other record, since it runs for every app.
    pub fn services_sharing_with(&self, app: &AppKey) -> Vec<OutsideService> {
        let field = format!("\"app\":\"{}\"", app.app);
        let records = self.settings_under(&format!("{RECORDS}{}/", app.tenant));
        let naming = records.filter(|(_, setting)| setting.value.contains(&field));
        naming.filter_map(|(_, setting)| setting.readable(&OUTSIDE_SERVICE)).collect()
    }

    /// Empty while the record is unreadable, until the leader replaces it.
    pub fn outside_status(&self, key: &AppKey) -> Status {
        self.readable(&OUTSIDE_STATUS, &status_key(key)).unwrap_or_default()
    }

    /// The servers that get requests. If none is healthy, all do: the fault may be in the leader's network alone.
    pub fn usable_servers(&self, service: &OutsideService) -> Vec<Server> {
        let is_allowed = |server: &Server| {
            !server.is_own_port && guard::check_server(self, &service.declaration, server.address).is_ok()
        };
        let mut servers = self.outside_status(&service.key()).servers;
        servers.retain(|server| !self.is_rehearsal() && is_allowed(server));
        if servers.iter().any(|server| server.error.is_none()) {
            servers.retain(|server| server.error.is_none());
        }
        servers
    }

    /// One line for each failed lookup and each unhealthy server.
    pub fn outside_problems(&self, key: &AppKey) -> Vec<String> {
        let Status { servers, lookup_errors } = self.outside_status(key);
        let unhealthy = servers.into_iter().filter_map(|it| Some((it.address.to_string(), it.error?)));
        lookup_errors.into_iter().chain(unhealthy).map(|(name, error)| format!("{name}: {error}")).collect()
    }
}

/// Text omits the defaults, and keeps a header named `app` from following an app's rename.
mod options_as_text {
    use crate::routes::options::RouteOptions;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};
    use std::sync::Arc;

    pub fn serialize<S: Serializer>(options: &Arc<RouteOptions>, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&options.encode())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<RouteOptions>, D::Error> {
        RouteOptions::decode(&String::deserialize(from)?).map_err(D::Error::custom)
    }
}
