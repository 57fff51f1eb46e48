//! Asks another app whether a request may pass, as Authelia and oauth2-proxy expect it. Only a 2xx response admits
//! the request. Any other response goes to the client, and is usually a redirect to a sign-in page.

use super::forwarded::{Origin, Peer};
use super::{Route, sign_in};
use crate::http::body::{Active, Download, Reply};
use crate::http::guard::Watched;
use crate::http::headers;
use crate::http::host::Host;
use crate::http::pages::Problem;
use crate::inside::Entered;
use crate::table::Service;
use crate::upstream::exchange::{Backends, UpstreamRequest, UpstreamResponse, exchange};
use crate::upstream::{Settings, pending, sticky};
use crate::worker::Worker;
use bytes::Bytes;
use http::header::{
    AUTHORIZATION, CONTENT_LENGTH, HOST, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_UNMODIFIED_SINCE,
    RANGE, SET_COOKIE,
};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use http_body_util::BodyExt;
use nodectl_model::ids::AppKey;
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::forward_auth::{Endpoint, ForwardAuth, IDENTITY_PREFIXES};
use nodectl_model::routes::matcher::RequestFacts;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Includes the wait for an authenticator that is starting.
const TIMEOUT: Duration = Duration::from_secs(30);
/// oauth2-proxy's sign-in page has under 10 kB.
const BODY_BYTES_MAX: usize = 256 << 10;

const UNKNOWN: Problem =
    Problem::AuthUnavailable("forward_auth names no app with a port that this app may call");
const NO_RESPONSE: Problem = Problem::AuthUnavailable("no valid response from the app in forward_auth");
const TOO_LARGE: Problem =
    Problem::AuthUnavailable("the response of the app in forward_auth exceeds 256 KiB");

/// The authenticator's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Verdict {
    /// Removes the client's own values for the `X-` headers that the authenticator has set, whatever their names.
    /// A value that the authenticator has only echoed stays.
    pub fn remove_contradictions(&self, headers: &mut HeaderMap) {
        let is_contradicted = |name: &&HeaderName| {
            self.headers.keys().filter(|set| may_describe_user(set.as_str())).any(|set| {
                headers::is_spelling_of(name.as_str().as_bytes(), set.as_str())
                    && self.headers.get_all(set) != headers.get_all(*name)
            })
        };

        for name in headers.keys().filter(is_contradicted).cloned().collect::<Vec<_>>() {
            headers.remove(name);
        }
    }

    /// Gives the app the headers that describe the user.
    pub fn edit_request(&self, auth: &ForwardAuth, headers: &mut HeaderMap) {
        for (name, value) in &self.headers {
            if auth.identity_headers().any(|identity| identity == name.as_str()) {
                headers.append(name, value.clone());
            }
        }
    }

    /// Gives the client the cookies of a session that the authenticator has renewed.
    pub fn edit_response(&self, headers: &mut HeaderMap) {
        for cookie in self.headers.get_all(SET_COOKIE) {
            headers.append(SET_COOKIE, cookie.clone());
        }
    }
}

/// A load balancer's `X-Forwarded-` headers describe the connection.
fn may_describe_user(name: &str) -> bool {
    name.starts_with("x-") && !name.starts_with("x-forwarded-")
}

/// For each app with an authenticator, the headers that no client may send to any of its routes: the app trusts them
/// on its open paths too. `Authorization` is a credential and not a claim, so the other routes keep it.
pub fn trusted_headers(table: &RoutingTable) -> BTreeMap<&AppKey, Rc<BTreeSet<String>>> {
    let mut by_app: BTreeMap<_, Rc<BTreeSet<String>>> = BTreeMap::new();
    for rule in &table.rules {
        let Some(auth) = &rule.options.forward_auth else { continue };
        let names = auth.identity_headers().filter(|name| *name != AUTHORIZATION.as_str());
        Rc::make_mut(by_app.entry(&rule.to.app).or_default()).extend(names.map(str::to_owned));
    }

    // The routes of an outside service lead to its app too, so each must drop the headers that the other trusts.
    let pairs =
        table.services.iter().filter_map(|(key, it)| Some((&key.app, it.outside.as_ref()?.app.as_ref()?)));
    for (from, to) in pairs.clone().chain(pairs.map(|(service, app)| (app, service))) {
        if let Some(names) = by_app.get(from).cloned() {
            Rc::make_mut(by_app.entry(to).or_default()).extend(names.iter().cloned());
        }
    }
    by_app
}

/// Removes the headers that the app could take for the authenticator's.
pub fn remove_claims(route: &Route, headers: &mut HeaderMap) {
    let Some(trusted) = &route.trusted_headers else { return };
    let own = || route.options().forward_auth.iter().flat_map(ForwardAuth::identity_headers);
    remove_spellings(trusted, own, headers);
}

/// As [`remove_claims`], for a request from a container. Returns the names, which its trailers may not have either.
///
/// An app may pass an identity on among its own processes, and a caller's `Authorization` is its own credential.
pub fn remove_claims_of_app(
    worker: &Worker,
    entered: &Entered,
    headers: &mut HeaderMap,
) -> Option<Rc<BTreeSet<String>>> {
    let table = worker.table()?;
    let trusted = table.inside(entered.number)?.trusted_headers.clone()?;
    let caller = entered.caller(&worker.callers);
    let own = caller.and_then(|it| Some(AppKey { tenant: it.tenant.clone(), app: it.app.clone()? }));
    if own.is_some_and(|own| table.number_of(&own) == Some(entered.number)) {
        return None;
    }

    remove_spellings(&trusted, std::iter::empty, headers);
    Some(trusted)
}

/// As [`remove_claims`], for trailers. `Authorization` is never valid there (RFC 9110 §6.5.1).
pub fn remove_trailing_claims(trusted: &BTreeSet<String>, trailers: &mut HeaderMap) {
    remove_spellings(trusted, || std::iter::once("authorization"), trailers);
}

fn remove_spellings<'a, I: Iterator<Item = &'a str>>(
    trusted: &'a BTreeSet<String>,
    more: impl Fn() -> I,
    headers: &mut HeaderMap,
) {
    let is_claim = |name: &&HeaderName| {
        let name = name.as_str().as_bytes();
        let starts_with = |prefix: &&str| {
            name.get(..prefix.len()).is_some_and(|start| headers::is_spelling_of(start, prefix))
        };
        let mut names = trusted.iter().map(String::as_str).chain(more());
        names.any(|identity| headers::is_spelling_of(name, identity))
            || IDENTITY_PREFIXES.iter().any(starts_with)
    };

    for name in headers.keys().filter(is_claim).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// A public request that its route's other policies have admitted.
#[derive(Debug)]
pub struct Visit<'a> {
    pub route: &'a Route,
    pub parts: &'a Parts,
    pub host: &'a Host,
    pub origin: Origin,
    pub id: &'a HeaderValue,
}

/// Returns the authenticator's approval.
///
/// # Errors
/// It has refused the request, or has not responded.
pub async fn check(
    worker: &Rc<Worker>,
    auth: &ForwardAuth,
    visit: Visit<'_>,
) -> Result<Box<Verdict>, Problem> {
    let endpoint = Endpoint::parse(&auth.url, &visit.route.service.key.app.tenant).map_err(|_| UNKNOWN)?;
    let authenticator = find_route(worker, visit.route, &endpoint).ok_or(UNKNOWN)?;

    // The client's own host comes first, so that a sign-in leads back to it.
    let approval = ask(worker, &authenticator, &endpoint, &visit, &visit.host.name).await?;
    for host in &auth.route_hosts {
        Box::pin(ask(worker, &authenticator, &endpoint, &visit, host)).await?;
    }
    Ok(approval)
}

/// Asks about the request as if it were for `host`.
async fn ask(
    worker: &Rc<Worker>,
    authenticator: &Route,
    endpoint: &Endpoint,
    visit: &Visit<'_>,
    host: &str,
) -> Result<Box<Verdict>, Problem> {
    let headers = visit.headers_for(endpoint, host)?;
    let target = &authenticator.service;
    let affinity = target.cookie.as_ref().and_then(|name| sticky::release(&headers, name));
    let (service, preferred_release) = target.assign(affinity, || worker.random());
    let request = UpstreamRequest {
        uri: endpoint.target.clone(),
        headers,
        preferred_release,
        settings: Settings::new(authenticator.options(), &http::Request::new(()).into_parts().0),
        ..UpstreamRequest::default()
    };

    let sent = send(worker, target, service, &request, visit.origin);
    let verdict = Box::new(tokio::time::timeout(TIMEOUT, sent).await.map_err(|_| NO_RESPONSE)??);
    match verdict.status.as_u16() {
        ..200 => Err(NO_RESPONSE),
        200..300 => Ok(verdict),
        _ => Err(Problem::AuthRefused(verdict)),
    }
}

impl Visit<'_> {
    /// The client's headers, with a description of its request.
    fn headers_for(&self, endpoint: &Endpoint, host: &str) -> Result<HeaderMap, Problem> {
        let value = |text: &str| {
            HeaderValue::from_bytes(text.as_bytes())
                .map_err(|_| Problem::Malformed("its target or host can't be passed on"))
        };

        // The authenticator's rules must see the host that chose the route, and not another spelling of it.
        let typed = self.host.authority.as_ref().and_then(|it| Authority::try_from(it.as_bytes()).ok());
        let port = typed.and_then(|it| it.port_u16()).map_or_else(String::new, |port| format!(":{port}"));
        let name = host.to_owned();
        let host = Host { authority: Some(value(&format!("{name}{port}"))?), name };

        // Untrusted, because a load balancer passes on a client's X-Forwarded-Uri and similar claims.
        let peer = Peer::with(self.origin.ip, self.origin.is_https, false);
        let mut parts = self.parts.clone();
        remove_claims(self.route, &mut parts.headers);
        parts.headers.extend(self.parts.headers.get(AUTHORIZATION).map(|it| (AUTHORIZATION, it.clone())));
        headers::prepare_request(&mut parts, host, &peer, self.origin, None, self.id.clone());
        sign_in::edit_request(&mut parts);

        // These describe the client's body and resource, which the authenticator does not have.
        for name in [CONTENT_LENGTH, RANGE, IF_MATCH, IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE] {
            parts.headers.remove(name);
        }
        parts.headers.insert(HOST, value(&endpoint.host)?);
        parts.headers.insert("x-forwarded-method", value(parts.method.as_str())?);
        parts.headers.insert("x-forwarded-uri", value(&parts.uri.to_string())?);
        Ok(parts.headers)
    }
}

/// The route that a container of the protected app would reach at `endpoint`.
fn find_route(worker: &Worker, from: &Route, endpoint: &Endpoint) -> Option<Rc<Route>> {
    let table = worker.table()?;
    let app =
        table.inside_of(&endpoint.app).filter(|app| app.access.admits_dependent(&from.service.key.app))?;
    let request = RequestFacts {
        host: &endpoint.host,
        method: "GET",
        raw_path: endpoint.target.path(),
        path: endpoint.target.path().as_bytes(),
        query: endpoint.target.query().unwrap_or_default(),
        // The client's headers must not choose the process that decides.
        headers: &HeaderMap::new(),
    };
    app.routes.find(&request, |route| route.options().percent.is_none()).ok().cloned()
}

/// `service` is the one that `target` has assigned the request to.
async fn send(
    worker: &Rc<Worker>,
    target: &Service,
    service: &Rc<Service>,
    request: &UpstreamRequest,
    origin: Origin,
) -> Result<Verdict, Problem> {
    let began = Instant::now();
    let watched = Watched::new();
    watched.request_begins();
    let mut active = Active::new(Arc::clone(&watched));
    active.belongs_to(&service.counters);
    let entry = service.counters.ledger.begin_request(request, origin.ip, began);

    let backends = Backends::Of(if service.is_asleep() { service } else { target });
    let result = match exchange(worker, backends, &service.counters, request, Some(began)).await {
        Err(failed) if pending::helps(worker, service, request, &failed) => {
            pending::wait(worker, &watched, service, request, began, failed).await
        }
        result => result,
    };
    let Ok(UpstreamResponse { response, lease, attempt, .. }) = result else {
        entry.refused(StatusCode::SERVICE_UNAVAILABLE);
        service.counters.answered(StatusCode::SERVICE_UNAVAILABLE, began.elapsed());
        return Err(NO_RESPONSE);
    };

    let (mut parts, source) = response.into_parts();
    entry.answered(parts.status, Instant::now());
    attempt.answered(parts.status, Instant::now());
    service.counters.answered(parts.status, began.elapsed());
    headers::prepare_response(&mut parts.headers, parts.status);

    let download = Download::new(source, lease, Rc::clone(&service.counters), active);
    let body = read_body(Reply::Download(download)).await?;
    Ok(Verdict { status: parts.status, headers: parts.headers, body })
}

async fn read_body(mut reply: Reply) -> Result<Bytes, Problem> {
    let mut body = Vec::new();
    while let Some(frame) = reply.frame().await {
        if let Some(data) = frame.map_err(|_| NO_RESPONSE)?.data_ref() {
            body.extend_from_slice(data);
        }
        if body.len() > BODY_BYTES_MAX {
            return Err(TOO_LARGE);
        }
    }
    Ok(body.into())
}
