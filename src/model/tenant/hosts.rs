//! Host ownership: the default hosts of apps, and the hosts that a tenant may route or certify.
//!
//! Claims are derived, not stored. A tenant claims the hosts of its uploaded certificates, and those
//! that its apps route in the serving, target or last deployed release, and its on-demand names.
//! Under `localhost` and the
//! cluster domain, hosts are reserved: `*.TENANT.DOMAIN` for that tenant, the rest for the default one.

use super::handover::{contains, is_exclusive};
use crate::ClusterState;
use crate::app::{App, AppSpec, RouteSpec};
use crate::cluster::records::CERTIFICATE;
use crate::command::Rejection;
use crate::ids::{AppKey, AppName, DeploymentId, TenantName};
use crate::ingress::certificates::{Certificate, TENANT_CERTIFICATES, tenant_key};
use crate::ingress::options::IngressOption;
use crate::project::public_process;
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::IpAddr;

pub const LOCALHOST: &str = "localhost";

/// Whether `host` is a name such as `shop.localhost`, which answers only clients on private networks.
#[inline]
pub fn is_under_localhost(host: &str) -> bool {
    host.ends_with(".localhost")
}
/// Keeps one tenant from using up the cluster's settings.
pub const CERTIFICATES_MAX: usize = 500;

impl AppKey {
    /// `shop` in the default tenant, else `shop.billing`. Unique, because names have no dots.
    pub fn dotted(&self) -> String {
        if self.tenant.is_default() { self.app.to_string() } else { format!("{}.{}", self.app, self.tenant) }
    }

    /// The host that the app gets under `domain` without a route.
    pub fn default_host(&self, domain: &str) -> String {
        format!("{}.{domain}", self.dotted())
    }

    /// The app of `tenant` that would have `host` as its default host under `domain`.
    pub(crate) fn of_default_host(tenant: &TenantName, host: &str, domain: &str) -> Option<Self> {
        let app = AppName::new(host.split_once('.')?.0).ok()?;
        Some(Self { tenant: tenant.clone(), app }).filter(|key| key.default_host(domain) == host)
    }
}

impl ClusterState {
    /// Refuses a release whose hosts, paths or public ports belong to another tenant or app.
    pub fn check_routes(&self, key: &AppKey, spec: &AppSpec) -> Result<(), Rejection> {
        if self.is_declared_service(key) {
            return Err(Rejection::Conflict(format!(
                "{key} is the name of an outside service: choose another"
            )));
        }
        self.check_hosts(key, spec)
    }

    /// The part of [`Self::check_routes`] that applies to outside services too.
    pub(crate) fn check_hosts(&self, key: &AppKey, spec: &AppSpec) -> Result<(), Rejection> {
        let domain = IngressOption::Domain.get(self);
        self.check_app_avoids_dashboard(key, spec)?;
        self.check_default_hosts(key, spec, domain)?;
        self.check_claims(&key.tenant, routed_hosts(spec))?;
        self.check_ingress(key, spec)?;
        self.check_routes_of_services(key, spec)?;
        spec.routes.iter().try_for_each(|route| self.check_route_in_tenant(key, spec, route))
    }

    /// Refuses a tenant's certificate for hosts that the tenant may not claim. Ignores other settings.
    pub(crate) fn check_certificate_claim(&self, key: &str, value: &str) -> Result<(), Rejection> {
        let Some(name) = key.strip_prefix(TENANT_CERTIFICATES) else { return Ok(()) };
        let tenant = certificate_tenant(name).filter(|tenant| self.has_tenant(tenant));
        let tenant = tenant
            .ok_or_else(|| Rejection::NotFound(format!("the tenant of certificate {name} does not exist")))?;

        let uploads = self.settings_under(&tenant_key(&tenant, ""));
        if self.setting(key).is_none() && uploads.count() >= CERTIFICATES_MAX {
            return Err(Rejection::Conflict(format!(
                "tenant {tenant} has reached the limit of {CERTIFICATES_MAX} uploaded certificates: remove \
                 unused ones (see `nodectl ingress cert ls`)"
            )));
        }

        let certificate: Certificate = serde_json::from_str(value)
            .map_err(|_| Rejection::Invalid(format!("certificate {name} is malformed")))?;
        self.check_certificate_avoids_dashboard(&certificate.hosts)?;
        self.check_claims(&tenant, certificate.hosts.iter().map(String::as_str))
    }

    /// Refuses a cluster domain that would reserve a claimed host for another tenant.
    pub(crate) fn check_reservations(&self, domain: &str) -> Result<(), Rejection> {
        let refusal = |tenant: &TenantName, host: &str, problem: String| {
            Rejection::Conflict(format!("tenant {tenant} uses {host}, but with this domain {problem}"))
        };

        let is_affected = |host: &str| is_under(host, domain) || covers(host, domain);
        let defaults = self.apps.keys().map(|key| (key.tenant.clone(), key.default_host(LOCALHOST)));
        let mut hosts =
            self.claims(|_| true).into_iter().chain(defaults).filter(|(_, host)| is_affected(host));
        hosts.try_for_each(|(tenant, host)| {
            self.check_reservation(&tenant, &host, Some(domain))
                .map_err(|problem| refusal(&tenant, &host, problem))
        })
    }

    /// The hosts that `tenant` claims, and the default hosts of its apps.
    pub fn hosts_of(&self, tenant: &TenantName) -> BTreeSet<String> {
        let domain = IngressOption::Domain.get(self);
        let defaults = self.apps_of(tenant).flat_map(|app| default_hosts(&app.key, domain));
        self.claims(|owner| owner == tenant).into_iter().map(|(_, host)| host).chain(defaults).collect()
    }

    /// Whether a route of `key` for `host` could take requests from another app or a service of its tenant.
    pub fn is_host_shared(&self, key: &AppKey, host: Option<&str>) -> bool {
        for service in self.declared_services_of(&key.tenant) {
            let is_routed = service.routes.iter().any(|it| host.is_some_and(|host| overlaps(host, &it.host)));
            if is_routed && service.declaration.app != key.app.as_str() {
                return true;
            }
        }

        let domain = IngressOption::Domain.get(self);
        self.apps_of(&key.tenant).filter(|app| app.key != *key).any(|app| {
            let mut routes = self.claiming_specs(app).flat_map(|spec| &spec.routes);
            let Some(host) = host else {
                return key.tenant.is_default() && routes.any(|route| route.host.is_none());
            };
            routes.filter_map(|route| route.host.as_deref()).any(|other| overlaps(host, other))
                || default_hosts(&app.key, domain).iter().any(|other| overlaps(host, other))
        })
    }

    /// Whether `TENANT.DOMAIN` or a host under it is in use, so that a tenant of this name would sit beside it.
    pub(super) fn is_subdomain_in_use(&self, tenant: &TenantName) -> bool {
        let domain = IngressOption::Domain.get(self);
        let mut hosts: Vec<String> = self.claims(|_| true).into_iter().map(|(_, host)| host).collect();
        hosts.extend(self.dashboard_address().map(|dashboard| dashboard.host));
        let default = TenantName::default_tenant();
        hosts.extend(self.apps_of(&default).flat_map(|app| default_hosts(&app.key, domain)));

        domains(domain).any(|domain| {
            let subdomain = format!("{tenant}.{domain}");
            hosts.iter().any(|host| *host == subdomain || is_under(host, &subdomain))
        })
    }

    /// Another tenant's route can be older than the tenant that its host is now reserved for.
    fn check_default_hosts(
        &self,
        key: &AppKey,
        spec: &AppSpec,
        domain: Option<&str>,
    ) -> Result<(), Rejection> {
        if key.tenant.is_default() || public_process(spec).is_none() {
            return Ok(());
        }

        let foreign = self.claims(|owner| *owner != key.tenant);
        for host in default_hosts(key, domain) {
            if self.check_claim(&key.tenant, &host, &foreign).is_err() {
                return Err(Rejection::Conflict(format!(
                    "app {key} would get the host {host}, which another tenant uses: ask an administrator to free it"
                )));
            }
        }

        Ok(())
    }

    fn check_claims<'a>(
        &self,
        tenant: &TenantName,
        hosts: impl Iterator<Item = &'a str>,
    ) -> Result<(), Rejection> {
        let foreign = LazyCell::new(|| self.claims(|owner| owner != tenant));
        let own = LazyCell::new(|| self.claims(|owner| owner == tenant));
        for host in hosts {
            let on_demand = |()| self.check_claim(tenant, host, &self.foreign_on_demand_names(tenant, host));
            // A claim stays valid when a new tenant's reservation covers it.
            if let Err(problem) = self.check_claim(tenant, host, &foreign).and_then(on_demand)
                && !own.iter().any(|(_, claimed)| claimed == host)
            {
                return Err(Rejection::Conflict(problem));
            }
        }

        Ok(())
    }

    /// Whether `host` is neither reserved for another tenant nor claimed by one.
    pub(crate) fn may_claim(&self, tenant: &TenantName, host: &str) -> bool {
        self.check_claim(tenant, host, &self.claims(|owner| owner != tenant)).is_ok()
    }

    /// The error names neither the other tenant nor its hosts.
    fn check_claim(&self, tenant: &TenantName, host: &str, foreign: &Claims) -> Result<(), String> {
        let domain = IngressOption::Domain.get(self);
        self.check_reservation(tenant, host, domain)?;

        // A wildcard of the default tenant, such as `*.DOMAIN`, excludes the other tenants' subdomains.
        let is_rival =
            |other: &str| self.subdomain_owner(other, domain) == self.subdomain_owner(host, domain);
        if !foreign.iter().any(|(_, other)| overlaps(host, other) && is_rival(other)) {
            return Ok(());
        }

        Err(if host.starts_with('*') {
            format!("the wildcard {host} overlaps hosts of another tenant: list your hosts instead")
        } else {
            format!("the host {host} belongs to another tenant: choose another")
        })
    }

    fn check_reservation(&self, tenant: &TenantName, host: &str, domain: Option<&str>) -> Result<(), String> {
        let owner = self.subdomain_owner(host, domain);
        if tenant.is_default() {
            return match owner {
                Some(_) => Err(format!("the host {host} is reserved for another tenant")),
                None => Ok(()),
            };
        }
        if owner.as_ref() == Some(tenant) {
            return Ok(());
        }
        if host == LOCALHOST || host.parse::<IpAddr>().is_ok() {
            return Err(format!(
                "the host {host} is an address of the nodes, which only the default tenant may use"
            ));
        }

        match domains(domain).find(|domain| is_under(host, domain) || covers(host, domain)) {
            Some(domain) => Err(format!(
                "the host {host} is reserved: under {domain}, tenant {tenant} may use only names that end in .{tenant}.{domain}"
            )),
            None => Ok(()),
        }
    }

    /// The tenant, other than the default one, for a host under `TENANT.DOMAIN` or `TENANT.localhost`.
    fn subdomain_owner(&self, host: &str, domain: Option<&str>) -> Option<TenantName> {
        let labels = domains(domain).find_map(|domain| host.strip_suffix(domain)?.strip_suffix('.'))?;
        let tenant = TenantName::new(labels.rsplit_once('.')?.1).ok()?;
        (!tenant.is_default() && self.has_tenant(&tenant)).then_some(tenant)
    }

    fn claims(&self, is_selected: impl Fn(&TenantName) -> bool) -> Claims {
        let mut claims = Claims::new();
        for app in self.apps.values().filter(|app| is_selected(&app.key.tenant)) {
            let hosts = self.claiming_specs(app).flat_map(routed_hosts);
            claims.extend(hosts.map(|host| (app.key.tenant.clone(), host.to_owned())));
        }

        for service in self.declared_services().filter(|service| is_selected(&service.tenant)) {
            claims.extend(service.routes.iter().map(|route| (service.tenant.clone(), route.host.clone())));
        }

        for (name, setting) in self.settings_under(TENANT_CERTIFICATES) {
            let Some(tenant) = certificate_tenant(name).filter(&is_selected) else { continue };
            let hosts = setting.readable(&CERTIFICATE).unwrap_or_default().hosts;
            claims.extend(hosts.into_iter().map(|host| (tenant.clone(), host)));
        }

        claims
    }

    /// The last deployment counts even if it failed, so that the host is still free for the next attempt.
    fn claiming_specs<'a>(&'a self, app: &'a App) -> impl Iterator<Item = &'a AppSpec> {
        let ids = (app.key.clone(), DeploymentId(0))..=(app.key.clone(), DeploymentId(u64::MAX));
        let last = self.deployments.range(ids).next_back();
        let last = last.and_then(|(_, deployment)| self.release(&app.key, deployment.release));
        self.current_releases(app).chain(last).map(|release| &*release.spec)
    }

    /// Within a tenant, a host and path belong to one app.
    fn check_route_in_tenant(
        &self,
        key: &AppKey,
        spec: &AppSpec,
        route: &RouteSpec,
    ) -> Result<(), Rejection> {
        let name = || format!("{}{}", route.host.as_deref().unwrap_or("*"), route.path);
        if !spec.processes.contains_key(&route.process) {
            return Err(Rejection::Invalid(format!(
                "the route {} targets process {:?}, which the app does not have",
                name(),
                route.process.as_str()
            )));
        }
        if let Some(host) = &route.host
            && let Some(owner) = AppKey::of_default_host(&key.tenant, host, LOCALHOST)
            && owner != *key
            && self.apps.contains_key(&owner)
        {
            return Err(Rejection::Conflict(format!(
                "the host {host} belongs to app {owner}: choose another for the route"
            )));
        }

        if !is_exclusive(key, route) || self.may_keep_route(key, route) {
            return Ok(());
        }

        let is_rival = |other: &AppKey| other != key && !spec.takes_routes_from.contains(&other.app);
        let others = self.apps_of(&key.tenant).filter(|app| is_rival(&app.key));
        let mut releases = others.flat_map(|app| self.current_releases(app));
        match releases.find(|release| contains(&release.spec, route)) {
            Some(release) => Err(Rejection::Conflict(format!(
                "the route {} belongs to app {}: choose another host or path, or remove it there",
                name(),
                release.app
            ))),
            None => Ok(()),
        }
    }
}

/// Hosts and wildcards, each with its tenant.
type Claims = Vec<(TenantName, String)>;

pub(super) fn routed_hosts(spec: &AppSpec) -> impl Iterator<Item = &str> {
    spec.routes.iter().filter_map(|route| route.host.as_deref())
}

pub(super) fn default_hosts(key: &AppKey, domain: Option<&str>) -> Vec<String> {
    domains(domain).map(|domain| key.default_host(domain)).collect()
}

/// The cluster domain comes first, because it may be under `localhost`.
fn domains(domain: Option<&str>) -> impl Iterator<Item = &str> {
    domain.into_iter().chain([LOCALHOST])
}

/// `name` is `TENANT/NAME`.
fn certificate_tenant(name: &str) -> Option<TenantName> {
    TenantName::new(name.split_once('/')?.0).ok()
}

fn is_under(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|labels| labels.ends_with('.'))
}

/// Whether `pattern` is a wildcard that matches `host`, at any depth as in routes.
fn covers(pattern: &str, host: &str) -> bool {
    pattern.strip_prefix("*.").is_some_and(|parent| is_under(host, parent))
}

/// Whether some request could match both hosts or wildcards.
pub(crate) fn overlaps(one: &str, other: &str) -> bool {
    one == other || covers(one, other) || covers(other, one)
}
