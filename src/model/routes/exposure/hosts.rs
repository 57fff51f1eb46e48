//! Finds the routes that serve a page without the restriction that it has at another host, or in production.
//!
//! A *page* is a path as the process sees it, after any rewrite. A *guard* is a route that restricts one.

use super::overlap::{TenantRoutes, may_overlap, takes_overlap};
use super::protection::access_keys;
use super::{Exposure, Kind};
use crate::ClusterState;
use crate::app::{AppSpec, RouteSpec};
use crate::ids::{AppKey, ProcessName};
use crate::ingress::on_demand::takes_any_name;
use crate::outside::OutsideService;
use crate::project::main_process;
use crate::project::routing::{implicit_rules, in_order, rule};
use crate::routes::path::Template;
use crate::routes::{Rule, path_matches};
use crate::tenant::hosts::LOCALHOST;
use std::collections::BTreeSet;

/// A rule among the others of its host.
struct Placed<'a> {
    rule: &'a Rule,
    earlier: &'a [Rule],
    later: &'a [Rule],
}

/// The pages that `key` restricts at one host and serves at another. The outside services that share their requests
/// with the app restrict the pages of its main process.
pub(super) fn unrestricted_pages(
    state: &ClusterState,
    routes: &TenantRoutes,
    key: &AppKey,
    spec: &AppSpec,
) -> Vec<Exposure> {
    let services: Vec<AppKey> = state.services_sharing_with(key).iter().map(OutsideService::key).collect();
    let is_written = |it: &Placed<'_>| !routes.derived.contains(it.rule);
    // A route without a host applies to every host, so `overlap` has compared it.
    let guards = guards(place(&routes.rules).filter(|it| {
        let app = &it.rule.to.app;
        (app == key || services.contains(app)) && it.rule.host.is_some() && is_written(it)
    }));

    // Otherwise such a route applies only to the default hosts, which inherit the restrictions.
    let takes_any_host = key.tenant.is_default() || spec.routes.iter().any(takes_any_name);
    let own = place(&routes.rules)
        .filter(|it| it.rule.to.app == *key && (takes_any_host || it.rule.host.is_some()) && is_written(it));

    let mut found = Vec::new();
    for route in own {
        for guard in guards.iter().filter(|guard| guard.rule.host != route.rule.host) {
            let guarded =
                if guard.rule.to.app == *key { Some(&guard.rule.to.process) } else { main_process(spec) };
            if guarded.is_some_and(|process| shares_port(spec, route.rule, process, guard.rule)) {
                found.extend(exposure(&route, guard, false));
            }
        }
    }
    found
}

/// The pages that an environment with `spec` serves, although the routes of its `production` restrict them.
pub fn dropped_restrictions(key: &AppKey, spec: &AppSpec, production: &[RouteSpec]) -> Vec<Exposure> {
    let rules_of = |routes: &[RouteSpec]| in_order(routes.iter().map(|route| rule(key, route)).collect());
    let production = rules_of(production);
    let written = rules_of(&spec.routes);
    let default_host = key.default_host(LOCALHOST);
    let derived = implicit_rules(key, spec, &default_host);
    let all = in_order([written.clone(), derived.clone()].concat());

    let mut found = Vec::new();
    for guard in guards(place(&production)) {
        let is_to_page = |rule: &Rule| shares_port(spec, rule, &guard.rule.to.process, guard.rule);
        let mut exposures: Vec<Exposure> = place(&all)
            .filter(|route| is_to_page(route.rule))
            .filter_map(|route| exposure(&route, &guard, true))
            .collect();

        // The default host follows the written routes, so it counts only where they say nothing about the page.
        let is_opened = written.iter().any(|rule| {
            rule.options.open && is_to_page(rule) && path_matches(page_of(rule), page_of(guard.rule))
        });
        if is_opened || exposures.iter().any(|exposure| !derived.contains(&exposure.route)) {
            exposures.retain(|exposure| !derived.contains(&exposure.route));
        }
        found.extend(exposures);
    }
    found
}

/// `rules` are in the order in which a proxy tries them.
fn place(rules: &[Rule]) -> impl Iterator<Item = Placed<'_>> {
    rules.chunk_by(|a, b| a.host == b.host).flat_map(|of_host| {
        (0..of_host.len()).map(move |at| Placed {
            rule: &of_host[at],
            earlier: &of_host[..at],
            later: &of_host[at + 1..],
        })
    })
}

/// The rules that restrict a page. Of the copies that a route has for its hosts, one is enough.
fn guards<'a>(rules: impl Iterator<Item = Placed<'a>>) -> Vec<Placed<'a>> {
    let mut seen = BTreeSet::new();
    let mut guards = Vec::new();
    for placed in rules {
        let Rule { to, path, options, .. } = placed.rule;
        let around = placed.around().map(|rule| &rule.options);
        if options.restricts_access()
            && options.redirect.is_none()
            && seen.insert((to, path, options, around))
        {
            guards.push(placed);
        }
    }
    guards
}

/// Whether `route` forwards to the port of `process` that `guard` does.
fn shares_port(spec: &AppSpec, route: &Rule, process: &ProcessName, guard: &Rule) -> bool {
    let own = spec.processes.get(process).and_then(|process| process.port);
    route.to.process == *process
        && route.options.redirect.is_none()
        && route.options.target_port.or(own) == guard.options.target_port.or(own)
}

fn exposure(route: &Placed<'_>, guard: &Placed<'_>, is_production: bool) -> Option<Exposure> {
    let served = page_of(route.rule);
    let guarded = page_of(guard.rule);
    let page = if path_matches(served, guarded) { guarded } else { served };
    if !path_matches(guarded, page) {
        return None;
    }

    let path = public_path(route.rule, page);
    let is_exposed = !is_decided(route, guard, &path)
        && route.takes(&Rule { path: path.clone(), ..guard.rule.clone() })
        && guard.takes(&Rule { path: public_path(guard.rule, page), ..route.rule.clone() });
    is_exposed.then(|| Exposure {
        route: route.rule.clone(),
        kind: Kind::OtherHost { protected: guard.rule.clone(), path, is_production },
    })
}

/// Whether the owner has restricted or opened `path` at the host of `route`.
fn is_decided(route: &Placed<'_>, guard: &Placed<'_>, path: &str) -> bool {
    let decides = |rule: &&Rule| rule.options.open || rule.options.restricts_access();
    let open_around = || route.around().filter(|rule| rule.options.open);
    let Some(decider) = Some(route.rule).filter(decides).or_else(open_around) else { return false };
    let options = &decider.options;

    // A copy of the route around the guard says no more about the page than its original does.
    let is_wider = decider.path != path || (guard.rule.options.has_conditions() && !options.has_conditions());
    let is_copy = guard.around().is_some_and(|around| {
        around.options.open == options.open
            && !around.options.is_bypassed_by(options)
            && !options.is_bypassed_by(&around.options)
    });
    !(is_wider && is_copy) || access_keys(options, &guard.rule.options).is_empty()
}

/// The path below which the process sees the rule's requests. A pattern could rewrite them to anything.
fn page_of(rule: &Rule) -> &str {
    match &rule.options.rewrite {
        _ if rule.options.strip_prefix => "/",
        Some(target) if rule.options.path_regex.is_none() => Template::parse(target).path,
        _ => &rule.path,
    }
}

/// The path at which clients of the rule request `page`, which is at or below its [`page_of`].
fn public_path(rule: &Rule, page: &str) -> String {
    let rest = page.strip_prefix(page_of(rule).trim_end_matches('/')).unwrap_or_default();
    match rest {
        "" | "/" => rule.path.clone(),
        _ => format!("{}{rest}", rule.path.trim_end_matches('/')),
    }
}

impl<'a> Placed<'a> {
    /// Whether the rule gets some of the requests that `other` would match at its host.
    fn takes(&self, other: &Rule) -> bool {
        !self.earlier.iter().any(|shield| takes_overlap(shield, self.rule, other))
            && may_overlap(self.rule, other)
    }

    /// The rule that would get its requests without it.
    fn around(&self) -> Option<&'a Rule> {
        self.later
            .iter()
            .find(|rule| !rule.options.has_conditions() && path_matches(&rule.path, &self.rule.path))
    }
}
