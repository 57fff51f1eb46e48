//! Describes ingress to operators: an app's URLs, and the state of certificates with its reason. Pure.

use super::limits::Usage;
use crate::IngressStatus;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::cluster::records::ACME_ORDER;
use nodectl_model::edge::{covers, wildcard_for};
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::ingress::certificates::{Certificate, CertificateIndex, ORDERS};
use nodectl_model::ingress::on_demand::DEFAULT_RATE;
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::ingress::{acme_directory, is_orderable};
use nodectl_model::project::public_process;
use nodectl_model::routes::options::TlsMode;
use nodectl_model::tenant::hosts::LOCALHOST;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, OnceLock, PoisonError};

pub(crate) struct IngressReport<'a> {
    state: &'a ClusterState,
    /// Parsed on first use, so that an app's status does not pay for other tenants' certificates.
    uploads: Mutex<BTreeMap<TenantName, CertificateIndex>>,
    /// Found on first use, because it takes a look at every app.
    acme_hosts: OnceLock<BTreeSet<String>>,
    http_port: Option<u16>,
    node: IngressStatus,
    now_ms: u64,
}

impl<'a> IngressReport<'a> {
    /// The ports are those of the node that answers.
    pub fn new(state: &'a ClusterState, http_port: Option<u16>, node: IngressStatus, now: Timestamp) -> Self {
        Self {
            state,
            uploads: Mutex::default(),
            acme_hosts: OnceLock::new(),
            http_port,
            node,
            now_ms: now.unix_ms,
        }
    }

    /// The app's own host (under the cluster domain, else under `localhost`), then its routes.
    pub fn urls(&self, app: &AppKey, spec: &AppSpec) -> Vec<String> {
        let Some(http_port) = self.http_port else { return Vec::new() };
        let url = |host: &str, tls: TlsMode, path: &str| {
            let has_certificate =
                self.covering(&app.tenant, host).iter().any(|it| it.not_after_ms > self.now_ms);
            match self.node.https_port.filter(|_| tls != TlsMode::Off || has_certificate) {
                Some(443) => format!("https://{host}{path}"),
                Some(port) => format!("https://{host}:{port}{path}"),
                None if http_port == 80 => format!("http://{host}{path}"),
                None => format!("http://{host}:{http_port}{path}"),
            }
        };

        let (own, own_tls) =
            self.state.domain_host(app, spec).unwrap_or((app.default_host(LOCALHOST), TlsMode::Off));
        let mut candidates = Vec::new();
        if public_process(spec).is_some() {
            candidates.push(url(&own, own_tls, "/"));
            candidates.extend(self.node.has_local_ca.then(|| url(&own, TlsMode::Auto, "/")));
        }

        for route in spec.routes.iter().filter(|route| route.options.redirect.is_none()) {
            match &route.host {
                Some(host) if host.starts_with('*') => {}
                Some(host) => candidates.push(url(host, route.options.tls, &route.path)),
                None => candidates.push(url(&own, own_tls, &route.path)),
            }
        }

        let tcp_host = app.default_host(IngressOption::Domain.get(self.state).unwrap_or(LOCALHOST));
        candidates
            .extend(spec.tcp.iter().filter_map(|tcp| Some(format!("tcp://{tcp_host}:{}", tcp.public_port?))));

        let mut seen = BTreeSet::new();
        candidates.retain(|url| seen.insert(url.clone()));
        candidates
    }

    /// One sentence for each closed port, and each certificate that is absent, expired or failing to renew,
    /// and one if sign-in cannot work.
    pub fn problems(&self, app: &AppKey, spec: &AppSpec) -> Vec<String> {
        let problem = |(host, tls): (String, TlsMode)| {
            let (status, detail) = self.host_problem(&host, tls, &self.covering(&app.tenant, &host))?;
            Some(format!("the certificate for {host} is {status}: {detail}"))
        };
        let closed =
            spec.tcp.iter().filter_map(|tcp| self.node.closed_ports.get_key_value(&tcp.public_port?));
        let closed =
            closed.map(|(port, cause)| format!("public port {port} is closed on this node: {cause}"));

        self.state
            .tls_hosts(app, spec)
            .into_iter()
            .filter_map(problem)
            .chain(closed)
            .chain(self.sign_in_problem(app, spec))
            .chain(self.on_demand_problem(spec))
            .collect()
    }

    /// The certificate source for a new domain: an uploaded certificate, else one that can be issued.
    pub fn default_tls(&self, tenant: &TenantName, host: &str) -> TlsMode {
        let is_uploaded =
            self.covering(tenant, host).iter().any(|certificate| certificate.directory.is_none());
        // With this option, a proxy in front of the cluster ends TLS.
        let is_wanted = IngressOption::DomainTls.get(self.state) != Some("off");
        let domain = IngressOption::Domain.get(self.state);
        let has_dns =
            self.state.dns_provider().is_some_and(|provider| provider.permits(tenant, host, domain));
        match self.node.https_port {
            Some(_) if is_uploaded => TlsMode::Manual,
            Some(_) if is_wanted && host.starts_with('*') && has_dns => TlsMode::Auto,
            Some(_) if is_wanted && is_orderable(host) && host.contains('.') => TlsMode::Auto,
            _ => TlsMode::Off,
        }
    }

    /// `valid`, or the host's problem in one word. Empty without TLS.
    pub fn certificate_status(&self, tenant: &TenantName, host: &str, tls: TlsMode) -> &'static str {
        if tls == TlsMode::Off {
            return "";
        }
        self.host_problem(host, tls, &self.covering(tenant, host)).map_or("valid", |(status, _)| status)
    }

    fn on_demand_problem(&self, spec: &AppSpec) -> Option<String> {
        spec.routes.iter().find(|route| route.options.ask.is_some())?;
        let advice = if self.directory().is_none() {
            "a development cluster needs `nodectl ingress set --acme-directory URL`"
        } else if public_process(spec).is_none() {
            "the app has no public process that could be asked"
        } else {
            return None;
        };
        Some(format!("on-demand names get no certificates: {advice}"))
    }

    fn sign_in_problem(&self, app: &AppKey, spec: &AppSpec) -> Option<String> {
        let mut routes = spec.routes.iter().filter(|route| route.options.sign_in.is_some()).peekable();
        routes.peek()?;
        if self.state.identity_provider().is_none() {
            let advice = "an administrator must first run `nodectl user oidc set`";
            return Some(format!("routes with sign_in refuse every request: {advice}"));
        }

        // A load balancer may end TLS.
        if self.node.has_local_ca || IngressOption::TrustedProxies.get(self.state).is_some() {
            return None;
        }
        let secured = self.state.tls_hosts(app, spec);
        let host = routes.filter_map(|route| route.host.as_deref()).find(|host| {
            secured.iter().all(|(other, _)| other.as_str() != *host)
                && self.covering(&app.tenant, host).is_empty()
        })?;
        Some(format!("sign_in needs HTTPS, but {host} has no certificate: add tls = \"auto\" to its route"))
    }

    /// The CA's rate limits that the cluster is close to or above.
    pub fn limit_warnings(&self) -> Vec<String> {
        let Some(directory) = self.directory() else { return Vec::new() };
        Usage::of(self.state, &self.state.acme_hosts(), directory, self.now_ms).warnings()
    }

    /// [`Self::limit_warnings`] for the certificates that a deploy of `spec` still needs.
    pub fn limit_warnings_for(&self, app: &AppKey, spec: &AppSpec) -> Vec<String> {
        let mut needed = self.state.acme_hosts_for(app, spec);
        needed.retain(|host| self.covering(&app.tenant, host).is_empty());
        let Some(directory) = self.directory().filter(|_| !needed.is_empty()) else { return Vec::new() };

        let hosts = &self.state.acme_hosts() | &needed;
        Usage::of(self.state, &hosts, directory, self.now_ms).warnings_for(&needed)
    }

    /// The stored certificates, then the hosts that have none.
    pub fn certificates(&self) -> Vec<v1::CertificateView> {
        let index = CertificateIndex::of(self.state);
        let stored = index.all().map(|(name, certificate)| self.stored(name, certificate));
        let wildcards = self.acme_hosts().iter().filter(|host| host.starts_with('*'));
        let mut hosts = self.state.all_tls_hosts();
        hosts.extend(wildcards.map(|host| (host.clone(), TlsMode::Auto)).chain(self.on_demand_orders(None)));
        stored.chain(self.waiting(&index, hosts)).collect()
    }

    /// [`Self::certificates`] for one tenant. A certificate of the cluster may also name hosts of other
    /// tenants, so it appears with only the names that serve this one.
    pub fn certificates_of(&self, tenant: &TenantName) -> Vec<v1::CertificateView> {
        let (index, hosts) = (CertificateIndex::of(self.state), self.state.hosts_of(tenant));
        let stored = index.all().filter_map(|(name, certificate)| {
            if let Some((owner, name)) = name.split_once('/') {
                return (owner == tenant.as_str()).then(|| self.stored(name, certificate));
            }
            if let Some(app) = &certificate.app {
                return (app.tenant == *tenant).then(|| self.stored(name, certificate));
            }
            let mut names = certificate.hosts.clone();
            names.retain(|name| hosts.iter().any(|host| covers(std::slice::from_ref(name), host)));
            let first = names.first()?.clone();
            Some(v1::CertificateView { name: first, hosts: names, ..self.stored(name, certificate) })
        });

        let mut waiting = self.state.tls_hosts_of(tenant);
        waiting.extend(self.on_demand_orders(Some(tenant)));
        stored.chain(self.waiting(&index, waiting)).collect()
    }

    /// The on-demand names with an order, of one tenant or of all.
    fn on_demand_orders(&self, tenant: Option<&TenantName>) -> Vec<(String, TlsMode)> {
        let orders = self.state.settings_under(ORDERS);
        let apps = orders.filter_map(|(host, setting)| Some((host, setting.readable(&ACME_ORDER)?.app?)));
        let selected = apps.filter(|(_, app)| tenant.is_none_or(|tenant| app.tenant == *tenant));
        selected.map(|(host, _)| (host.to_owned(), TlsMode::Auto)).collect()
    }

    fn acme_hosts(&self) -> &BTreeSet<String> {
        self.acme_hosts.get_or_init(|| self.state.acme_hosts())
    }

    fn waiting(
        &self,
        index: &CertificateIndex,
        hosts: BTreeSet<(String, TlsMode)>,
    ) -> Vec<v1::CertificateView> {
        let hosts = hosts.into_iter().filter(|(host, _)| index.covering(host).next().is_none());
        let waiting = hosts.filter_map(|(host, tls)| {
            let (status, detail) = self.host_problem(&host, tls, &[])?;
            Some(v1::CertificateView {
                name: host.clone(),
                hosts: vec![host],
                source: source(tls == TlsMode::Auto),
                status: status.into(),
                detail,
                ..Default::default()
            })
        });

        waiting.collect()
    }

    pub fn stored(&self, name: &str, certificate: &Certificate) -> v1::CertificateView {
        let is_renewing = certificate.directory.is_some() && self.state.acme_order(name).is_some();
        let status = if certificate.not_after_ms <= self.now_ms {
            "expired"
        } else if is_renewing {
            "renewing"
        } else if certificate.renew_at_ms() <= self.now_ms {
            "expiring"
        } else {
            "valid"
        };

        let mut detail = if is_renewing { self.order_progress(name) } else { String::new() };
        let explanation = certificate.advice.as_ref().and_then(|advice| advice.explanation_url.as_ref());
        if let Some(url) = explanation.filter(|_| is_renewing) {
            detail = format!("{detail}; the CA explains the renewal at {url}");
        }

        v1::CertificateView {
            name: name.to_owned(),
            hosts: certificate.hosts.clone(),
            source: source(certificate.directory.is_some()),
            status: status.into(),
            issuer: certificate.issuer.clone(),
            not_after_ms: Some(certificate.not_after_ms),
            renew_at_ms: certificate.directory.is_some().then(|| certificate.renew_at_ms()),
            detail,
        }
    }

    /// Every option with its effective value.
    pub fn options(&self) -> BTreeMap<String, String> {
        let rate = DEFAULT_RATE.to_string();
        let default = |option| match option {
            IngressOption::DomainTls | IngressOption::DashboardTls | IngressOption::AcmeChallenge => "auto",
            IngressOption::ProxyProtocol => "off",
            IngressOption::OnDemandRate => rate.as_str(),
            IngressOption::AcmeDirectory => self.directory().unwrap_or_default(),
            _ => "",
        };
        let entry = |option: IngressOption| {
            (option.name().to_owned(), option.get(self.state).unwrap_or(default(option)).to_owned())
        };
        IngressOption::ALL.into_iter().map(entry).collect()
    }

    pub(super) fn directory(&self) -> Option<&str> {
        acme_directory(self.state, self.node.has_local_ca)
    }

    /// The certificates that serve a host of `tenant`.
    fn covering(&self, tenant: &TenantName, host: &str) -> Vec<Certificate> {
        let mut uploads = self.uploads.lock().unwrap_or_else(PoisonError::into_inner);
        let index =
            uploads.entry(tenant.clone()).or_insert_with(|| CertificateIndex::of_uploads(self.state, tenant));
        let wildcard = wildcard_for(host)
            .filter(|name| name != host)
            .and_then(|name| self.state.acme_certificate(&name));
        index.covering(host).cloned().chain(self.state.acme_certificate(host)).chain(wildcard).collect()
    }

    fn host_problem(
        &self,
        host: &str,
        tls: TlsMode,
        covering: &[Certificate],
    ) -> Option<(&'static str, String)> {
        let is_possible =
            if host.starts_with('*') { self.acme_hosts().contains(host) } else { is_orderable(host) };
        let is_ordered = tls == TlsMode::Auto && is_possible && self.directory().is_some();
        // A host without an order of its own waits for the wildcard above it.
        let has_order = |name: &str| self.state.acme_order(name).is_some();
        let ordered = wildcard_for(host).filter(|name| !has_order(host) && has_order(name));
        let ordered = ordered.as_deref().unwrap_or(host);

        let needs_action =
            !is_ordered || self.state.acme_order(ordered).is_some_and(|order| order.last_error.is_some());
        let is_near_expiry = covering.iter().all(|certificate| certificate.renew_at_ms() <= self.now_ms);
        let status = match covering.iter().map(|certificate| certificate.not_after_ms).max() {
            None if is_ordered => "pending",
            None if self.node.has_local_ca => return None,
            None => "missing",
            Some(at) if at <= self.now_ms => "expired",
            Some(_) if is_near_expiry && needs_action => "expiring",
            Some(_) => return None,
        };
        let detail = match tls {
            _ if is_ordered => self.order_progress(ordered),
            TlsMode::Auto if host.starts_with('*') => {
                "a wildcard needs a DNS provider that this tenant may use for it, which an administrator sets \
                 with `nodectl ingress dns set`; or upload one with `nodectl ingress cert add`"
                    .into()
            }
            _ => "upload one with `nodectl ingress cert add`".into(),
        };
        Some((status, detail))
    }

    fn order_progress(&self, host: &str) -> String {
        let order = self.state.acme_order(host).unwrap_or_default();
        let wait_s = order.retry_at_ms.saturating_sub(self.now_ms).div_ceil(1000);
        let wait = if wait_s < 120 { format!("{wait_s} s") } else { format!("{} min", wait_s / 60) };
        match order.errors() {
            Some(error) if wait_s == 0 => format!("{error}; trying again now"),
            Some(error) => {
                format!("{error}; next attempt in {wait}, or run `nodectl ingress cert renew {host}`")
            }
            None if order.url.is_some() => "waiting for the CA to validate the host".into(),
            None => format!("ordering it from {}", self.directory().unwrap_or("the CA")),
        }
    }
}

fn source(is_acme: bool) -> String {
    if is_acme { "acme" } else { "manual" }.to_owned()
}
