//! Rules for incoming traffic beyond routes: the cluster domain, certificates and public TCP ports.
//! The records are cluster settings; `model::edge` is the form in which a proxy receives them.

pub mod api_callers;
pub mod certificate_set;
pub mod certificates;
pub mod controls;
pub mod dashboard;
pub mod on_demand;
pub mod options;
pub mod serving;
mod udp;

use super::app::AppSpec;
use super::apply::Effects;
use super::cluster::settings::SettingChange;
use super::command::Rejection;
use super::dns::Provider;
use super::edge::{TcpTarget, wildcard_for};
use super::ids::{AppKey, NodeId, TenantName};
use super::internal::tcp_services;
use super::project::common::differing;
use super::project::public_process;
use super::project::routing::implicit_rules;
use super::routes::Rule;
use super::routes::options::TlsMode;
use super::state::ClusterState;
use crate::cluster::records::{ACME_ORDER, CERTIFICATE};
use crate::tenant::hosts::{LOCALHOST, is_under_localhost};
use certificates::{Certificate, OrderRecord, acme_key, order_key};
use options::{IngressOption, LETS_ENCRYPT};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Proxies are updated whenever a setting under this prefix changes.
const PREFIX: &str = "ingress/";
/// Followed by a fingerprint: the keys that may `git push`.
pub const SSH_KEYS: &str = "ingress/ssh-key/";
/// Failed attempts after which the hosts under a wildcard stop waiting for it.
const WILDCARD_ATTEMPTS: u32 = 2;
/// The options on which every app's routing rules depend.
const DOMAIN_OPTIONS: [IngressOption; 2] = [IngressOption::Domain, IngressOption::DomainTls];

/// The ACME directory in use. A development cluster has none unless one is configured.
pub fn acme_directory(state: &ClusterState, has_local_ca: bool) -> Option<&str> {
    IngressOption::AcmeDirectory.get(state).or((!has_local_ca).then_some(LETS_ENCRYPT))
}

/// Whether a CA could validate `host` by connecting to it.
pub fn is_orderable(host: &str) -> bool {
    host != LOCALHOST
        && !is_under_localhost(host)
        && !host.starts_with('*')
        && host.parse::<IpAddr>().is_err()
}

/// Whether the node's health endpoint should turn load balancers away.
pub fn is_draining(state: &ClusterState, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.draining) || state.is_leaving(node)
}

/// Whether the edge configuration of `node` may differ between two states. Costs only their difference.
pub fn edge_differs(old: &ClusterState, new: &ClusterState, node: NodeId) -> bool {
    old.incarnation != new.incarnation
        // The key for sign-in changes with the cluster key that wraps the data key.
        || old.data_key != new.data_key
        || is_draining(old, node) != is_draining(new, node)
        || differing(&old.settings, &new.settings).any(|(key, _)| key.starts_with(PREFIX))
        || crate::sign_in::edge::differs(old, new, node)
        || api_callers::servers_differ(old, new, node)
        || differing(&old.apps, &new.apps).any(|(app, _)| {
            old.public_ports(app) != new.public_ports(app)
                || old.serves_public_ports(app) != new.serves_public_ports(app)
                || old.has_on_demand_route(app) != new.has_on_demand_route(app)
                || old.acme_hosts_of(app) != new.acme_hosts_of(app)
        })
}

pub(super) fn domain_differs(old: &ClusterState, new: &ClusterState) -> bool {
    DOMAIN_OPTIONS.iter().any(|option| option.get(old) != option.get(new))
}

impl ClusterState {
    /// The app's host under the cluster domain with its certificate source, if there is a domain and the app
    /// serves HTTP.
    pub fn domain_host(&self, app: &AppKey, spec: &AppSpec) -> Option<(String, TlsMode)> {
        let domain = IngressOption::Domain.get(self)?;
        public_process(spec)?;
        let host = app.default_host(domain);
        let tls = match IngressOption::DomainTls.get(self) {
            Some("off") => TlsMode::Off,
            Some("manual") => TlsMode::Manual,
            _ => TlsMode::Auto,
        };
        Some((host, tls))
    }

    pub(crate) fn domain_rules(&self, app: &AppKey, spec: &AppSpec) -> Vec<Rule> {
        let Some((host, tls)) = self.domain_host(app, spec) else { return Vec::new() };
        let mut rules = implicit_rules(app, spec, &host);
        rules.iter_mut().for_each(|rule| Arc::make_mut(&mut rule.options).tls = tls);
        rules
    }

    /// The hosts for which an app asks for HTTPS, apart from on-demand names.
    pub fn tls_hosts(&self, app: &AppKey, spec: &AppSpec) -> BTreeSet<(String, TlsMode)> {
        let routes = spec.routes.iter().filter(|route| route.options.ask.is_none());
        let written = routes.filter_map(|route| Some((route.host.clone()?, route.options.tls)));
        written.chain(self.domain_host(app, spec)).filter(|(_, tls)| *tls != TlsMode::Off).collect()
    }

    /// [`Self::tls_hosts`] of all apps, including releases that are still being deployed, and the dashboard.
    pub fn all_tls_hosts(&self) -> BTreeSet<(String, TlsMode)> {
        let specs = self.live_specs();
        let of_apps = specs.iter().flat_map(|(app, spec)| self.tls_hosts(app, spec));
        of_apps.chain(self.dashboard_tls_host()).collect()
    }

    /// [`Self::all_tls_hosts`] of one tenant.
    pub fn tls_hosts_of(&self, tenant: &TenantName) -> BTreeSet<(String, TlsMode)> {
        let all = self.live_specs();
        let specs = all.iter().filter(|(app, _)| app.tenant == *tenant);
        specs.flat_map(|(app, spec)| self.tls_hosts(app, spec)).collect()
    }

    /// The hosts and wildcards that want certificates through ACME, apart from on-demand names.
    pub fn acme_hosts(&self) -> BTreeSet<String> {
        let provider = self.dns_provider();
        let specs = self.live_specs();
        let of_apps = specs.iter().flat_map(|(app, spec)| self.app_acme_hosts(provider.as_ref(), app, spec));

        let is_automatic = IngressOption::DomainTls.get(self).is_none_or(|mode| mode == "auto");
        let domain = IngressOption::Domain.get(self).filter(|_| is_automatic);
        let own = domain.map(|domain| (format!("*.{domain}"), TlsMode::Auto)).into_iter();
        let own = own.chain(self.dashboard_tls_host()).collect();
        of_apps.chain(self.automatic_hosts(provider.as_ref(), &TenantName::default_tenant(), own)).collect()
    }

    /// [`Self::acme_hosts`] of one app or outside service.
    pub fn acme_hosts_of(&self, key: &AppKey) -> BTreeSet<String> {
        if let Some(service) = self.declared_service(key) {
            return self.acme_hosts_for(key, &service.spec());
        }
        let app = self.apps.get(key).filter(|app| !app.removing);
        let releases = app.into_iter().flat_map(|app| self.current_releases(app));
        releases.flat_map(|release| self.acme_hosts_for(key, &release.spec)).collect()
    }

    /// [`Self::acme_hosts`] of one release.
    pub fn acme_hosts_for(&self, app: &AppKey, spec: &AppSpec) -> BTreeSet<String> {
        self.app_acme_hosts(self.dns_provider().as_ref(), app, spec)
    }

    /// `hosts` without those that a wildcard among them covers. While the wildcard's orders keep failing,
    /// each host gets its own certificate, so that a broken DNS provider takes no site down.
    pub fn hosts_to_order(&self, hosts: &BTreeSet<String>) -> BTreeSet<String> {
        let is_failing = |wildcard: &String| {
            self.acme_order(wildcard)
                .is_some_and(|order| order.rejections + order.interruptions >= WILDCARD_ATTEMPTS)
        };
        let working: BTreeSet<&String> =
            hosts.iter().filter(|host| host.starts_with('*') && !is_failing(host)).collect();

        let is_covered =
            |host: &str| wildcard_for(host).is_some_and(|name| name != host && working.contains(&name));
        hosts.iter().filter(|host| !is_covered(host)).cloned().collect()
    }

    fn app_acme_hosts(&self, provider: Option<&Provider>, app: &AppKey, spec: &AppSpec) -> BTreeSet<String> {
        let mut hosts = self.tls_hosts(app, spec);
        hosts.extend(self.domain_host(app, spec).and_then(|(host, tls)| Some((wildcard_for(&host)?, tls))));
        self.automatic_hosts(provider, &app.tenant, hosts)
    }

    /// Selects the hosts that a CA can validate. A wildcard needs dns-01.
    fn automatic_hosts(
        &self,
        provider: Option<&Provider>,
        tenant: &TenantName,
        hosts: BTreeSet<(String, TlsMode)>,
    ) -> BTreeSet<String> {
        let domain = IngressOption::Domain.get(self);
        let is_possible = |host: &str| match host.strip_prefix("*.") {
            Some(parent) => {
                is_orderable(parent) && provider.is_some_and(|it| it.permits(tenant, host, domain))
            }
            None => is_orderable(host),
        };
        let hosts = hosts.into_iter().filter(|(host, tls)| *tls == TlsMode::Auto && is_possible(host));
        hosts.map(|(host, _)| host).collect()
    }

    /// The certificate that ACME issued for `host`, with the CA's advice on its renewal.
    pub fn acme_certificate(&self, host: &str) -> Option<Certificate> {
        let certificate: Certificate = self.readable(&CERTIFICATE, &acme_key(host))?;
        Some(Certificate { advice: certificates::advice(self, host), ..certificate })
    }

    pub fn acme_order(&self, host: &str) -> Option<OrderRecord> {
        self.readable(&ACME_ORDER, &order_key(host))
    }

    /// The public TCP ports of the release that the routing table has for `key`.
    pub fn public_ports(&self, key: &AppKey) -> BTreeMap<u16, TcpTarget> {
        let app = self.apps.get(key).filter(|app| !app.removing);
        let release = app.and_then(|app| self.release(key, app.serving.or(app.target)?));
        let Some((app, release)) = app.zip(release) else { return BTreeMap::new() };
        let publish = |(port, process): (u16, crate::ids::ProcessName)| {
            let of_process = || release.spec.tcp.iter().filter(|tcp| tcp.process == process);
            let service = of_process().find(|tcp| tcp.port == Some(port));
            let public_port = service.or_else(|| of_process().find(|tcp| tcp.port.is_none()))?.public_port?;
            Some((public_port, TcpTarget { app_number: app.number, port }))
        };
        tcp_services(app, &release.spec).into_iter().filter_map(publish).collect()
    }

    /// Refuses a release that would take a public port or a cluster-domain host from another app.
    pub(super) fn check_ingress(&self, key: &AppKey, spec: &AppSpec) -> Result<(), Rejection> {
        let specs = self.live_specs();
        let others = || specs.iter().filter(|(other, _)| *other != key);
        for (kind, port) in claimed_ports(spec) {
            let has_port = |spec: &AppSpec| claimed_ports(spec).any(|it| it == (kind, port));
            let is_rival = |other: &AppKey| !self.may_share_port(key, spec, other, has_port);
            if let Some((other, _)) = others().find(|(other, spec)| has_port(spec) && is_rival(other)) {
                let owner =
                    if other.tenant == key.tenant { format!("app {other}") } else { "another tenant".into() };
                return Err(Rejection::Conflict(format!(
                    "public {kind} {port} belongs to {owner}: choose another"
                )));
            }
        }

        if let Some((host, _)) = self.domain_host(key, spec)
            && let Some((other, _)) = others().find(|(other, spec)| {
                other.tenant == key.tenant && root_hosts(spec).any(|routed| routed == host)
            })
        {
            return Err(domain_conflict(&host, key, other));
        }

        IngressOption::Domain.get(self).map_or(Ok(()), |domain| self.check_domain_routes(domain, key, spec))
    }

    /// Refuses a cluster domain that would give an app a host that another app routes.
    pub fn check_domain(&self, domain: &str) -> Result<(), Rejection> {
        self.check_reservations(domain)?;
        self.live_specs().iter().try_for_each(|(app, spec)| self.check_domain_routes(domain, app, spec))
    }

    fn check_domain_routes(&self, domain: &str, key: &AppKey, spec: &AppSpec) -> Result<(), Rejection> {
        let owner = |host: &str| {
            let app = AppKey::of_default_host(&key.tenant, host, domain)?;
            let app = self.apps.get(&app).filter(|app| app.key != *key && !app.removing)?;
            self.current_releases(app)
                .any(|release| public_process(&release.spec).is_some())
                .then_some(&app.key)
        };
        root_hosts(spec)
            .try_for_each(|host| owner(host).map_or(Ok(()), |owner| Err(domain_conflict(host, owner, key))))
    }

    /// Marks every app as changed if `changes` affect the cluster domain.
    pub(super) fn touch_domain_users(&self, fx: &mut Effects<'_>, changes: &[SettingChange]) {
        if changes.iter().any(|change| DOMAIN_OPTIONS.iter().any(|option| option.key() == change.key)) {
            fx.touched.apps.extend(self.apps.keys().cloned());
        }
    }

    pub(crate) fn live_specs(&self) -> LiveSpecs<'_> {
        LiveSpecs { state: self, outside: self.declared_services().map(|it| (it.key(), it.spec())).collect() }
    }
}

/// Everything that has routes: the apps' current releases, and the outside services.
pub(crate) struct LiveSpecs<'a> {
    state: &'a ClusterState,
    outside: Vec<(AppKey, AppSpec)>,
}

impl LiveSpecs<'_> {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&AppKey, &AppSpec)> {
        let apps = self.state.apps.values().filter(|app| !app.removing);
        let releases = apps.flat_map(|app| self.state.current_releases(app));
        let outside = self.outside.iter().map(|(key, spec)| (key, spec));
        releases.map(|release| (&release.app, &*release.spec)).chain(outside)
    }
}

/// The hosts that `spec` routes as a whole, as opposed to under a path.
fn root_hosts(spec: &AppSpec) -> impl Iterator<Item = &str> {
    spec.routes.iter().filter(|route| route.path == "/").filter_map(|route| route.host.as_deref())
}

/// Each public port, with its kind as messages name it.
pub(crate) fn claimed_ports(spec: &AppSpec) -> impl Iterator<Item = (&'static str, u16)> {
    let tcp = spec.tcp.iter().filter_map(|tcp| Some(("port", tcp.public_port?)));
    let udp = spec.processes.values().flat_map(|process| process.container.public_udp.keys());
    tcp.chain(udp.map(|port| ("UDP port", *port)))
}

fn domain_conflict(host: &str, owner: &AppKey, router: &AppKey) -> Rejection {
    Rejection::Conflict(format!(
        "the cluster domain gives {host} to app {owner}, but app {router} has a route for it: change the route, the app's name or the domain"
    ))
}
