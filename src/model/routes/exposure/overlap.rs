//! Finds the routes of a tenant that take requests from a route with more protection.

use super::protection::{is_https_key, missing_keys};
use super::{Exposure, Kind};
use crate::ClusterState;
use crate::app::AppSpec;
use crate::ids::AppKey;
use crate::ingress::options::IngressOption;
use crate::project::main_process;
use crate::project::routing::{implicit_rules, in_order, rule};
use crate::routes::matcher::host_matches;
use crate::routes::options::{RouteOptions, ValueMatch};
use crate::routes::pages::covers_suffixes;
use crate::routes::{Rule, path_matches};
use crate::tenant::handover::is_exclusive;
use crate::tenant::hosts::LOCALHOST;
use std::collections::{BTreeMap, BTreeSet};

/// The routes of a tenant's apps and outside services.
pub(super) struct TenantRoutes {
    /// In the order in which a proxy tries them.
    pub rules: Vec<Rule>,
    /// Those among them that belong to a default host, and that nobody wrote.
    pub derived: BTreeSet<Rule>,
}

impl TenantRoutes {
    /// With `spec` in place of the present routes of `key`.
    pub fn new(state: &ClusterState, key: &AppKey, spec: &AppSpec) -> Self {
        let services: Vec<_> =
            state.declared_services_of(&key.tenant).iter().map(|it| (it.key(), it.spec())).collect();
        let mut specs: BTreeMap<&AppKey, &AppSpec> = services.iter().map(|(key, spec)| (key, spec)).collect();
        for app in state.apps_of(&key.tenant).filter(|app| !app.removing) {
            specs.extend(state.active_release(app).map(|release| (&app.key, &*release.spec)));
        }
        specs.insert(key, spec);

        let mut rules = Vec::new();
        for (&app, &spec) in &specs {
            let routes = spec.routes.iter().filter(|route| app == key || is_exclusive(app, route));
            rules.extend(routes.map(|route| rule(app, route)));
        }

        // A default host matters only if a route names it too.
        let hosts: BTreeSet<&str> = rules.iter().filter_map(|rule| rule.host.as_deref()).collect();
        let domain = IngressOption::Domain.get(state);
        let mut derived = Vec::new();
        for (&app, &spec) in &specs {
            let local_host = app.default_host(LOCALHOST);
            if hosts.contains(local_host.as_str()) {
                derived.extend(implicit_rules(app, &state.with_outside_restrictions(app, spec), &local_host));
            }
            if domain.is_some_and(|domain| hosts.contains(app.default_host(domain).as_str())) {
                derived.extend(state.domain_rules(app, &state.with_outside_restrictions(app, spec)));
            }
        }

        rules.extend(derived.iter().cloned());
        Self { rules: in_order(rules), derived: derived.into_iter().collect() }
    }

    /// The bypasses in which `key`, which has `spec`, is on either side.
    pub fn bypasses(&self, key: &AppKey, spec: &AppSpec) -> Vec<Exposure> {
        let names_one_host = |rule: &Rule| rule.host.as_ref().is_some_and(|host| !host.starts_with('*'));
        let first_wildcard = self.rules.partition_point(names_one_host);

        let mut found = Vec::new();
        let mut end = 0;
        for of_host in self.rules.chunk_by(|a, b| a.host == b.host) {
            end += of_host.len();
            let of_wider_hosts = &self.rules[end.max(first_wildcard)..];
            for (position, route) in of_host.iter().enumerate() {
                // A redirect serves nothing of the app.
                if route.options.open || route.options.redirect.is_some() || self.derived.contains(route) {
                    continue;
                }

                let mut models = self.overtaken(of_host, position, of_wider_hosts);
                if route.host.is_none() && route.to.app == *key && !is_below_open_route(route, of_host) {
                    models.extend(self.rules.iter().filter(|model| is_way_around(route, model, spec)));
                }
                if route.path.contains('.') {
                    models.extend(of_host.iter().filter(|model| is_suffix_of(route, model)));
                }
                models.retain(|model| route.to.app == *key || model.to.app == *key);
                found.extend(models.into_iter().find_map(|model| bypass(route, model)));
            }
        }
        found
    }

    /// The later rules from which the rule at `position` of a host takes requests.
    fn overtaken<'a>(
        &self,
        of_host: &'a [Rule],
        position: usize,
        of_wider_hosts: &'a [Rule],
    ) -> Vec<&'a Rule> {
        let route = &of_host[position];
        let has_whole_host = of_host.iter().any(|rule| rule.path == "/" && !rule.options.has_conditions());
        let applies = |other: &&Rule| match (&route.host, &other.host) {
            (_, None) => route.host.is_none() || other.to.app == route.to.app,
            (None, Some(_)) => false,
            // A host with a route for `/` is a site of its own, beside another app's wildcard.
            (Some(host), Some(wildcard)) => {
                host_matches(Some(wildcard), host) && (other.to.app == route.to.app || !has_whole_host)
            }
        };
        // Two apps have the same route only while one hands it over.
        let is_handed_over = |other: &Rule| {
            other.to.app != route.to.app && other.path == route.path && !self.derived.contains(other)
        };
        let same_host = of_host[position + 1..].iter().filter(|other| !is_handed_over(other));

        // The requests that these take never reach `route`, or would be open without it.
        let mut shields: Vec<&Rule> = of_host[..position].iter().collect();
        let mut overtaken = Vec::new();
        for other in same_host.chain(of_wider_hosts.iter().filter(applies)) {
            if may_overlap(route, other) && !shields.iter().any(|shield| takes_overlap(shield, route, other))
            {
                overtaken.push(other);
            }
            if other.options.open {
                shields.push(other);
            }
        }
        overtaken
    }
}

fn bypass(route: &Rule, model: &Rule) -> Option<Exposure> {
    // Certificates belong to hosts, and on-demand names have HTTPS on all routes without a host.
    let shares_certificate = match (&route.host, &model.host) {
        (Some(_), Some(_)) => true,
        (None, None) => model.options.ask.is_none(),
        _ => false,
    };
    let mut keys = missing_keys(&route.options, &model.options);
    keys.retain(|key| shares_certificate || !is_https_key(key));

    let exposure =
        |keys| Exposure { route: route.clone(), kind: Kind::Bypass { protected: model.clone(), keys } };
    (!keys.is_empty()).then(|| exposure(keys))
}

/// Whether `route`, which has no host, serves a part of `model` under other host names, such as the default hosts.
fn is_way_around(route: &Rule, model: &Rule, spec: &AppSpec) -> bool {
    let is_narrower = path_matches(&model.path, &route.path)
        && (route.path != model.path || route.options.has_conditions());
    model.host.is_some()
        && model.to.app == route.to.app
        && (model.to == route.to || Some(&model.to.process) == main_process(spec))
        && is_narrower
        && may_overlap(route, model)
}

/// Whether `route` is for the path of `model` with a suffix, such as `/admin.json`.
fn is_suffix_of(route: &Rule, model: &Rule) -> bool {
    let rest = route.path.strip_prefix(model.path.trim_end_matches('/'));
    route.to == model.to
        && rest.is_some_and(|rest| rest.starts_with('.'))
        && covers_suffixes(&model.path, &model.options)
}

fn is_below_open_route(route: &Rule, of_host: &[Rule]) -> bool {
    of_host.iter().any(|other| other.options.open && takes_overlap(other, route, route))
}

/// Whether `rule` matches every request that both `a` and `b` match.
pub(super) fn takes_overlap(rule: &Rule, a: &Rule, b: &Rule) -> bool {
    let options = &rule.options;
    let has_conditions_of = |other: &Rule| options.has_same_conditions(&other.options);
    (path_matches(&rule.path, &a.path) || path_matches(&rule.path, &b.path))
        && options.percent.is_none()
        && (!options.has_conditions() || has_conditions_of(a) || has_conditions_of(b))
}

/// False only if no request to a common host can match both rules.
pub(super) fn may_overlap(a: &Rule, b: &Rule) -> bool {
    let (a_start, b_start) = (path_start(a), path_start(b));
    (path_matches(&a.path, &b.path) || path_matches(&b.path, &a.path))
        && (a_start.starts_with(&b_start) || b_start.starts_with(&a_start))
        && conditions_may_overlap(&a.options, &b.options)
}

fn conditions_may_overlap(a: &RouteOptions, b: &RouteOptions) -> bool {
    let share = |a: &[String], b: &[String], fit: fn(&str, &str) -> bool| {
        a.is_empty() || b.is_empty() || a.iter().any(|a| b.iter().any(|b| fit(a, b) || fit(b, a)))
    };
    // Two lists of values do not exclude each other, because a request can repeat a header or a parameter.
    let exclude = |a: &BTreeMap<String, ValueMatch>, b: &BTreeMap<String, ValueMatch>| {
        let is_absent = |wanted: &ValueMatch| *wanted == ValueMatch::Absent;
        a.iter().any(|(name, a)| b.get(name).is_some_and(|b| is_absent(a) != is_absent(b)))
    };

    share(&a.methods, &b.methods, |a, b| a == b || (a == "GET" && b == "HEAD"))
        && share(&a.path_suffix, &b.path_suffix, |a, b| a.ends_with(b))
        && !exclude(&a.headers, &b.headers)
        && !exclude(&a.query, &b.query)
}

/// The text with which all of the rule's paths begin, in lower case.
fn path_start(rule: &Rule) -> String {
    let literal = rule.options.path_regex.as_deref().map_or("", literal_start);
    let longer = if literal.len() > rule.path.len() { literal } else { &rule.path };
    longer.to_ascii_lowercase()
}

/// The text that an anchored pattern such as `(?i)^/admin` begins with. Empty if that is not obvious.
fn literal_start(pattern: &str) -> &str {
    let Some(rest) = pattern.trim_start_matches("(?i)").strip_prefix('^') else { return "" };
    let mut depth = 0;
    for character in rest.chars() {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            '|' if depth <= 0 => return "",
            _ => {}
        }
    }

    let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && !"/-_".contains(c)).unwrap_or(rest.len());
    let is_last_optional = rest[end..].starts_with(['?', '*', '{']);
    &rest[..end.saturating_sub(usize::from(is_last_optional))]
}
