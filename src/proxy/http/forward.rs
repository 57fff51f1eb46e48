//! Handles one request at the edge: matches a route (`destination.rs`), prepares the request, sends it
//! (`proxy/upstream/exchange.rs`) and prepares the response for the client.

use super::body::{Active, Download, Reply, Source, Upload};
use super::closing::{UnreadBody, announce_close, discard_refused, is_kept_alive};
use super::destination::{Destination, facts, find_route};
use super::guard::Watched;
use super::headers::{self, Peer, X_REQUEST_ID};
use super::host::Host;
use super::pages::{self, Problem};
use super::received::Received;
use super::{buffer, location, spelling, tunnel};
use crate::account::Entry;
use crate::account::response::Answered;
use crate::edge::on_demand;
use crate::inside::Entered;
use crate::outside::{redirect, share};
use crate::routing::access_log::PeerKind;
use crate::routing::forward_auth::{self, Verdict, Visit};
use crate::routing::forwarded::Origin;
use crate::routing::{Route, compress, own_cookies, sign_in, trace};
use crate::stats::{InFlightGuard, count};
use crate::table::Service;
use crate::upstream::exchange::{Backends, Failed, UpstreamRequest, UpstreamResponse, exchange};
use crate::upstream::idle_timeout::IdleTimeout;
use crate::upstream::{assets, own_calls, pending, sticky};
use crate::worker::{ConnectionRegistration, Worker};
use crate::{cache, dashboard, hop, tick, upstream};
use http::header::{CONNECTION, UPGRADE};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use nodectl_base::clock;
use nodectl_model::ids::ReleaseNumber;
use nodectl_model::routes::cache::SITE_HEADER;
use nodectl_model::routes::options::SignIn;
use nodectl_model::routes::path;
use std::convert::Infallible;
use std::future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) const BROKEN_BODY: Problem = Problem::Malformed("its body has invalid framing");

pub(super) const CUT_SHORT: Problem =
    Problem::Malformed("its body is truncated, or its trailers are too large");

/// The client behind a request.
#[derive(Debug)]
pub struct Client {
    pub peer: Rc<Peer>,
    pub watched: Arc<Watched>,
    /// Set for a container, which may request only the app whose address it connected to.
    pub inside: Option<Entered>,
    /// Holds the connection's slot while any part of the connection is alive.
    pub _registration: ConnectionRegistration,
}

impl Client {
    /// A log sink's requests would feed the log that it ships.
    fn is_quiet(&self) -> bool {
        self.inside.as_ref().is_some_and(|entered| entered.is_quiet)
    }

    fn kind(&self, request: &Parts) -> PeerKind {
        match self.inside {
            Some(_) => PeerKind::Container,
            None if self.peer.is_untrusted_proxy(&request.headers) => PeerKind::UntrustedProxy,
            None => PeerKind::Client,
        }
    }
}

/// Returns a response to one request, even on failure.
///
/// # Errors
/// Never fails; hyper's signature requires a `Result`.
pub fn handle(
    worker: Rc<Worker>,
    client: Rc<Client>,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response<Reply>, Infallible>> {
    // Counted before the first poll, so that the connection never looks idle while hyper holds a request.
    let number = client.watched.request_begins();
    let active = Active::new(Arc::clone(&client.watched));
    // Boxed, because hyper moves the future several times.
    Box::pin(serve_request(worker, client, request, number, active))
}

async fn serve_request(
    worker: Rc<Worker>,
    client: Rc<Client>,
    request: Request<Incoming>,
    number: u64,
    mut active: Active,
) -> Result<Response<Reply>, Infallible> {
    let (mut parts, body) = request.into_parts();
    let version = parts.version;
    // Over HTTP/1, hyper omits the body itself.
    let omits_body = version == Version::HTTP_2 && parts.method == Method::HEAD;
    let mut unread = UnreadBody::of(&body);
    client
        .watched
        .set_last_request(version == Version::HTTP_11 && unread.is_none() && !is_kept_alive(&parts));
    if client.inside.is_none()
        && let Some((status, text)) = worker.edge().answer(parts.uri.path(), worker.table().is_some())
    {
        let mut response = pages::plain_text(status, text, active);
        if omits_body {
            pages::omit_body(&mut response);
        }
        announce_close(&worker, &client, version, unread, &mut response);
        return Ok(response);
    }

    let origin = client.peer.origin(&parts.headers, |ip| worker.edge().is_trusted(ip));
    let mut found = find_route(&worker, &client, &parts, origin, number);
    if let Err(Problem::NoRule { host }) = &found
        && client.inside.is_none()
        && Box::pin(on_demand::wait_for_app(&worker, host)).await
    {
        found = find_route(&worker, &client, &parts, origin, number);
    }

    // The refusal of a request with a route comes later, so that the app's access log has it.
    if client.inside.is_none()
        && !matches!(found, Ok((_, Destination::App(_))))
        && let Some(problem) = worker.edge().controls.refusal(origin.ip, || None)
    {
        found = Err(problem);
    }

    let mut response = match found {
        Ok((host, Destination::App(route))) => {
            if parts.uri.path().starts_with(dashboard::PREFIX) {
                own_cookies::remove(&mut parts.headers);
            }
            let (began, id) =
                (tick::now(), headers::request_id(&parts.headers, || worker.fresh_request_id()));
            let affinity =
                route.service.cookie.as_ref().and_then(|name| sticky::release(&parts.headers, name));
            let (service, preferred_release) = route.service.assign(affinity, || worker.random());
            let only_failures = client.is_quiet() || route.options().access_log == Some(false);
            active.belongs_to(&service.counters);
            active.log =
                Some(service.log.begin(&parts, &host.name, id.as_bytes(), origin, began, only_failures));
            if let Some((log, entered)) = active.log.as_mut().zip(client.inside.as_ref()) {
                log.outcome().caller = entered.known_caller();
            }

            let mut call = Call {
                worker: &worker,
                client: &client,
                route: &route,
                service,
                affinity,
                preferred_release,
                origin,
                number,
                began,
                approval: None,
            };
            active.record(|outcome| outcome.peer = client.kind(&parts));
            let admitted = match call.refusal_by_controls() {
                Some(problem) => Err(problem),
                None if route.is_plain => Ok(()),
                None => Box::pin(call.admit(&mut parts, &host, &body, &id)).await,
            };
            let mut response = match admitted {
                Ok(()) => {
                    let on_upgrade = parts.extensions.remove();
                    let may_overlap = unread.is_some() && is_kept_alive(&parts);
                    let upstream_request = call.prepare(parts, body, host, id.clone(), &mut active);
                    let response = call.forward(&upstream_request, on_upgrade, active).await;
                    if let Some(upload) = &upstream_request.upload {
                        // An app that accepts a request early usually streams in both directions.
                        let overlaps = may_overlap && !upload.is_read() && response.status().is_success();
                        if overlaps {
                            upload.drain_when_dropped();
                        }
                        unread.take_if(|_| overlaps || upload.is_read());
                    }
                    response
                }
                Err(problem) => {
                    discard_refused(&parts, body);
                    if !problem.is_intended() {
                        service.counters.ledger.count_own_response(problem.status(), began);
                    }
                    call.refuse(&problem, None, active)
                }
            };
            response.headers_mut().entry(X_REQUEST_ID).or_insert(id);
            if let Some(approval) = &call.approval {
                approval.edit_response(response.headers_mut());
            }
            route.edit_response(response.headers_mut(), origin);

            response
        }
        Ok((host, Destination::Dashboard)) => {
            Box::pin(dashboard::relay(&worker, &client, (parts, body), host, origin, active)).await
        }
        Ok((host, Destination::SignIn)) => {
            let problem = Box::pin(sign_in::answer(&worker, &parts, &host.name)).await;
            discard_refused(&parts, body);
            problem.response(active)
        }
        Err(problem) => {
            count(&worker.unrouted, 1);
            if let Problem::NoRule { host } = &problem {
                crate::routing::unrouted::count(host);
            }
            discard_refused(&parts, body);
            problem.response(active)
        }
    };

    if omits_body {
        pages::omit_body(&mut response);
    }
    announce_close(&worker, &client, version, unread, &mut response);
    Ok(response)
}

/// A request that has a route.
struct Call<'a> {
    worker: &'a Rc<Worker>,
    client: &'a Rc<Client>,
    route: &'a Route,
    /// The service that counts the request, and in whose queue it waits; see [`Service::assign`].
    service: &'a Rc<Service>,
    /// The release that the client's cookie names.
    affinity: Option<ReleaseNumber>,
    preferred_release: Option<ReleaseNumber>,
    origin: Origin,
    /// Position among the requests of its connection.
    number: u64,
    began: Instant,
    /// The response with which the route's authenticator admitted the request.
    approval: Option<Box<Verdict>>,
}

impl Call<'_> {
    /// Containers still reach an app in maintenance mode, as they pass the restrictions of its routes.
    fn refusal_by_controls(&self) -> Option<Problem> {
        if self.client.inside.is_some() {
            return None;
        }
        let app_number = || self.worker.table()?.number_of(&self.service.key.app);
        self.worker.edge().controls.refusal(self.origin.ip, app_number)
    }

    /// Applies the route's policies, and rewrites the target.
    async fn admit(
        &mut self,
        parts: &mut Parts,
        host: &Host,
        body: &Incoming,
        id: &HeaderValue,
    ) -> Result<(), Problem> {
        let path = path::normalize(parts.uri.path());
        let request = facts(parts, host, &path);
        let mut identity = None;
        if self.client.inside.is_none() {
            let check_sign_in = |required: &SignIn| -> Result<(), Problem> {
                let (edge, rule) = (self.worker.edge(), &self.route.matcher.rule);
                let now_ms = clock::now().unix_ms;
                identity =
                    Some(sign_in::check(edge.dashboard(), (rule, required), &request, self.origin, now_ms)?);
                Ok(())
            };
            self.route.admit(&request, self.origin, || self.https_port(host), check_sign_in).await?;
            if let Some(auth) = &self.route.options().forward_auth {
                let visit = Visit { route: self.route, parts, host, origin: self.origin, id };
                self.approval = Some(Box::pin(forward_auth::check(self.worker, auth, visit)).await?);
            }
        }
        if self.route.options().max_body_bytes.is_some_and(|max| body.size_hint().lower() > max) {
            return Err(Problem::BodyTooLarge);
        }

        if let Some(target) = self.route.matcher.rewritten_target(&request) {
            parts.uri = target
                .try_into()
                .map_err(|_| Problem::Malformed("its rewritten target is not a valid URL"))?;
        }
        if let Some(identity) = identity {
            parts.extensions.insert(identity);
        }

        Ok(())
    }

    /// Returns the port at which this client reaches HTTPS.
    fn https_port(&self, host: &Host) -> Option<u16> {
        // A client that came through a load balancer does not see this node's ports.
        let names_port =
            host.authority.as_ref().is_some_and(|authority| authority.len() > host.name.len() + 1);
        if self.client.peer.is_trusted && !names_port {
            return Some(443);
        }
        self.worker.edge().https_port()
    }

    /// Turns the client's request into the one for the app.
    fn prepare(
        &self,
        mut parts: Parts,
        body: Incoming,
        host: Host,
        id: HeaderValue,
        active: &mut Active,
    ) -> UpstreamRequest {
        let options = self.route.options();
        let service = self.service;
        let settings = upstream::Settings::new(options, &parts);
        let body = Received::new(body, parts.version);
        let has_body = !body.is_end_stream();

        // A body before an upgrade is valid but unheard of, and mixes two framings: no upgrade then.
        let protocol = headers::wanted_upgrade(&parts).filter(|_| !has_body);
        let upgrade = protocol.is_some();
        let peer = &self.client.peer;
        if let Some(approval) = &self.approval {
            approval.remove_contradictions(&mut parts.headers);
        }
        let may_edit_forwarded = peer.is_trusted || upgrade || self.route.edits_named_headers();
        if may_edit_forwarded {
            headers::prepare_request(&mut parts, host, peer, self.origin, protocol, id);
        } else {
            headers::prepare_without_forwarded(&mut parts, host, peer, protocol, id);
        }
        let trusted_headers = match &self.client.inside {
            None => {
                forward_auth::remove_claims(self.route, &mut parts.headers);
                self.route.trusted_headers.clone()
            }
            Some(entered) => forward_auth::remove_claims_of_app(self.worker, entered, &mut parts.headers),
        };
        if let Some((approval, auth)) = self.approval.as_ref().zip(options.forward_auth.as_ref()) {
            approval.edit_request(auth, &mut parts.headers);
        }

        let pinned = options.sticky.then(|| sticky::instance(&parts.headers, &service.key)).flatten();
        if options.trace
            && let Some(span) = trace::begin_span(&mut parts.headers, || self.worker.random())
            && let Some(log) = &mut active.log
        {
            log.note_span(&span);
        }
        self.route.edit_request(&mut parts);
        if self.route.receives_cookies {
            sign_in::edit_request(&mut parts);
        }

        let upload = has_body.then(|| {
            let upload = Upload::new(body, Rc::clone(&service.counters), Rc::clone(&self.worker.kept_bytes));
            Rc::new(upload.limited_to(options.max_body_bytes).without_claims(trusted_headers))
        });
        let Parts { method, uri, headers, .. } = parts;

        UpstreamRequest {
            method,
            uri,
            headers,
            forwarded_for: (!may_edit_forwarded).then(|| Rc::clone(peer)),
            upload,
            upgrade,
            preferred_release: self.preferred_release,
            pinned,
            settings,
            ..UpstreamRequest::default()
        }
    }

    async fn forward(
        &mut self,
        request: &UpstreamRequest,
        on_upgrade: Option<OnUpgrade>,
        mut active: Active,
    ) -> Response<Reply> {
        // Containers pass a route's restrictions, so nothing that they are sent may be stored for others.
        let scope = if self.client.inside.is_none() { self.route.cache() } else { None };
        let mut miss = None;
        if let Some(scope) = scope.filter(|scope| scope.may_hold(request)) {
            match Box::pin(scope.look_up(request, self.origin, self.service.is_asleep())).await {
                cache::Lookup::Hit(hit) => {
                    self.client.watched.offer_file(|| hit.file());
                    let response = hit.into_response(&self.service.counters, self.began, active);
                    return self.compress(request, response, scope.is_site());
                }
                cache::Lookup::Miss(missed) => miss = Some(missed),
            }
        }

        let mut newest = None;
        if self.route.options().buffer_requests && request.upload.is_some() {
            let stall_timeout = self.worker.limits().stall_timeout;
            let received = Box::pin(buffer::request::receive(request, stall_timeout)).await;
            // The client's time counts neither as the app's latency nor as a wait for an instance.
            self.began = tick::now();
            if let Err(problem) = received {
                self.service.counters.ledger.count_own_response(problem.status(), self.began);
                return self.refuse(&problem, None, active);
            }
            newest = self.service.newest();
        }

        let worker = self.worker;
        let service = newest.as_ref().unwrap_or(self.service);
        let watched = &self.client.watched;
        let entry = service.counters.ledger.begin_request(request, self.origin.ip, self.began);
        if let Some(log) = &mut active.log {
            log.outcome().stopwatch = request.stopwatch.get().cloned();
            log.note_trace(&request.headers);
        }

        // The rare paths are boxed, so that they do not enlarge the future of every request.
        if worker.is_crowded_by(&service.counters) && Box::pin(worker.turns_away(&service.counters)).await {
            entry.refused(Problem::Crowded.status());
            return self.refuse(&Problem::Crowded, None, active);
        }

        let unanswered = InFlightGuard::new(&service.counters);
        let target = &self.route.service;
        let result = if let Some(entered) = &self.client.inside
            && let Some(caller) = own_calls::backend(worker, entered, target)
            && let Some(result) = Box::pin(own_calls::send(worker, service, request, caller)).await
        {
            result
        } else if service.queue.moves() || service.is_asleep() {
            Err(Failed { problem: Problem::NothingReady, sent: false, may_wait: true })
        } else {
            exchange(worker, Backends::Of(target), &service.counters, request, Some(self.began)).await
        };
        let result = match result {
            Err(failed) if pending::helps(worker, service, request, &failed) => {
                Box::pin(pending::wait(worker, watched, service, request, self.began, failed)).await
            }
            Ok(exchanged) if target.may_run_several_releases() && assets::is_missing(request, &exchanged) => {
                Ok(Box::pin(assets::find_in_other_release(worker, target, request, exchanged)).await)
            }
            result => result,
        };
        if result.is_ok() {
            unanswered.answered();
        }
        active.record(|outcome| outcome.backend = request.last_backend.get());

        let problem = match (result, &request.upload) {
            (_, Some(_)) if watched.broke_body_of(self.number) => BROKEN_BODY,
            (_, Some(upload)) if upload.is_too_large() => Problem::BodyTooLarge,
            // The client has left, which dropping the entry records.
            (Err(_), Some(upload)) if upload.is_broken() => return self.refuse(&CUT_SHORT, None, active),
            (Err(failed), _) => failed.for_client(),
            (Ok(exchanged), _) => {
                let is_site = exchanged.response.headers().contains_key(SITE_HEADER);
                let fill = scope.and_then(|scope| scope.plan_fill(request, self.origin, &exchanged));
                let on_upgrade = if request.upgrade { on_upgrade } else { None };
                let mut response = self.respond(request, exchanged, entry, on_upgrade, active);
                if is_site || miss.is_some() {
                    response = Box::pin(cache::handle_response(response, miss, fill)).await;
                }
                if self.route.options().buffer_responses {
                    response = buffer::response::apply(response);
                }
                return self.compress(request, response, is_site);
            }
        };

        entry.refused(problem.status());
        self.refuse(&problem, request.cause.take(), active)
    }

    /// Turns the app's response into the one for the client.
    fn respond(
        &self,
        request: &UpstreamRequest,
        mut exchanged: UpstreamResponse,
        entry: Entry,
        on_upgrade: Option<OnUpgrade>,
        mut active: Active,
    ) -> Response<Reply> {
        let options = self.route.options();
        let service = self.service;
        let (status, now) = (exchanged.response.status(), tick::now());
        let answered = Answered {
            entries: [entry, std::mem::take(&mut exchanged.attempt)],
            counters: Rc::clone(&service.counters),
            began: self.began,
            head_at: now,
        };
        active.record(|outcome| {
            outcome.status = Some(status.as_u16());
            outcome.response_after = Some(now - self.began);
            outcome.cause = status.is_server_error().then(|| "the app returned this status".to_owned());
        });

        let (instance, release) = (exchanged.lease.backend().key.0, exchanged.lease.backend().release);
        let sets_affinity = !exchanged.is_from_other_release && !share::is_other_side(self.affinity, release);
        if let Some(server) = &exchanged.lease.backend().outside {
            let visit = redirect::Visit { request, is_https: self.origin.is_https };
            redirect::correct(
                self.worker,
                &self.route.service,
                server,
                visit,
                exchanged.response.headers_mut(),
            );
        }
        let mut response = answer(self.client, service, exchanged, on_upgrade, active);
        answered.count(&mut response, request);
        if let Some(name) =
            self.route.service.cookie.as_ref().filter(|_| sets_affinity && self.affinity != Some(release))
        {
            sticky::set(response.headers_mut(), name, release);
        }
        if options.sticky && sets_affinity && request.pinned != Some(instance) {
            sticky::set_instance(response.headers_mut(), &service.key, instance);
        }
        if status.is_redirection() {
            location::correct(response.headers_mut(), &request.headers, self.origin.scheme());
        }
        if let Some(ms) = options.idle_timeout_ms {
            response = response.map(|body| IdleTimeout::wrap(body, Duration::from_millis(ms)));
        }

        response
    }

    /// A site's text is always compressed: here, unless the cache had it ready.
    fn compress(
        &self,
        request: &UpstreamRequest,
        response: Response<Reply>,
        is_site: bool,
    ) -> Response<Reply> {
        if is_site || self.route.options().compress {
            return compress::apply(&request.method, &request.headers, response);
        }
        response
    }

    /// Returns the proxy's own response. `detail` is the error of the last attempt, if there was one.
    fn refuse(&self, problem: &Problem, detail: Option<String>, mut active: Active) -> Response<Reply> {
        let service = self.service;
        service.counters.answered(problem.status(), self.began.elapsed());
        if let Some(summary) = problem.cause() {
            let cause = detail.map_or_else(|| summary.to_owned(), |detail| format!("{summary}: {detail}"));
            if !problem.is_intended() && service.log.should_warn() {
                tracing::warn!(app = %service.key.app.qualified(), status = problem.status().as_u16(), cause, "request failed");
            }
            active.record(|outcome| outcome.cause = Some(cause));
        }

        problem.response_with(self.route.options().error_html.as_deref(), active)
    }
}

fn answer(
    client: &Rc<Client>,
    service: &Service,
    exchanged: UpstreamResponse,
    on_upgrade: Option<OnUpgrade>,
    mut active: Active,
) -> Response<Reply> {
    let UpstreamResponse { response, lease, feed, .. } = exchanged;
    let (mut parts, source) = response.into_parts();
    let counters = Rc::clone(&service.counters);
    let by_hop = matches!(source, Source::There { .. }).then(|| hop::upgraded_to(&parts.headers)).flatten();
    headers::prepare_response(&mut parts.headers, parts.status);
    if by_hop.is_none() && parts.status != StatusCode::SWITCHING_PROTOCOLS {
        parts.version = Version::HTTP_11;
        parts.extensions.clear();
        return Response::from_parts(parts, Reply::Download(Download::new(source, lease, counters, active)));
    }

    match (on_upgrade, source, by_hop.zip(feed)) {
        (Some(on_upgrade), Source::There { body, stream, .. }, Some((protocol, feed))) => {
            active.record(|outcome| outcome.status = Some(StatusCode::SWITCHING_PROTOCOLS.as_u16()));
            let held = (Rc::clone(client), stream, active);
            hop::carry(tunnel::upgraded(on_upgrade), feed, body, counters, lease, held);
            changing_over(client, parts, protocol)
        }
        (Some(on_upgrade), Source::Here(connection), _) => {
            let protocol =
                parts.headers.get(UPGRADE).cloned().unwrap_or_else(|| HeaderValue::from_static(""));
            let app = future::ready(Ok(connection.into_tunnel()));
            tunnel::spawn(on_upgrade, app, counters, Some(lease), (Rc::clone(client), active));
            changing_over(client, parts, protocol)
        }
        // A backend that switches protocols without being asked is broken.
        _ => Problem::Unreachable.response(active),
    }
}

/// Builds the 101 response for the client.
pub(crate) fn changing_over(
    client: &Rc<Client>,
    mut parts: http::response::Parts,
    protocol: HeaderValue,
) -> Response<Reply> {
    parts.status = StatusCode::SWITCHING_PROTOCOLS;
    parts.version = Version::HTTP_11;
    parts.extensions = spelling::handshake_extensions();
    parts.headers.insert(UPGRADE, protocol);
    parts.headers.insert(CONNECTION, spelling::connection_upgrade());

    let reply = Reply::Empty { _active: Active::new(Arc::clone(&client.watched)) };
    client.watched.request_begins();
    // Must happen before the client can see the 101 and start sending non-HTTP bytes.
    client.watched.becomes_raw();

    Response::from_parts(parts, reply)
}
