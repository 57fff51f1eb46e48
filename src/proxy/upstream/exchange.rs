//! Tries a request against backends until one responds. Retries only when repeating the request is
//! safe.
//!
//! ```text
//! pick a backend ─► here: a connection (pooled or new)  ─► answered ─► done
//!       ▲           there: a stream to its owner's proxy │
//!       │                                                ├ unsent, or refused by the owner: any method
//!       └────────────────── try another ─────────────────┴ broken, or node suspected: idempotent only
//! ```

use super::backend::{Backend, Key, Lease, Way};
use super::balance::{Balance, Drawn};
use super::{h2c, http1};
use crate::by_release::Attempt;
use crate::hop;
use crate::http::body::{Outgoing, Source, Upload};
use crate::http::pages::Problem;
use crate::stats::{ServiceCounters, count};
use crate::table::Service;
use crate::worker::Worker;
use crate::{tick, upstream};
use futures_util::future::{self, Either};
use http::{HeaderMap, Method, Response, Uri};
use nodectl_model::backoff::Backoff;
use nodectl_model::ids::{InstanceId, ReleaseNumber};
use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Maximum attempts that may fail after the request was sent, in case all backends are broken.
const MAX_BROKEN: usize = 5;
/// Maximum attempts in total, most of them refused before anything was sent. Allows for a release with many
/// instances that has just been replaced.
const MAX_REFUSED: usize = 24;
/// Backoff while an owner's table is behind ours. Nodes learn of a change within milliseconds of each other;
/// the waits add up to a second, and apply only if no other backend is available.
const TABLE_WAIT: Backoff = Backoff::from_millis(8, 600);
/// Maximum attempts on one backend that find their connection closed just before use.
const MAX_CLOSED: usize = 3;

/// A request prepared for a backend, which can be sent more than once.
#[derive(Debug, Default)]
pub struct UpstreamRequest {
    pub method: Method,
    pub uri: Uri,
    pub headers: HeaderMap,
    pub upload: Option<Rc<Upload>>,
    /// The client asks for a protocol upgrade.
    pub upgrade: bool,
    /// The release that served this client before, and should again.
    pub had: Option<ReleaseNumber>,
    /// The instance that its sticky cookie names.
    pub pinned: Option<InstanceId>,
    pub settings: upstream::Settings,
    /// The backend of the last attempt, and its error: for the access log.
    pub last_backend: Cell<Option<(InstanceId, ReleaseNumber)>>,
    pub cause: RefCell<Option<String>>,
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
    pub fn timeout(&self, worker: &Worker) -> Duration {
        self.settings.timeout.unwrap_or(worker.limits().response_timeout)
    }

    pub fn connect_timeout(&self, worker: &Worker) -> Duration {
        self.settings.connect_timeout.unwrap_or(worker.limits().connect_timeout)
    }

    pub fn record_cause(&self, cause: String) {
        self.cause.replace(Some(cause));
    }

    /// Maximum attempts that may fail after the request was sent.
    fn max_broken(&self) -> usize {
        self.settings.retries.map_or(MAX_BROKEN, |retries| usize::from(retries) + 1)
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
    pub fn may_happen_twice(&self) -> bool {
        self.method.is_idempotent() && self.is_whole() && self.settings.retries != Some(0)
    }

    /// Whether the client aborted its own request body.
    fn is_to_blame(&self) -> bool {
        self.upload.as_ref().is_some_and(|upload| upload.is_broken())
    }

    /// Whether the request has a body of which nothing was read, so no backend has acted on it.
    fn is_untouched_upload(&self) -> bool {
        self.upload.as_ref().is_some_and(|upload| !upload.is_touched())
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
}

impl UpstreamResponse {
    pub fn new(response: Response<Source>, lease: Lease, feed: Option<hop::Feed>) -> Self {
        Self { response, lease, feed, attempt: Attempt::default() }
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
    NotYet,
    /// A pooled connection had closed. Nothing was sent, and the backend is not at fault.
    Closed,
    /// The app, a pooled connection or the node failed after something was sent.
    Broken(By),
    /// The backend's node is suspected, and another backend can take the request.
    Doubted,
    /// Retrying would not help.
    Final(Problem),
}

/// The part that failed: the app, a pooled connection or the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum By {
    App,
    Kept,
    Node,
}

/// The reason that no backend responded.
#[derive(Debug)]
pub struct Failed {
    pub problem: Problem,
    /// A backend may have acted on the request.
    pub sent: bool,
    /// No backend was left to try, or too many refused; a future instance may accept the request.
    pub nobody_left: bool,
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
    let mut drawn = backends.with(|balance| balance.draw(request.had));
    let (mut tried, mut broken, mut closed, mut sent) = (Vec::new(), 0, 0, false);
    let mut problem = Problem::NothingReady;
    // Backends whose owners have an older table than ours, and the next delay before retrying them.
    let (mut early, mut wait) = (Vec::new(), TABLE_WAIT.first);

    // Whether to bypass the pool, as after a pooled connection failed.
    let mut anew = request.upgrade;
    for attempt in 0..MAX_REFUSED {
        if attempt > 0 {
            count(&counters.retries, 1);
        }

        let pick = |balance: &Balance| {
            let pinned = request.pinned.and_then(|instance| balance.pinned(instance, &tried));
            pinned.or_else(|| balance.pick(drawn, &tried, || worker.random()))
        };
        let Some(backend) = backends.with(pick) else {
            if early.is_empty() {
                return Err(Failed { problem, sent, nobody_left: true });
            }
            Box::pin(tokio::time::sleep(wait)).await;
            wait = TABLE_WAIT.after(wait);
            tried.retain(|key| !early.contains(key));
            early.clear();
            continue;
        };

        let since = if attempt == 0 { began } else { began.map(|_| Instant::now()) };
        let heard = counters.releases.attempt(backend.release, since, request.upload.is_some());
        let failure = match send(worker, backends, &backend, &tried, request, anew).await {
            Ok(exchanged) => {
                if let Some(upload) = &request.upload {
                    upload.settle();
                }
                worker.budget_earned();
                note(worker, backends, counters, &backend, !exchanged.response.status().is_server_error());
                return Ok(UpstreamResponse { attempt: heard, ..exchanged });
            }
            Err(failure) => failure,
        };

        if request.is_to_blame() || !failure.is_of_app(request) {
            heard.forget();
        } else {
            note(worker, backends, counters, &backend, false);
            if matches!(failure, Failure::Final(Problem::TimedOut)) { heard.late() } else { heard.failed() }
        }

        match failure {
            Failure::NotYet => {
                problem = Problem::NothingReady;
                tried.push(backend.key);
                if wait < TABLE_WAIT.longest {
                    early.push(backend.key);
                }
            }
            Failure::NotSent(reason) => {
                problem = reason;
                tried.push(backend.key);
            }
            Failure::Refused => {
                problem = Problem::Unreachable;
                tried.push(backend.key);
            }
            Failure::Closed => {
                (problem, anew, closed) = (Problem::Unreachable, true, closed + 1);
                if closed == MAX_CLOSED {
                    tried.push(backend.key);
                }
            }
            Failure::Doubted => {
                (problem, sent, broken) = (Problem::Unreachable, true, broken + 1);
                tried.push(backend.key);
                if broken >= request.max_broken() || (broken > 1 && !worker.budget_spent()) {
                    break;
                }
            }
            Failure::Broken(by) => {
                (problem, sent, anew, broken) = (Problem::Unreachable, true, true, broken + 1);
                if !backend.is_here() {
                    tried.push(backend.key);
                }
                if by == By::App {
                    // This release may be faulty, so fall back to the one with the largest share.
                    drawn = Drawn::default();
                }

                // A dead pooled connection costs no retry budget: the retry uses a new connection, so it
                // happens once per request, and an app that closes after each response is not down. The first
                // node failure is also free: the remaining nodes take over its load, and none receives the
                // request twice.
                let free = by == By::Kept || (by == By::Node && broken == 1);
                let again = request.may_happen_twice() || request.is_untouched_upload();
                if !again || broken >= request.max_broken() || !(free || worker.budget_spent()) {
                    break;
                }
            }
            Failure::Final(reason) => {
                (problem, sent) = (reason, true);
                break;
            }
        }

        if !request.is_whole() {
            break;
        }
    }

    // While all instances are being replaced, the attempts may run out before one accepts the request.
    Err(Failed { problem, sent, nobody_left: !sent })
}

/// Makes one attempt. The paths that a local HTTP/1 app does not need are boxed, to keep every request's future small.
async fn send(
    worker: &Rc<Worker>,
    backends: Backends<'_>,
    backend: &Rc<Backend>,
    tried: &[Key],
    request: &UpstreamRequest,
    anew: bool,
) -> Result<UpstreamResponse, Failure> {
    request.last_backend.set(Some((backend.key.0, backend.release)));
    let lease = backend.lease();
    let ended = match &backend.way {
        Way::Here(_) if request.settings.is_h2c && !request.upgrade => {
            Box::pin(h2c::attempt(worker, lease, request)).await
        }
        Way::Here(_) => here(worker, lease, request, anew).await,
        Way::There(peer) => {
            // While no other backend is good, it is better to keep waiting for this one.
            let another = || backends.with(|balance| balance.has_other(&[tried, &[backend.key]].concat()));
            Box::pin(hop::attempt(worker, lease, peer, request, another)).await
        }
    };

    match ended {
        Err(Failure::Final(Problem::TimedOut)) => {
            request.record_cause(format!("no response within {:?}", request.timeout(worker)))
        }
        Err(Failure::Doubted) => request.record_cause("the instance's node stopped responding".to_owned()),
        _ => {}
    }

    ended
}

impl Failure {
    /// Whether the app received the request, or should have, and did not respond.
    fn is_of_app(&self, request: &UpstreamRequest) -> bool {
        match self {
            Failure::Refused | Failure::Broken(By::App) => true,
            // An immediate retry loses nothing but an idle connection.
            Failure::Broken(By::Kept) => !request.may_happen_twice(),
            Failure::Final(problem) => matches!(problem, Problem::TimedOut | Problem::Unreachable),
            _ => false,
        }
    }
}

/// Records a backend's result, and notifies the node if that ejects a local backend.
fn note(worker: &Worker, backends: Backends<'_>, counters: &ServiceCounters, backend: &Backend, well: bool) {
    if backends.with(|balance| balance.answered(backend, well)) {
        count(&counters.left_out, 1);
        if backend.is_here() {
            worker.report_trouble(backend, "it fails more often than other instances".to_owned());
        }
    }
}

/// One attempt at an instance of this node.
async fn here(
    worker: &Rc<Worker>,
    lease: Lease,
    request: &UpstreamRequest,
    anew: bool,
) -> Result<UpstreamResponse, Failure> {
    let backend = lease.backend();
    let kept =
        if anew { None } else { backend.take_idle(request.may_happen_twice() && request.upload.is_none()) };
    let was_kept = kept.is_some();
    let mut connection = match kept {
        Some(connection) => connection,
        None => Box::pin(connect(worker, backend, request)).await?,
    };

    // The gate may have closed while the connection was made.
    if !backend.is_open() {
        return Err(Failure::NotSent(Problem::NothingReady));
    }
    count(&backend.requests, 1);

    let timeout = request.timeout(worker);
    let sent = in_time(pin!(connection.send(request)), timeout, request.upload.as_deref()).await;
    let error = match sent {
        None => return Err(Failure::Final(Problem::TimedOut)),
        Some(Ok(head)) => {
            backend.answered();
            return Ok(UpstreamResponse::new(
                Response::from_parts(head, Source::Here(connection)),
                lease,
                None,
            ));
        }
        Some(Err(error)) => error,
    };

    request.record_cause(error_chain(&error));
    if !matches!(error, http1::Error::Io(_) | http1::Error::Closed) {
        return Err(Failure::Final(Problem::Unreachable));
    }
    if !was_kept {
        worker.refused(backend, || format!("broke a new connection: {error}"));
    }

    Err(Failure::Broken(if was_kept { By::Kept } else { By::App }))
}

async fn connect(
    worker: &Worker,
    backend: &Backend,
    request: &UpstreamRequest,
) -> Result<Box<http1::Connection>, Failure> {
    let connected = backend.connect_stream(request.connect_timeout(worker)).await;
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
    worker.refused(backend, || cause.clone());
    request.record_cause(cause);
    Failure::Refused
}

/// Returns an error and its sources on one line.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let sources = std::iter::successors(error.source(), |source| (*source).source());
    sources.fold(error.to_string(), |text, source| format!("{text}: {source}"))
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
