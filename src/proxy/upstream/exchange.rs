//! Tries a request against backends until one responds. `retry.rs` decides whether another attempt follows.
//!
//! ```text
//! pick a backend ─► here: a connection (pooled or new)  ─► answered ─► done
//!       ▲           there: a stream to its owner's proxy │
//!       │                                                ├ unsent, or refused by the owner: any method
//!       └────────────────── try another ─────────────────┴ broken, or node suspected: idempotent only
//! ```

use super::backend::{Backend, Key, Lease, Way};
use super::balance::Balance;
use super::retry::{BrokenAttempts, Decision, FailedAttempt, MAX_ATTEMPTS, Resend, Retries};
use super::{crashers, endless, h2c, http1, suspects};
use crate::account::response::status_of_head;
use crate::by_release::Attempt;
use crate::hop;
use crate::http::body::{Outgoing, Source, Upload};
use crate::http::pages::Problem;
use crate::routing::forwarded::Peer;
use crate::stats::{ServiceCounters, count};
use crate::table::Service;
use crate::worker::Worker;
use crate::{tick, upstream};
use futures_util::future::{self, Either};
use http::header::HOST;
use http::{HeaderMap, Method, Response, Uri};
use nodectl_base::errors;
use nodectl_model::ids::{InstanceId, ReleaseNumber};
use std::cell::{Cell, OnceCell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A request prepared for a backend, which can be sent more than once.
#[derive(Debug, Default)]
pub struct UpstreamRequest {
    pub method: Method,
    pub uri: Uri,
    pub headers: HeaderMap,
    /// The client whose forwarded headers `headers` lacks. HTTP/1 copies them from the connection's buffer, which is
    /// cheaper than five entries in the map; other senders use [`Self::all_headers`].
    pub forwarded_for: Option<Rc<Peer>>,
    pub upload: Option<Rc<Upload>>,
    /// The client asks for a protocol upgrade.
    pub upgrade: bool,
    /// The release that served this client before, and should again.
    pub preferred_release: Option<ReleaseNumber>,
    /// The instance that its sticky cookie names.
    pub pinned: Option<InstanceId>,
    pub settings: upstream::Settings,
    /// Kept here, so that the limit on retries also holds across a wait for an instance.
    pub broken: Cell<BrokenAttempts>,
    /// The backend of the last attempt, and its error: for the access log.
    pub last_backend: Cell<Option<(InstanceId, ReleaseNumber)>>,
    pub cause: RefCell<Option<String>>,
    /// Set by the proxy that counts the request.
    pub stopwatch: OnceCell<crate::account::Stopwatch>,
}

/// The backends that a request may go to.
#[derive(Clone, Copy, Debug)]
pub enum Backends<'a> {
    /// Those in the newest table, so that a waiting request sees replacements as soon as they are ready.
    Of(&'a Service),
    /// Chosen by the node that the request came from.
    Fixed(&'a Balance),
}

impl Backends<'_> {
    fn with<T>(self, read: impl FnOnce(&Balance) -> T) -> T {
        match self {
            Backends::Of(service) => read(&service.newest().as_deref().unwrap_or(service).backends),
            Backends::Fixed(balance) => read(balance),
        }
    }
}

impl UpstreamRequest {
    /// Returns a copy of the headers, with the forwarded ones.
    pub fn all_headers(&self) -> HeaderMap {
        let mut headers = self.headers.clone();
        if let Some((peer, host)) = self.forwarded_for.as_ref().zip(self.headers.get(HOST)) {
            peer.set_direct_headers(&mut headers, host.clone());
        }
        headers
    }

    pub fn timeout(&self, worker: &Worker) -> Duration {
        self.settings.timeout.unwrap_or(worker.limits().response_timeout)
    }

    pub fn connect_timeout(&self, worker: &Worker) -> Duration {
        self.settings.connect_timeout.unwrap_or(worker.limits().connect_timeout)
    }

    pub fn record_cause(&self, cause: String) {
        self.cause.replace(Some(cause));
    }

    /// Returns the request body from its start.
    pub fn body(&self) -> Outgoing {
        self.upload.as_ref().map_or(Outgoing::Empty, Upload::begin)
    }

    /// Whether the whole request can be sent again.
    pub fn is_whole(&self) -> bool {
        self.upload.as_ref().is_none_or(|upload| upload.is_whole())
    }

    /// Whether it may be sent again although a backend may have acted on it (RFC 9110 §9.2.2).
    pub fn is_repeatable(&self) -> bool {
        self.method.is_idempotent() && self.is_whole() && self.settings.retries != Some(0)
    }

    /// Whether the client aborted its own request body.
    fn is_aborted(&self) -> bool {
        self.upload.as_ref().is_some_and(|upload| upload.is_broken())
    }

    fn resend(&self) -> Resend {
        let is_body_unread = self.upload.as_ref().is_some_and(|upload| !upload.is_touched());
        if !self.is_whole() {
            Resend::Never
        } else if self.is_repeatable() || is_body_unread {
            Resend::Always
        } else {
            Resend::IfUnprocessed
        }
    }
}

/// A backend's response, whose body holds its connection.
#[derive(Debug)]
pub struct UpstreamResponse {
    pub response: Response<Source>,
    pub lease: Lease,
    /// Carries bytes to the backend after an upgrade over a hop.
    pub feed: Option<hop::Feed>,
    /// Records the outcome in the per-release metrics.
    pub attempt: Attempt,
    /// An asset that the chosen release lacked. It must not change the client's affinity.
    pub is_from_other_release: bool,
}

impl UpstreamResponse {
    pub fn new(response: Response<Source>, lease: Lease, feed: Option<hop::Feed>) -> Self {
        Self { response, lease, feed, attempt: Attempt::default(), is_from_other_release: false }
    }
}

/// How an attempt ended without a response.
#[derive(Debug)]
pub enum Failure {
    /// Nothing was processed, so another backend may be tried whatever the method.
    NotSent(Problem),
    /// The app accepted no connection, so nothing was processed.
    Refused,
    /// The owner's table is behind ours and lacks the instance. Nothing was processed.
    OwnerLags,
    /// A pooled connection had closed, or was spoiled by an earlier request. Nothing was processed.
    Closed,
    /// The app, a pooled connection or the node failed after something was sent.
    Broken(By),
    /// The backend's node is suspected, and another backend can take the request.
    NodeSuspected,
    /// Retrying would not help.
    Final(Problem),
}

/// The part that failed: the app, a pooled connection or the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum By {
    App,
    PooledConnection,
    Node,
}

/// The reason that no backend responded.
#[derive(Debug)]
pub struct Failed {
    pub problem: Problem,
    /// A backend may have acted on the request.
    pub sent: bool,
    /// No backend was left to try, or too many refused; a future instance may accept the request.
    pub may_wait: bool,
}

impl Failed {
    /// Returns the problem to report. An unsent request gets 503, which tells the client it is safe to retry.
    pub fn for_client(self) -> Problem {
        match self.problem {
            Problem::Unreachable if !self.sent => Problem::NothingReady,
            problem => problem,
        }
    }
}

/// Sends a request, with retries. `began` is its start time for metrics; it is `None` at the receiving end of
/// a hop, because the sending proxy counts the request.
///
/// # Errors
/// No backend responded.
pub async fn exchange(
    worker: &Rc<Worker>,
    backends: Backends<'_>,
    counters: &ServiceCounters,
    request: &UpstreamRequest,
    began: Option<Instant>,
) -> Result<UpstreamResponse, Failed> {
    let release = backends.with(|balance| balance.draw(request.preferred_release));
    let mut retries = Retries::new(release, request.upgrade || request.settings.forbids_reuse);
    retries.broken = request.broken.get();
    retries.needs_new_connection |= retries.broken.last.is_some();

    for number in 0..MAX_ATTEMPTS {
        if number > 0 {
            count(&counters.retries, 1);
        }

        let Some(backend) = backends.with(|balance| pick(worker, balance, request, &retries)) else {
            let Some(delay) = retries.handle_no_backend() else { return Err(retries.give_up(false)) };
            Box::pin(tokio::time::sleep(delay)).await;
            continue;
        };

        let since = if number == 0 { began } else { began.map(|_| Instant::now()) };
        let attempt = counters.releases.attempt(backend.release, since, request.stopwatch.get());
        let sent_at_ms = tick::now_ms();
        let failure = match send(worker, backends, &backend, &retries, request).await {
            Ok(mut exchanged) => {
                exchanged.lease.handle_response(endless::is_endless(&request.method, &exchanged.response));
                exchanged.lease.is_page = upstream::assets::is_page(&exchanged.response);
                if let Some(upload) = &request.upload {
                    upload.settle();
                }
                if let Backends::Of(service) = backends {
                    crashers::handle_response(&service.key, &request.uri);
                    suspects::handle_response(&service.key, &request.uri);
                }
                count(&backend.responses, 1);
                worker.add_to_retry_budget();
                let is_success = !status_of_head(&exchanged.response).is_server_error();
                record_health(worker, backends, counters, &backend, is_success);
                return Ok(UpstreamResponse { attempt, ..exchanged });
            }
            Err(failure) => failure,
        };

        if let Some(upload) = &request.upload {
            upload.end_attempt();
        }
        if failure.counts_against_app(request) {
            record_health(worker, backends, counters, &backend, false);
            if matches!(failure, Failure::Final(Problem::TimedOut)) {
                attempt.late()
            } else {
                attempt.failed()
            }
        } else {
            attempt.forget();
        }

        if matches!(failure, Failure::NodeSuspected | Failure::Broken(By::Node)) {
            retries.avoided.extend(backends.with(|balance| in_same_zone(balance, &backend)));
        }

        let age = Duration::from_millis(tick::now_ms().saturating_sub(sent_at_ms));
        let is_last = request.settings.is_sent_once
            || Box::pin(crashes_app(backends, &backend, request, &failure, &retries, age)).await;
        let decision = retries.handle_failure(FailedAttempt {
            failure,
            backend: backend.key,
            resend: request.resend(),
            max_retries: if is_last { Some(0) } else { request.settings.retries },
        });
        request.broken.set(retries.broken);
        match decision {
            Decision::Retry => {}
            Decision::RetryWithinBudget if worker.take_retry_from_budget() => {}
            Decision::RetryWithinBudget | Decision::GiveUp => break,
        }
    }

    Err(retries.give_up(true))
}

/// Whether the request, whose attempt failed at that `age`, seems to crash the app. A route's own `retries` always
/// apply.
async fn crashes_app(
    backends: Backends<'_>,
    backend: &Backend,
    request: &UpstreamRequest,
    failure: &Failure,
    retries: &Retries,
    age: Duration,
) -> bool {
    let (Backends::Of(service), Failure::Broken(By::App | By::PooledConnection)) = (backends, failure) else {
        return false;
    };
    if request.settings.retries.is_some() {
        return false;
    }

    let has_broken_twice = retries.broken.last.is_some_and(|by| by != By::Node);
    if !has_broken_twice && crashers::contains(&service.key, &request.uri) {
        return true;
    }

    // An instance that is being stopped leaves the table anyway, and another release may well answer the request.
    let is_suspect = age < suspects::CRASH_TIME_MAX
        && backend.is_open()
        && backend.outside.is_none()
        && !service.backends.has_several_releases
        && suspects::handle_break(&service.key, &request.uri, backend.key);
    let is_listed = || backends.with(|balance| balance.iter().any(|it| it.key == backend.key));
    let is_to_blame = has_broken_twice
        || is_suspect && request.is_repeatable() && suspects::is_to_blame(backend, is_listed).await;
    if is_to_blame {
        crashers::record(&service.key, &request.uri);
    }
    is_to_blame
}

/// The remote backends that may be about to fail with the node of `lost`. Empty while traffic is split, because
/// avoiding them could move the client to another release.
fn in_same_zone(balance: &Balance, lost: &Backend) -> Vec<Key> {
    if balance.is_split() {
        return Vec::new();
    }

    let Way::There(lost) = &lost.way else { return Vec::new() };
    balance
        .iter()
        .filter(|backend| matches!(&backend.way, Way::There(peer) if peer.shares_zone_with(lost)))
        .map(|backend| backend.key)
        .collect()
}

fn pick(
    worker: &Worker,
    balance: &Balance,
    request: &UpstreamRequest,
    retries: &Retries,
) -> Option<Rc<Backend>> {
    let pick_outside = |tried: &[Key]| {
        let pinned = request.pinned.and_then(|instance| balance.pinned(instance, tried));
        pinned.or_else(|| balance.pick(retries.release, tried, || worker.random()))
    };

    // A stale connection is no reason to move a client to another instance or release.
    let keeps_affinity =
        retries.broken.last == Some(By::PooledConnection) && (request.pinned.is_some() || balance.is_split());
    if retries.avoided.is_empty() || keeps_affinity {
        return pick_outside(&retries.excluded);
    }

    let tried = [retries.excluded.as_slice(), retries.avoided.as_slice()].concat();
    pick_outside(if balance.has_other(&tried) { &tried } else { &retries.excluded })
}

/// Makes one attempt. The paths that a local HTTP/1 app does not need are boxed, to keep every request's future small.
async fn send(
    worker: &Rc<Worker>,
    backends: Backends<'_>,
    backend: &Rc<Backend>,
    retries: &Retries,
    request: &UpstreamRequest,
) -> Result<UpstreamResponse, Failure> {
    request.last_backend.set(Some((backend.key.0, backend.release)));
    let lease = match backends {
        Backends::Of(_) => backend.lease(),
        Backends::Fixed(_) => backend.lease_unbalanced(),
    };
    let ended = match (&backend.way, &backend.outside) {
        (_, Some(server)) => {
            Box::pin(server.attempt(worker, lease, request, retries.needs_new_connection)).await
        }
        (Way::Here(_), None) if request.settings.is_h2c && !request.upgrade => {
            Box::pin(h2c::attempt(worker, lease, request)).await
        }
        (Way::Here(_), None) => send_local(worker, lease, request, retries.needs_new_connection).await,
        (Way::There(peer), None) => {
            // While no other backend is good, it is better to keep waiting for this one.
            let excluded = || [retries.excluded.as_slice(), &[backend.key]].concat();
            let another = || backends.with(|balance| balance.has_other(&excluded()));
            Box::pin(hop::attempt(worker, lease, peer, request, another)).await
        }
    };

    match ended {
        Err(Failure::Final(Problem::TimedOut)) => {
            request.record_cause(format!("no response within {:?}", request.timeout(worker)))
        }
        Err(Failure::NodeSuspected) => {
            request.record_cause("the instance's node stopped responding".to_owned())
        }
        _ => {}
    }

    ended
}

impl Failure {
    /// Whether the app received the request, or should have, and did not respond.
    fn counts_against_app(&self, request: &UpstreamRequest) -> bool {
        match self {
            _ if request.is_aborted() || request.settings.port.is_some() => false,
            Failure::Refused | Failure::Broken(By::App) => true,
            // An immediate retry loses nothing but an idle connection.
            Failure::Broken(By::PooledConnection) => !request.is_repeatable(),
            Failure::Final(problem) => matches!(problem, Problem::TimedOut | Problem::Unreachable),
            _ => false,
        }
    }
}

/// Records a backend's result, and notifies the node if that ejects a local backend.
fn record_health(
    worker: &Worker,
    backends: Backends<'_>,
    counters: &ServiceCounters,
    backend: &Backend,
    is_success: bool,
) {
    if backends.with(|balance| balance.answered(backend, is_success)) {
        count(&counters.left_out, 1);
        if backend.is_here() {
            worker.report_trouble(backend, "it fails more often than other instances".to_owned());
        }
    }
}

/// One attempt over a connection of this proxy.
pub async fn send_local(
    worker: &Rc<Worker>,
    lease: Lease,
    request: &UpstreamRequest,
    needs_new_connection: bool,
) -> Result<UpstreamResponse, Failure> {
    let backend = lease.backend();
    let pooled = match needs_new_connection || request.settings.port.is_some() {
        true => None,
        false => backend.take_idle(request.is_repeatable() && request.upload.is_none()),
    };
    let is_reused = pooled.is_some();
    let mut connection = match pooled {
        Some(connection) => connection,
        None => Box::pin(connect(worker, backend, request)).await?,
    };

    // The gate may have closed while the connection was made.
    if !backend.is_open() {
        return Err(Failure::NotSent(Problem::NothingReady));
    }
    count(&backend.requests, 1);
    backend.load.record_local_request();

    let timeout = request.timeout(worker);
    let sent = in_time(pin!(connection.send(request)), timeout, request.upload.as_deref()).await;
    let error = match sent {
        None => return Err(Failure::Final(Problem::TimedOut)),
        Some(Ok(head)) => {
            backend.answered();
            backend.load.record_local_response();
            return Ok(UpstreamResponse::new(
                Response::from_parts(head, Source::Here(connection)),
                lease,
                None,
            ));
        }
        Some(Err(error)) => error,
    };

    request.record_cause(errors::chain(&error));
    Err(match error {
        http1::Error::Upload(_) => Failure::Final(Problem::Unreachable),
        // The app refused the request line and closed the connection, so it has not processed the request.
        http1::Error::Leftovers if request.is_whole() && request.settings.retries != Some(0) => {
            Failure::Closed
        }
        // Also for an invalid response, which may be a leftover of the previous exchange.
        _ if is_reused => Failure::Broken(By::PooledConnection),
        http1::Error::Io(_) | http1::Error::Closed if request.settings.port.is_some() => {
            Failure::Broken(By::App)
        }
        http1::Error::Io(_) | http1::Error::Closed => {
            worker.refused(backend, || format!("broke a new connection: {error}"));
            Failure::Broken(By::App)
        }
        _ => Failure::Final(Problem::Unreachable),
    })
}

async fn connect(
    worker: &Worker,
    backend: &Backend,
    request: &UpstreamRequest,
) -> Result<Box<http1::Connection>, Failure> {
    let connected = backend.connect_port(request.settings.port, request.connect_timeout(worker), false).await;
    connected.map(http1::Connection::new).map_err(|error| connect_failed(worker, backend, request, &error))
}

/// Records that an app accepted no connection.
pub fn connect_failed(
    worker: &Worker,
    backend: &Backend,
    request: &UpstreamRequest,
    error: &std::io::Error,
) -> Failure {
    let cause = format!("could not connect: {error}");
    if request.settings.port.is_some() {
        request.record_cause(cause);
        return Failure::Final(Problem::Unreachable);
    }
    worker.refused(backend, || cause.clone());
    request.record_cause(cause);
    Failure::Refused
}

/// Returns the result of `sent`, or `None` after `timeout`. Upload progress restarts the timeout.
pub async fn in_time<T>(
    mut sent: Pin<&mut impl Future<Output = T>>,
    timeout: Duration,
    upload: Option<&Upload>,
) -> Option<T> {
    let began = tick::now();
    // Most responses arrive before the next tick, and so never need a timer.
    if timeout > 2 * tick::EVERY
        && let Either::Left((result, _)) = future::select(&mut sent, tick::next()).await
    {
        return Some(result);
    }

    let mut wait = timeout.saturating_sub(began.elapsed());
    loop {
        match Box::pin(tokio::time::timeout(wait, &mut sent)).await {
            Ok(result) => return Some(result),
            Err(_) => {
                let quiet = Duration::from_millis(upload?.quiet_ms());
                wait = timeout.checked_sub(quiet).filter(|left| !left.is_zero())?;
            }
        }
    }
}
