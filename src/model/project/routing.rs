//! Derives routing rules from an app's routes, and orders the rules of all apps.

use super::public_process;
use crate::app::{AppSpec, RouteSpec};
use crate::ids::{AppKey, ProcessKey, ProcessName};
use crate::ingress::on_demand::{rule_host, takes_any_name};
use crate::routes::options::{RouteOptions, TlsMode};
use crate::routes::{Rule, path_matches};
use crate::tenant::handover::is_exclusive;
use crate::tenant::hosts::LOCALHOST;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Returns an app's rules in manifest order, followed by those for `APP.localhost`.
///
/// A route without a host matches any host in the default tenant, and only the app's own hosts in the others.
pub fn rules(key: &AppKey, spec: &AppSpec) -> Vec<Rule> {
    let written = spec.routes.iter().filter(|route| is_exclusive(key, route));
    let implicit = implicit_rules(key, spec, &key.default_host(LOCALHOST));
    written.map(|route| rule(key, route)).chain(implicit).chain(on_demand_rules(key, spec)).collect()
}

/// Returns the rules for the app's on-demand names. All routes without a host apply to them, so that such a
/// name is no way around one with access restrictions.
fn on_demand_rules(key: &AppKey, spec: &AppSpec) -> Vec<Rule> {
    let Some(on_demand) = spec.routes.iter().find(|route| takes_any_name(route)) else { return Vec::new() };
    let secured = |route: &RouteSpec| {
        let mut options = (*route.options).clone();
        options.tls = TlsMode::Auto;
        options.https_redirect = options.https_redirect.or(on_demand.options.https_redirect);
        Rule { host: Some(rule_host(key)), options: Arc::new(options), ..rule(key, route) }
    };
    spec.routes.iter().filter(|route| route.host.is_none()).map(secured).collect()
}

/// Returns the rules for a host that the app gets without a route, such as `APP.localhost`.
///
/// Any client can name that host, so it must not be a way around the access restrictions of the app's routes.
pub(crate) fn implicit_rules(key: &AppKey, spec: &AppSpec, host: &str) -> Vec<Rule> {
    let Some(main) = public_process(spec) else { return Vec::new() };
    let written = || spec.routes.iter().filter(|route| route.host.as_deref() == Some(host));

    let mut rules = match written().find(|route| is_catch_all(route)) {
        None => implicit_rules_to(key, spec, host, main),
        // The owner has a route for the whole host, and it inherits only the restricted paths below that.
        Some(whole) if spec.metadata.protects_pages && inherits_restrictions(spec, whole, main) => {
            let is_written = |rule: &Rule| {
                written()
                    .any(|route| route.path == rule.path && route.options.has_same_conditions(&rule.options))
            };
            let mut rules = implicit_rules_to(key, spec, host, main);
            rules.retain(|rule| rule.options.restricts_access() && !is_written(rule));
            rules
        }
        Some(_) => Vec::new(),
    };
    for rule in rules.iter_mut().filter(|rule| rule.options.forward_auth.is_some()) {
        let route_hosts = hosts_with_same_authenticator(spec, rule);
        if let Some(auth) = &mut Arc::make_mut(&mut rule.options).forward_auth {
            auth.route_hosts = route_hosts;
        }
    }
    rules
}

/// A route with a restriction of its own would lose that on the inherited paths, so `exposure` judges it.
fn inherits_restrictions(spec: &AppSpec, route: &RouteSpec, main: &ProcessName) -> bool {
    let options = &route.options;
    is_to_port_of(spec, route, main)
        && !options.open
        && !options.restricts_access()
        && !options.changes_path()
        && options.redirect.is_none()
}

/// The other hosts at which the rule's authenticator protects the rule's requests. An authenticator decides by host,
/// and its rule for a default host is often a laxer one for a whole domain.
fn hosts_with_same_authenticator(spec: &AppSpec, rule: &Rule) -> Vec<String> {
    let url = |options: &RouteOptions| options.forward_auth.as_ref().map(|auth| auth.url.clone());
    let covers = |route: &&RouteSpec| {
        route.host != rule.host
            && route.process == rule.to.process
            && url(&route.options) == url(&rule.options)
            && path_matches(&route.path, &rule.path)
            && (!route.options.has_conditions() || route.options.has_same_conditions(&rule.options))
    };

    let hosts = spec.routes.iter().filter(covers).filter_map(|route| route.host.as_ref());
    let concrete: BTreeSet<String> =
        hosts.map(|host| host.replacen('*', rule.to.app.app.as_str(), 1)).collect();
    concrete.into_iter().collect()
}

/// [`implicit_rules`] for a host of the process `main`.
pub(crate) fn implicit_rules_to(key: &AppKey, spec: &AppSpec, host: &str, main: &ProcessName) -> Vec<Rule> {
    let to_main = || {
        spec.routes
            .iter()
            .filter(|route| is_to_port_of(spec, route, main) && route.options.redirect.is_none())
    };
    let catch_all = |options| RouteSpec {
        host: None,
        path: "/".into(),
        process: main.clone(),
        options: Arc::new(options),
    };
    let protocol = to_main().map(|route| route.options.protocol).next().unwrap_or_default();
    let reuse_connections = to_main().find_map(|route| route.options.reuse_connections);

    let mut routes = Vec::new();
    let is_restricted = |route: &&RouteSpec| {
        route.host.as_deref().is_some_and(|other| other != host) && route.options.restricts_access()
    };
    routes.extend(to_main().filter(is_restricted).cloned());
    let restriction = restriction_of_all_paths(&to_main().collect::<Vec<_>>());
    routes.extend(
        restriction.map(|options| catch_all(RouteOptions { protocol, reuse_connections, ..options })),
    );
    // In an app with only hosts and prefixes, the whole implicit host goes to the main process.
    let without_host = || spec.routes.iter().filter(|route| route.host.is_none());
    if !key.tenant.is_default() || without_host().any(|route| !route.options.is_default()) {
        routes.extend(without_host().cloned());
    }
    routes.extend(to_main().find(|route| is_catch_all(route)).cloned());
    routes.push(catch_all(RouteOptions { protocol, reuse_connections, ..RouteOptions::default() }));

    let mut rules: Vec<Rule> = Vec::new();
    for route in routes {
        if rules
            .iter()
            .any(|rule| rule.path == route.path && rule.options.has_same_conditions(&route.options))
        {
            continue;
        }
        // The route's certificate does not cover this host.
        let options = RouteOptions {
            tls: TlsMode::Off,
            ask: None,
            https_redirect: None,
            hsts: None,
            ..(*route.options).clone()
        };
        rules.push(Rule { host: Some(host.to_owned()), options: Arc::new(options), ..rule(key, &route) });
    }
    rules
}

/// A route that rewrites paths may protect any path of its process, so its restriction covers them all.
///
/// If two such routes admit different clients, those of one could request the target of the other. No client is
/// admitted then, unless one of the `routes` already opens every path to everyone. The same goes for a route with an
/// authenticator, whose rules name the paths before the rewrite.
fn restriction_of_all_paths(routes: &[&RouteSpec]) -> Option<RouteOptions> {
    let options = routes.iter().map(|route| &route.options);
    let mut rewriting = options.filter(|options| options.restricts_access() && options.changes_path());
    let first = rewriting.next()?;

    let serves_all_paths = routes.iter().any(|route| {
        is_catch_all(route) && !route.options.changes_path() && !route.options.restricts_access()
    });
    let is_closed = !serves_all_paths
        && (first.forward_auth.is_some() || rewriting.any(|other| other.is_bypassed_by(first)));
    let mut options = RouteOptions::default();
    options.restrict_like(first);
    if is_closed {
        options.admit_nobody();
    }
    Some(options)
}

/// Whether the route leads to the process's own port. Only such a route is a model for its other hosts.
pub(crate) fn is_to_port_of(spec: &AppSpec, route: &RouteSpec, process: &ProcessName) -> bool {
    let own = spec.processes.get(process).and_then(|process| process.port);
    route.process == *process && route.options.target_port.is_none_or(|port| Some(port) == own)
}

pub(crate) fn is_catch_all(route: &RouteSpec) -> bool {
    route.path == "/" && !route.options.has_conditions()
}

pub(crate) fn rule(key: &AppKey, route: &RouteSpec) -> Rule {
    Rule {
        host: route.host.clone(),
        path: route.path.clone(),
        to: ProcessKey { app: key.clone(), process: route.process.clone() },
        options: Arc::clone(&route.options),
    }
}

/// Sorts rules for first-match lookup: exact hosts, then wildcards from longest to shortest, then rules without
/// a host. Rules of one host keep their order, except that a rule moves ahead of one that would hide it.
pub(crate) fn in_order(mut rules: Vec<Rule>) -> Vec<Rule> {
    let rank = |rule: &Rule| match &rule.host {
        Some(host) if host.starts_with('*') => (1, Reverse(host.len())),
        Some(_) => (0, Reverse(0)),
        None => (2, Reverse(0)),
    };
    rules.sort_by(|a, b| (rank(a), &a.host).cmp(&(rank(b), &b.host)));

    for group in rules.chunk_by_mut(|a, b| a.host == b.host) {
        if group.iter().any(|rule| rule.options.has_conditions()) {
            lift_hidden_rules(group);
        } else {
            // Without conditions this resolves the same way, and is not quadratic.
            group.sort_by(|a, b| (Reverse(a.path.len()), &a.path).cmp(&(Reverse(b.path.len()), &b.path)));
        }
    }

    rules
}

fn lift_hidden_rules(rules: &mut [Rule]) {
    // Between apps there is no written order: the longer prefix wins, with or without conditions.
    let hides = |wide: &Rule, narrow: &Rule| {
        path_matches(&wide.path, &narrow.path)
            && (wide.path != narrow.path || narrow.options.has_conditions())
            && (!wide.options.has_conditions() || wide.to.app != narrow.to.app)
    };
    for at in 1..rules.len() {
        let (earlier, rule) = (&rules[..at], &rules[at]);
        let Some(first_hiding) = earlier.iter().position(|other| hides(other, rule)) else { continue };
        let after_hidden = earlier.iter().rposition(|other| hides(rule, other)).map_or(0, |last| last + 1);
        rules[first_hiding.max(after_hidden)..=at].rotate_right(1);
    }
}

#[cfg(test)]
mod tests {
    use super::rules;
    use crate::app::{AppSpec, ProcessSpec, TcpSpec};
    use crate::ids::{AppKey, AppName, ProcessName, TenantName};

    #[test]
    fn route_to_another_port_does_not_take_the_default_host() {
        let text = "app = 'shop'\n[process.web]\nport = 80\n[[route]]\nhost = 'ui.test'\ntarget_port = 9001";
        let spec = crate::manifest::parse("f", text).unwrap().spec;
        let key = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        let ports: Vec<_> = rules(&key, &spec).iter().map(|rule| rule.options.target_port).collect();
        assert_eq!(ports, [Some(9001), None]);
    }

    /// Each rule of the default host as `PATH HOSTS`, or as `PATH closed`.
    fn authenticated(routes: &str) -> Vec<String> {
        let routes = routes.replace("AUTH", "forward_auth = 'http://auth.internal'");
        let text = format!("app = 'shop'\nroute = [{routes}]\n[process.web]\nport = 80");
        let spec = crate::manifest::parse("f", &text).unwrap().spec;
        let key = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };

        let derived = rules(&key, &spec).into_iter().skip(spec.routes.len());
        derived
            .map(|rule| match &rule.options.forward_auth {
                _ if rule.options.allow == ["0.0.0.0/32"] => format!("{} closed", rule.path),
                Some(auth) => format!("{} {}", rule.path, auth.route_hosts.join(",")),
                None => rule.path,
            })
            .collect()
    }

    #[test]
    fn default_host_names_every_host_at_which_the_authenticator_protects_a_path() {
        for (routes, expected) in [
            ("{host='b.test', AUTH}, {host='a.test', AUTH}", &["/ a.test,b.test"][..]),
            ("{host='*.a.test', AUTH}", &["/ shop.a.test"]),
            ("{host='a.test', path='/x', AUTH}, {host='b.test', AUTH}", &["/x a.test,b.test", "/ b.test"]),
            ("{host='a.test', path='/x', AUTH}, {host='a.test'}", &["/x a.test", "/"]),
            ("{host='a.test', path='/x', strip_prefix=true, AUTH}", &["/x a.test", "/ closed"]),
        ] {
            assert_eq!(authenticated(routes), expected, "{routes}");
        }
    }

    /// Checks which process is public. Each case lists processes; those after `|` have a TCP service.
    #[test]
    fn process_with_a_tcp_service_is_public_only_if_named_web() {
        let public = |processes: &str| {
            let name = |text: &str| ProcessName::new(text).unwrap();
            let (plain, tcp) = processes.split_once('|').unwrap();
            let serving = ProcessSpec { port: Some(80), ..ProcessSpec::default() };
            let all = plain.split_whitespace().chain(tcp.split_whitespace());
            let spec = AppSpec {
                processes: all.map(|text| (name(text), serving.clone())).collect(),
                tcp: tcp
                    .split_whitespace()
                    .map(|text| TcpSpec {
                        process: name(text),
                        port: None,
                        public_port: None,
                        target_port: None,
                    })
                    .collect(),
                ..AppSpec::default()
            };

            let key = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
            let rules = rules(&key, &spec);
            rules.into_iter().map(|rule| rule.to.process.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(public("| db"), [""; 0]);
        assert_eq!(public("front | db"), ["front"]);
        assert_eq!(public("api front | db"), ["api"]);
        assert_eq!(public("api | web"), ["web"]);
    }
}
