//! On-demand certificates: the apps that may have a name for which a client asks.
//!
//! A name belongs to the app in its order record, and later to the app in its certificate. Proxies route it
//! to that app's rules for [`rule_host`], unless a route names it.

use super::certificates::{ORDERS, acme_key};
use super::is_orderable;
use super::options::IngressOption;
use crate::ClusterState;
use crate::app::{AppSpec, RouteSpec};
use crate::cluster::records::CERTIFICATE;
use crate::dns::{is_below, is_within};
use crate::ids::{AppKey, TenantName};
use crate::manifest::edit::check_host;
use crate::project::public_process;
use crate::tenant::hosts::overlaps;

/// Followed by the tenant: the time in milliseconds at which its allowance of new names is full again.
pub const ALLOWANCES: &str = "acme/on-demand/";
/// New names per tenant and hour. Let's Encrypt allows an account 100 orders an hour.
pub const DEFAULT_RATE: u64 = 50;
const HOUR_MS: u64 = 3_600_000;

/// An app that may be asked about a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub app: AppKey,
    /// The path at which it is asked.
    pub ask: String,
    /// The name is not the tenant's, so its owner must point it at this app in DNS.
    pub needs_proof: bool,
}

/// The host of the rules that serve an app's on-demand names. No request and no route can have it.
pub fn rule_host(app: &AppKey) -> String {
    format!("(on-demand {})", app.dotted())
}

/// Whether the route serves the customers' domains of its app, whatever their names.
pub(crate) fn takes_any_name(route: &RouteSpec) -> bool {
    route.host.is_none() && route.options.ask.is_some()
}

/// Takes one name from an allowance of `rate` an hour, which may be used all at once. Returns the new time at
/// which the allowance is full; `None` if it is used up.
pub fn take_allowance(full_at_ms: u64, rate: u64, now_ms: u64) -> Option<u64> {
    // A time further ahead dates from before cluster time was set back.
    let full_at_ms = if full_at_ms > now_ms + 2 * HOUR_MS { now_ms } else { full_at_ms.max(now_ms) };
    Some(full_at_ms + HOUR_MS.checked_div(rate)?).filter(|next_ms| *next_ms <= now_ms + HOUR_MS)
}

impl ClusterState {
    /// The app that has `host` as an on-demand name.
    pub fn on_demand_app(&self, host: &str) -> Option<AppKey> {
        let issued = || self.readable(&CERTIFICATE, &acme_key(host))?.app;
        self.acme_order(host).and_then(|order| order.app).or_else(issued)
    }

    pub fn has_on_demand_route(&self, key: &AppKey) -> bool {
        let app = self.apps.get(key).filter(|app| !app.removing);
        let mut releases = app.into_iter().flat_map(|app| self.current_releases(app));
        releases.any(|release| release.spec.routes.iter().any(|route| route.options.ask.is_some()))
    }

    /// The apps to ask about `host`, which comes from any client on the internet.
    pub fn on_demand_candidates(&self, host: &str) -> Vec<Candidate> {
        let is_valid = check_host(host).is_ok_and(|normal| normal == host) && host.contains('.');
        let is_dashboard = self.dashboard_address().is_some_and(|address| address.host == host);
        if !is_valid || !is_orderable(host) || is_dashboard {
            return Vec::new();
        }

        // As in routing, the most specific host decides.
        let specs = self.live_specs();
        let routed = specs.iter().flat_map(|(_, spec)| &spec.routes).filter_map(|it| it.host.as_deref());
        let matching = routed.filter(|routed| overlaps(routed, host));
        let best = matching.max_by_key(|routed| (*routed == host, routed.len()));
        let is_default_host = |(app, spec): (&AppKey, &AppSpec)| {
            self.domain_host(app, spec).is_some_and(|(own, _)| own == host)
        };
        let is_reserved =
            best.is_none() && IngressOption::Domain.get(self).is_some_and(|domain| is_within(host, domain));
        if is_reserved || specs.iter().any(is_default_host) {
            return Vec::new();
        }

        let mut candidates: Vec<Candidate> = Vec::new();
        for (app, spec) in specs.iter().filter(|(_, spec)| public_process(spec).is_some()) {
            let mut routes = spec.routes.iter().filter(|route| route.host.as_deref() == best);
            let Some(ask) = routes.find_map(|route| route.options.ask.clone()) else { continue };
            if candidates.iter().all(|known| known.app != *app) && self.may_claim(&app.tenant, host) {
                let needs_proof = best.is_none() && !app.tenant.is_default();
                candidates.push(Candidate { app: app.clone(), ask, needs_proof });
            }
        }
        candidates
    }

    /// The on-demand names of other tenants that a route or certificate for `pattern` would take.
    pub(crate) fn foreign_on_demand_names(
        &self,
        tenant: &TenantName,
        pattern: &str,
    ) -> Vec<(TenantName, String)> {
        let names: Vec<&str> = match pattern.strip_prefix("*.") {
            None => vec![pattern],
            Some(parent) => {
                let stored = self.settings_under(&acme_key("")).chain(self.settings_under(ORDERS));
                stored.map(|(name, _)| name).filter(|name| is_below(name, parent)).collect()
            }
        };

        let owned = names.into_iter().filter_map(|name| Some((self.on_demand_app(name)?.tenant, name)));
        owned.filter(|(owner, _)| owner != tenant).map(|(owner, name)| (owner, name.to_owned())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowance_can_be_used_at_once_and_returns_evenly() {
        let mut full_at_ms = 0;
        for _ in 0..4 {
            full_at_ms = take_allowance(full_at_ms, 4, 1000).unwrap();
        }

        assert_eq!(take_allowance(full_at_ms, 4, 1000), None);
        assert_eq!(take_allowance(full_at_ms, 4, 999 + HOUR_MS / 4), None);
        assert!(take_allowance(full_at_ms, 4, 1000 + HOUR_MS / 4).is_some());
        assert_eq!(take_allowance(0, 0, 1000), None);
    }
}
