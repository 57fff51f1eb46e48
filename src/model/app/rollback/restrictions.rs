//! Gives an old release the app's present access restrictions. Start at [`keep`].
//!
//! A restriction that only the old release has comes back, because its code may have no other protection.

use crate::ClusterState;
use crate::app::edit::Metadata;
use crate::app::{AppSpec, RouteSpec};
use crate::ids::AppKey;
use crate::project::public_process;
use crate::routes::matcher::host_matches;
use crate::routes::options::{RouteOptions, TlsMode};
use crate::routes::path_matches;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Closes `spec` to every client that `present` refuses. Returns the routes and keys that it has changed.
pub(super) fn keep(spec: &mut AppSpec, present: &AppSpec) -> BTreeSet<String> {
    let before = spec.routes.clone();
    let mut names = keep_network(spec, present);

    let own = spec.routes.clone();
    for route in &mut spec.routes {
        if let Some(guard) = covering(guards_of(present, &route.host), route) {
            restrict(route, guard);
        }
    }
    add_narrower_routes(spec, &own, present);
    add_routes_for_default_hosts(spec, present);

    let changed = spec.routes.iter().filter(|route| !before.contains(route));
    names.extend(changed.map(|route| format!("{}{}", route.host.as_deref().unwrap_or_default(), route.path)));
    names
}

/// Gives `spec`, which may be older than feature level 9, the present protection of pages and UDP ports. `metadata`
/// is its next metadata. Returns the names of those that make a difference.
pub(super) fn keep_defaults(
    state: &ClusterState,
    key: &AppKey,
    spec: &AppSpec,
    metadata: &mut Metadata,
    present: &AppSpec,
) -> Vec<String> {
    let ports = &spec.unguarded_udp_ports() & &present.metadata.guarded_udp;
    let mut names: Vec<String> = ports.iter().map(|port| format!("firewall of UDP port {port}")).collect();
    metadata.guarded_udp.extend(ports);

    if present.metadata.protects_pages && !state.unprotected_pages(key, spec).is_empty() {
        metadata.protects_pages = true;
        names.push("protection of pages".to_owned());
    }
    names
}

fn keep_network(spec: &mut AppSpec, present: &AppSpec) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    if present.network.is_private && !spec.network.is_private {
        spec.network.is_private = true;
        spec.routes.retain(|_| !present.routes.is_empty());
        names.insert("public = false".to_owned());
    }
    if present.network.declared_callers_only && !spec.network.declared_callers_only {
        spec.network.declared_callers_only = true;
        names.insert("network.callers".to_owned());
    }
    if present.network.egress.is_some() && present.network.egress != spec.network.egress {
        spec.network.egress.clone_from(&present.network.egress);
        names.insert("network.egress".to_owned());
    }

    for service in &mut spec.tcp {
        let is_closed = present.tcp.iter().any(|other| {
            other.process == service.process
                && other.target_port == service.target_port
                && other.public_port.is_none()
        });
        if is_closed && let Some(port) = service.public_port.take() {
            names.insert(format!("no public port {port}"));
        }
    }
    names
}

/// The present routes that decide who may reach a host. For a host that the app has given up, these are all.
fn guards_of<'a>(present: &'a AppSpec, host: &Option<String>) -> Vec<&'a RouteSpec> {
    let forwarding = || present.routes.iter().filter(|route| route.options.redirect.is_none());
    let of_host: Vec<&RouteSpec> = forwarding().filter(|route| serves_host(route, host)).collect();
    if of_host.is_empty() { forwarding().collect() } else { of_host }
}

fn serves_host(route: &RouteSpec, host: &Option<String>) -> bool {
    route.host == *host || host.as_deref().is_some_and(|host| host_matches(route.host.as_deref(), host))
}

/// The route among `routes` that takes the requests of `wanted`. Among equals it is an open one.
fn covering<'a>(
    routes: impl IntoIterator<Item = &'a RouteSpec>,
    wanted: &RouteSpec,
) -> Option<&'a RouteSpec> {
    let covers = |route: &&RouteSpec| {
        path_matches(&route.path, &wanted.path)
            && (!route.options.has_conditions() || route.options.has_same_conditions(&wanted.options))
    };
    routes.into_iter().filter(covers).max_by_key(|route| {
        let is_open = !route.options.restricts_access();
        (route.host == wanted.host, route.path.len(), route.options.has_conditions(), is_open)
    })
}

fn has_same_requests(one: &RouteSpec, other: &RouteSpec) -> bool {
    one.path == other.path && one.options.has_same_conditions(&other.options)
}

/// Lays the restrictions of `guard` over those of `route`. The ways to authenticate replace each other.
fn restrict(route: &mut RouteSpec, guard: &RouteSpec) {
    let wanted = &*guard.options;
    if !wanted.restricts_access() || route.options.redirect.is_some() {
        return;
    }

    let options = Arc::make_mut(&mut route.options);
    let allow = if wanted.allow.is_empty() { options.allow.clone() } else { wanted.allow.clone() };
    if !wanted.basic_auth.is_empty() || wanted.sign_in.is_some() || wanted.forward_auth.is_some() {
        options.restrict_like(wanted);
        // Credentials must not travel over plain HTTP again.
        if options.tls == TlsMode::Off && wanted.ask.is_none() && route.host == guard.host {
            options.tls = wanted.tls;
            options.https_redirect = wanted.https_redirect;
        }
    }
    options.allow = allow;
}

/// Splits a route where the present release treats a part of it differently: a closed `/admin`, or an open `/hooks`.
/// `own` has the routes of `spec` with their own restrictions.
fn add_narrower_routes(spec: &mut AppSpec, own: &[RouteSpec], present: &AppSpec) {
    let hosts: BTreeSet<&Option<String>> =
        own.iter().chain(&present.routes).map(|route| &route.host).collect();
    for host in hosts {
        let mut guards = guards_of(present, host);
        guards.sort_by_key(|guard| (guard.path.len(), guard.options.has_conditions(), guard.host != *host));

        for guard in guards {
            let part = RouteSpec { host: host.clone(), ..guard.clone() };
            let exists =
                spec.routes.iter().any(|route| route.host == *host && has_same_requests(route, &part));
            let wider = covering(own.iter().filter(|route| serves_host(route, host)), &part);
            let Some(wider) = wider.filter(|wider| !exists && wider.options.redirect.is_none()) else {
                continue;
            };

            let mut route = narrowed(wider, &part);
            restrict(&mut route, guard);
            let serving = covering(spec.routes.iter().filter(|route| serves_host(route, host)), &part);
            if serving.is_some_and(|serving| admit_different_clients(&serving.options, &route.options)) {
                spec.routes.push(route);
            }
        }
    }
}

fn admit_different_clients(one: &RouteOptions, other: &RouteOptions) -> bool {
    one.is_bypassed_by(other) || other.is_bypassed_by(one)
}

/// A route that serves the requests of `part` as `wider` does.
fn narrowed(wider: &RouteSpec, part: &RouteSpec) -> RouteSpec {
    let conditions = RouteOptions::clone(&part.options);
    let mut options = RouteOptions {
        path_suffix: conditions.path_suffix,
        path_regex: conditions.path_regex,
        methods: conditions.methods,
        headers: conditions.headers,
        query: conditions.query,
        percent: conditions.percent,
        open: conditions.open,
        ..RouteOptions::clone(&wider.options)
    };

    if options.changes_path() && part.path != wider.path {
        let rest = part.path.strip_prefix(wider.path.trim_end_matches('/')).unwrap_or(&part.path);
        let prefix = options.rewrite.as_deref().unwrap_or_default().trim_end_matches('/');
        options.rewrite = Some(format!("{prefix}{rest}"));
        options.strip_prefix = false;
    }
    RouteSpec { process: wider.process.clone(), options: Arc::new(options), ..part.clone() }
}

/// Keeps a restricted route that has no counterpart, because hosts such as `APP.localhost` take their restrictions
/// from it.
fn add_routes_for_default_hosts(spec: &mut AppSpec, present: &AppSpec) {
    let Some(main) = public_process(spec).cloned() else { return };
    let is_restricted =
        |route: &RouteSpec| route.options.restricts_access() && route.options.redirect.is_none();
    let is_to_main =
        |route: &RouteSpec| route.process == main || Some(&route.process) == public_process(present);

    for guard in present.routes.iter().filter(|route| is_restricted(route) && is_to_main(route)) {
        let is_covered = spec.routes.iter().any(|route| {
            let is_counterpart = has_same_requests(route, guard) && route.host == guard.host;
            is_counterpart || (is_restricted(route) && covering([route], guard).is_some())
        });
        if !is_covered {
            spec.routes.push(RouteSpec { process: main.clone(), ..guard.clone() });
        }
    }
}
