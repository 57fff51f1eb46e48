//! Validates the head of a request, and finds its route or the proxy's own endpoint.

use super::forward::{BROKEN_BODY, Client};
use super::headers;
use super::host::{self, Host};
use super::pages::Problem;
use crate::routing::forwarded::Origin;
use crate::routing::{Route, localhost, sign_in};
use crate::worker::Worker;
use crate::{access, api};
use http::Version;
use http::header::EXPECT;
use http::request::Parts;
use nodectl_model::ingress::on_demand::rule_host;
use nodectl_model::routes::matcher::RequestFacts;
use nodectl_model::routes::path;
use nodectl_model::tenant::hosts::{LOCALHOST, is_under_localhost};
use std::rc::Rc;

pub(super) enum Destination {
    App(Rc<Route>),
    Dashboard,
    /// A path of the proxy's own, on an app's host.
    SignIn,
}

/// Validates the head of the connection's request `number`, and returns its host and destination.
pub(super) fn find_route(
    worker: &Worker,
    client: &Client,
    parts: &Parts,
    origin: Origin,
    number: u64,
) -> Result<(Host, Destination), Problem> {
    // A body that arrived together with its head has been scanned already.
    if client.watched.broke_body_of(number) {
        return Err(BROKEN_BODY);
    }
    if host::is_refused(&parts.method) {
        return Err(Problem::MethodRefused);
    }
    if parts.headers.get(EXPECT).is_some_and(|e| !e.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
        return Err(Problem::ExpectationRefused);
    }

    let host = host::of_request(parts).map_err(Problem::Malformed)?;
    if parts.version >= Version::HTTP_2 {
        headers::check_length(&parts.headers).map_err(Problem::Malformed)?;
    }

    if client.inside.is_none() && is_local_name(worker, &host.name) {
        localhost::check(&client.peer, origin, &parts.headers, |ip| worker.edge().is_trusted(ip))?;
    }

    // Before the routes, so that none can take the dashboard's host.
    if let Some(dashboard) = worker.edge().dashboard().filter(|_| client.inside.is_none()) {
        if host.name == dashboard.address.host {
            return Ok((host, Destination::Dashboard));
        }
        if sign_in::is_own_path(parts.uri.path()) {
            return Ok((host, Destination::SignIn));
        }
    }

    // No host is known before the first table arrives.
    let table = worker.table().ok_or(Problem::NothingReady)?;
    let path = path::normalize(parts.uri.path());
    let request = facts(parts, &host, &path);

    let draw = |route: &Route| route.draws(origin.ip, || worker.random());
    let route = match client.inside.as_ref().map(|entered| (entered, table.inside(entered.number))) {
        None => match worker.edge().on_demand_app(&host.name).filter(|_| !table.has_host(&host.name)) {
            None => table.find(&request, draw)?,
            Some(app) => {
                let found =
                    table.find(&RequestFacts { host: &rule_host(app), ..facts(parts, &host, &path) }, draw);
                found.map_err(|problem| match problem {
                    Problem::NoRule { .. } => Problem::NoRule { host: host.name.clone() },
                    other => other,
                })?
            }
        },
        Some((entered, Some(app))) => {
            access::check(worker, app, entered).map_err(Problem::Denied)?;
            app.routes.find(&request, draw)?
        }
        Some((entered, None)) if entered.number == api::NUMBER => {
            return Err(Problem::Denied(api::denial(worker, entered)));
        }
        Some((_, None)) => return Err(Problem::NoRule { host: host.name }),
    };
    Ok((host, Destination::App(Rc::clone(route))))
}

/// `localhost` itself counts only if a route names it. A reverse proxy sends it for routes without a host.
fn is_local_name(worker: &Worker, host: &str) -> bool {
    is_under_localhost(host)
        || (host == LOCALHOST && worker.table().is_some_and(|table| table.has_host(host)))
}

pub(super) fn facts<'a>(parts: &'a Parts, host: &'a Host, path: &'a [u8]) -> RequestFacts<'a> {
    RequestFacts {
        host: &host.name,
        method: parts.method.as_str(),
        raw_path: parts.uri.path(),
        path,
        query: parts.uri.query().unwrap_or_default(),
        headers: &parts.headers,
    }
}
