//! The names that the DNS provider points at the nodes, or may validate through dns-01.

use super::records::name_key;
use super::{Provider, ancestors, is_below};
use crate::ClusterState;
use crate::edge::wildcard_for;
use crate::ids::TenantName;
use crate::ingress::options::IngressOption;
use std::collections::{BTreeMap, BTreeSet};

/// Each name costs the provider a few requests whenever a node fails.
pub const NAMES_PER_TENANT_MAX: usize = 200;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Names {
    pub wanted: BTreeSet<String>,
    /// Beyond [`NAMES_PER_TENANT_MAX`].
    pub skipped: BTreeSet<String>,
    /// Hosts that rely on a wildcard, each with the domain of that wildcard. One that others' records hide from
    /// it gets a [`NameRecord`](super::records::NameRecord), and is `wanted` from then on.
    pub covered: BTreeMap<String, String>,
}

impl ClusterState {
    /// The names that get A and AAAA records.
    pub fn dns_names(&self, provider: &Provider) -> Names {
        if !provider.keeps_addresses {
            return Names::default();
        }

        let domain = IngressOption::Domain.get(self).filter(|domain| provider.zone_of(domain).is_some());
        let validates_all = IngressOption::AcmeChallenge.get(self) == Some("dns-01");
        let mut by_tenant: BTreeMap<TenantName, BTreeSet<String>> = BTreeMap::new();
        let hosts = self.dns_hosts(provider);
        for (tenant, host) in &hosts {
            let names = by_tenant.entry(tenant.clone()).or_default();
            let Some(domain) = domain.filter(|domain| is_below(host, domain)) else {
                names.insert(host.clone());
                continue;
            };

            let has_wildcard = wildcard_for(host).is_some_and(|name| hosts.contains(&(tenant.clone(), name)));
            if host.starts_with('*') || (validates_all && !has_wildcard) {
                names.extend(shadowed_names(host, domain));
            }
        }

        let mut all = Names::default();
        let mut under_domain = self.hosts_under_domain(provider, &hosts, domain);
        let mut covered = Vec::new();
        for (tenant, names) in by_tenant {
            let others = under_domain.remove(&tenant).unwrap_or_default();
            let (hidden, rest): (Vec<String>, Vec<String>) =
                others.difference(&names).cloned().partition(|host| self.setting(&name_key(host)).is_some());
            if names.len() + hidden.len() < NAMES_PER_TENANT_MAX {
                covered.extend(rest);
            }

            // Wildcards sort first, so they are the last to be skipped.
            let mut names = names.into_iter().chain(hidden);
            all.wanted.extend(names.by_ref().take(NAMES_PER_TENANT_MAX));
            all.skipped.extend(names);
        }

        for host in covered.iter().filter(|host| !all.wanted.contains(*host)) {
            let parent = ancestors(host).skip(1).find(|parent| all.wanted.contains(&format!("*.{parent}")));
            all.covered.extend(parent.map(|parent| (host.clone(), parent.to_owned())));
        }
        all
    }

    /// Whether the provider may prove control of `host` to a CA.
    pub fn may_validate_by_dns(&self, host: &str) -> bool {
        self.dns_provider().is_some_and(|provider| self.dns_hosts(&provider).iter().any(|(_, it)| it == host))
    }

    /// Each tenant's routed and default hosts under the cluster domain, without wildcards.
    fn hosts_under_domain(
        &self,
        provider: &Provider,
        routed: &BTreeSet<(TenantName, String)>,
        domain: Option<&str>,
    ) -> BTreeMap<TenantName, BTreeSet<String>> {
        let specs = self.live_specs();
        let defaults =
            specs.iter().filter_map(|(app, spec)| Some((app.tenant.clone(), self.domain_host(app, spec)?.0)));

        let mut by_tenant: BTreeMap<TenantName, BTreeSet<String>> = BTreeMap::new();
        for (tenant, host) in routed.iter().cloned().chain(defaults) {
            let is_under = domain.is_some_and(|domain| is_below(&host, domain));
            if is_under && !host.starts_with('*') && provider.permits(&tenant, &host, domain) {
                by_tenant.entry(tenant).or_default().insert(host);
            }
        }
        by_tenant
    }

    /// The hosts and wildcards in use that the provider permits, each with its tenant.
    fn dns_hosts(&self, provider: &Provider) -> BTreeSet<(TenantName, String)> {
        let domain = IngressOption::Domain.get(self);
        let dashboard = self.dashboard_address().map(|address| address.host);
        let own = domain.map(|domain| format!("*.{domain}")).into_iter().chain(dashboard);
        let mut hosts: BTreeSet<_> = own.map(|host| (TenantName::default_tenant(), host)).collect();

        for (app, spec) in self.live_specs().iter() {
            let routed = spec.routes.iter().filter_map(|route| route.host.clone());
            let wildcard = self.domain_host(app, spec).and_then(|(host, _)| wildcard_for(&host));
            hosts.extend(routed.chain(wildcard).map(|host| (app.tenant.clone(), host)));
        }

        hosts.retain(|(tenant, host)| provider.permits(tenant, host, domain));
        hosts
    }
}

/// `host`, and the names for which `*.DOMAIN` stops answering once `host` or its dns-01 challenge exists.
/// A wildcard applies neither to a name that has records below it, nor below that name (RFC 4592 §2.2).
fn shadowed_names<'a>(host: &'a str, domain: &'a str) -> impl Iterator<Item = String> {
    let between = ancestors(host.trim_start_matches("*.")).take_while(move |name| *name != domain);
    between.flat_map(|name| [name.to_owned(), format!("*.{name}")]).chain([host.to_owned()])
}
