//! Adds a host to an app's routes, and removes one.

use super::Error;
use crate::app::{AppSpec, RouteSpec};
use crate::ids::{AppKey, ProcessName};
use crate::project::routing::{implicit_rules_to, is_catch_all, is_to_port_of};
use crate::project::{main_process, public_process};
use crate::routes::exposure::has_plain_password;
use crate::routes::options::{RouteOptions, TlsMode};
use std::sync::Arc;

/// The host as a route has it: in lower case, and without a dot at its end.
pub fn check_host(written: &str) -> Result<String, Error> {
    crate::manifest::route::check_host(written).map_err(|problem| Error(format!("a domain {problem}")))
}

/// Makes `host` serve what the app's first host serves, or with `process` only that process. It is never a way
/// around the access restrictions of the other routes. A host that the app has already only gets `tls`.
pub fn add_host(
    key: &AppKey,
    spec: &mut AppSpec,
    host: &str,
    process: Option<&ProcessName>,
    tls: TlsMode,
) -> Result<(), Error> {
    let is_its = |route: &RouteSpec| route.host.as_deref() == Some(host);
    let whole = spec.routes.iter().find(|route| is_its(route) && is_catch_all(route));
    match whole {
        Some(route) if process.is_some_and(|process| *process != route.process) => {
            return Err(Error(format!("{host} goes to process {}: remove the domain first", route.process)));
        }
        Some(_) => {}
        None => {
            for route in routes_for(key, spec, host, process)? {
                let is_taken = |old: &RouteSpec| {
                    is_its(old) && old.path == route.path && old.options.has_same_conditions(&route.options)
                };
                if route.options.percent.is_some() || !spec.routes.iter().any(is_taken) {
                    let options = Arc::new(RouteOptions { ask: None, ..(*route.options).clone() });
                    spec.routes.push(RouteSpec { host: Some(host.to_owned()), options, ..route });
                }
            }
        }
    }

    for route in spec.routes.iter_mut().filter(|route| is_its(route) && route.options.tls != tls) {
        let keeps_choice = tls != TlsMode::Off && !route.options.wants_plain_password();
        let https_redirect = route.options.https_redirect.filter(|_| keeps_choice);
        route.options = Arc::new(RouteOptions { tls, https_redirect, ..(*route.options).clone() });
    }
    // As `tls = "off"` does in a manifest.
    for route in spec.routes.iter_mut().filter(|route| is_its(route) && has_plain_password(route)) {
        Arc::make_mut(&mut route.options).https_redirect = Some(false);
    }
    Ok(())
}

/// Returns whether the app had routes for `host`.
pub fn remove_host(spec: &mut AppSpec, host: &str) -> bool {
    let before = spec.routes.len();
    spec.routes.retain(|route| route.host.as_deref() != Some(host));
    spec.routes.len() < before
}

/// The routes to copy to a new host.
fn routes_for(
    key: &AppKey,
    spec: &AppSpec,
    host: &str,
    process: Option<&ProcessName>,
) -> Result<Vec<RouteSpec>, Error> {
    if spec.network.is_private && process.is_none() {
        return Err(Error(format!(
            "app {key} has public = false: run `nodectl app unset public -a {key}` first"
        )));
    }
    let Some(target) = process.or_else(|| public_process(spec)).or_else(|| main_process(spec)) else {
        return Err(Error(format!(
            "no process of app {key} has a port: set one, as in `nodectl app set port=8080`"
        )));
    };

    let is_model = |route: &&RouteSpec| {
        route.host.is_some()
            && is_to_port_of(spec, route, target)
            && route.options.redirect.is_none()
            && is_catch_all(route)
    };
    if let Some(model) = spec.routes.iter().find(is_model) {
        return Ok(spec.routes.iter().filter(|route| route.host == model.host).cloned().collect());
    }

    // Routes without a host would have served it, and the new routes hide them.
    let any_host = spec.routes.iter().filter(|route| route.host.is_none() && process.is_none());
    let any_host = any_host.filter(|route| route.options.is_default()).cloned();
    let implicit = implicit_rules_to(key, spec, host, target).into_iter().map(|rule| RouteSpec {
        host: None,
        path: rule.path,
        process: rule.to.process,
        options: rule.options,
    });
    Ok(implicit.chain(any_host).collect())
}
