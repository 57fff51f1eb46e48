//! Tells a busy instance from a deadlocked one when its health checks time out.
//!
//! A server with one worker answers a check only after the requests ahead of it. So a timeout with requests in
//! flight starts a *long check*, which may wait as long as a request. If that times out too, every request ahead
//! of it has used up its time, and the instance is stuck however many new requests arrive.
//! The timeout does not limit the body of a response, so the long check is repeated while a body makes progress.
//! With or without requests, no timeout counts while `activity.rs` excuses the instance.

use super::activity::{Patience, TIMEOUTS_MAX};
use super::{Activity, Answer, Containers, Gate, requests};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nodectl_base::background;
use nodectl_model::app::Check;
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use nodectl_runtime::network::incoming::Incoming;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// The proxy's timeout for a route that sets none.
pub(crate) const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The requests of one attempt, through the proxy or not.
pub(crate) struct Traffic {
    instance: InstanceId,
    /// The longest of the process's routes.
    request_timeout: Duration,
    has_requests: Box<dyn Fn() -> BoxFuture<'static, Option<bool>> + Send + Sync>,
    /// Within the last `request_timeout`.
    has_streamed: Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>,
    activity: Box<dyn Fn() -> Activity + Send + Sync>,
}

impl Traffic {
    /// `None` for a managed database, whose checks do not queue behind its clients.
    pub fn of<G: Gate, C: Containers>(
        assignment: &Assignment,
        attempt: u32,
        gate: Arc<G>,
        containers: Arc<C>,
    ) -> Option<Self> {
        let spec = assignment.process().filter(|spec| !spec.is_database_server())?;
        let request_timeout = request_timeout(assignment);

        let instance = assignment.instance.id;
        let has_http_check = spec
            .liveness
            .iter()
            .chain([&spec.health])
            .any(|it| matches!(it.check, Check::Http { .. } | Check::Grpc { .. }));
        let asks_proxy = serves_http(assignment) || (has_http_check && spec.port.is_some());
        let host = Arc::clone(&containers);
        let activity = Box::new(move || host.activity(instance, attempt));
        let sources = Arc::new(Sources { gate, containers, instance, attempt, has_http_check, asks_proxy });

        let stream_sources = Arc::clone(&sources);
        let has_streamed =
            Box::new(move || Arc::clone(&stream_sources).has_streamed(request_timeout).boxed());
        let has_requests = Box::new(move || Arc::clone(&sources).has_requests().boxed());
        Some(Self { instance, request_timeout, has_requests, has_streamed, activity })
    }
}

/// The longest timeout of the process's routes.
pub(crate) fn request_timeout(assignment: &Assignment) -> Duration {
    let process = &assignment.instance.process;
    let routes: Vec<_> =
        assignment.release.spec.routes.iter().filter(|route| route.process == *process).collect();

    let mut timeouts: Vec<_> = routes.iter().map(|route| route.options.timeout_ms).collect();
    // Other paths arrive through the app's default host.
    if routes.iter().all(|route| route.path != "/") {
        timeouts.push(None);
    }
    let longest =
        timeouts.into_iter().map(|ms| ms.map_or(DEFAULT_REQUEST_TIMEOUT, Duration::from_millis)).max();
    longest.unwrap_or(DEFAULT_REQUEST_TIMEOUT)
}

/// Whether the process has a port that is not only a TCP service.
pub(crate) fn serves_http(assignment: &Assignment) -> bool {
    assignment.process().is_some_and(|process| process.port.is_some()) && !is_only_tcp(assignment)
}

/// Whether the process has a TCP service and no route.
pub(crate) fn is_only_tcp(assignment: &Assignment) -> bool {
    let spec = &assignment.release.spec;
    let process = &assignment.instance.process;
    spec.routes.iter().all(|route| route.process != *process)
        && spec.tcp.iter().any(|service| service.process == *process)
}

/// The two sources of an attempt's traffic: the proxy's counts, and the container's sockets.
struct Sources<G, C> {
    gate: Arc<G>,
    containers: Arc<C>,
    instance: InstanceId,
    attempt: u32,
    /// A waiting check looks like a request, so connections from the host are left to the proxy.
    has_http_check: bool,
    asks_proxy: bool,
}

impl<G: Gate, C: Containers> Sources<G, C> {
    async fn has_requests(self: Arc<Self>) -> Option<bool> {
        if self.connections().await.iter().any(requests::is_active) {
            return Some(true);
        }
        if self.asks_proxy { self.gate.has_requests(self.instance, self.attempt).await } else { Some(false) }
    }

    async fn has_streamed(self: Arc<Self>, period: Duration) -> bool {
        self.gate.has_streamed(self.instance, self.attempt, period).await
            || self.connections().await.iter().any(|it| requests::has_sent_within(it, period))
    }

    async fn connections(&self) -> Vec<Incoming> {
        let mut connections = self.containers.connections(self.instance, self.attempt).await;
        connections.retain(|it| !(it.is_from_host && self.has_http_check));
        connections
    }
}

/// The effect of one check result on a restart.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It counts this many times: more than once to make up for undecided results.
    Counts(usize),
    /// The long check is still waiting.
    Undecided,
    /// The long check got this result.
    Late(Answer),
}

/// The consecutive timeouts of one check.
pub(crate) struct Timeouts<'a> {
    traffic: Option<&'a Traffic>,
    state: State,
    heeds_work: bool,
    /// `None` while the instance responds.
    patience: Option<Patience>,
    /// Whether an `exec` has excused the last result, which would have counted.
    pub awaits_exec: bool,
}

enum State {
    Responsive,
    /// The instance had no requests when a check last timed out.
    Idle,
    Waiting {
        long_check: AbortOnDropHandle<Answer>,
        long_checks: u32,
        timeouts: usize,
    },
    Stuck,
}

impl<'a> Timeouts<'a> {
    /// An `exec` always excuses a timeout. The instance's own work does so only if this `heeds_work`.
    pub fn new(traffic: Option<&'a Traffic>, heeds_work: bool) -> Self {
        Self { traffic, state: State::Responsive, heeds_work, patience: None, awaits_exec: false }
    }

    /// `check` repeats the check with the given timeout.
    pub async fn judge<F>(&mut self, answer: &Answer, check: impl FnOnce(Duration) -> F) -> Verdict
    where
        F: Future<Output = Answer> + Send + 'static,
    {
        let Some(traffic) = self.traffic.filter(|_| answer.is_timeout()) else {
            self.state = State::Responsive;
            self.patience = None;
            self.awaits_exec = false;
            return Verdict::Counts(1);
        };

        let now = Instant::now();
        let patience = self.patience.get_or_insert_with(|| {
            let patience = Patience::new(traffic.request_timeout, now);
            if self.heeds_work { patience } else { patience.ignoring_work() }
        });
        let activity = (traffic.activity)();
        let is_excused = patience.excuses(activity, now);

        let verdict = self.judge_by_requests(traffic, check).await;
        let counts = matches!(verdict, Verdict::Counts(_));
        self.awaits_exec = counts && activity.has_exec;
        if counts && is_excused { Verdict::Undecided } else { verdict }
    }

    async fn judge_by_requests<F>(&mut self, traffic: &Traffic, check: impl FnOnce(Duration) -> F) -> Verdict
    where
        F: Future<Output = Answer> + Send + 'static,
    {
        let instance = traffic.instance.0;

        match &mut self.state {
            State::Stuck => Verdict::Counts(1),
            State::Responsive | State::Idle => {
                // An instance that left routing without requests has received none since.
                let was_idle = matches!(self.state, State::Idle);
                if !(traffic.has_requests)().await.unwrap_or(!was_idle) {
                    self.state = State::Idle;
                    return Verdict::Counts(1);
                }

                tracing::debug!(instance, "a health check timed out behind requests; waiting for them");
                let long_check = AbortOnDropHandle::new(background::spawn(check(traffic.request_timeout)));
                self.state = State::Waiting { long_check, long_checks: 1, timeouts: 1 };
                Verdict::Undecided
            }
            State::Waiting { long_check, long_checks, timeouts } => {
                *timeouts += 1;
                let timeouts = *timeouts;
                match (&mut *long_check).now_or_never() {
                    None => Verdict::Undecided,
                    Some(Ok(late)) if !late.is_timeout() => {
                        self.state = State::Responsive;
                        self.patience = None;
                        Verdict::Late(late)
                    }
                    Some(_) => {
                        if *long_checks < TIMEOUTS_MAX && (traffic.has_streamed)().await {
                            tracing::debug!(instance, "a response is still streaming; waiting for it");
                            *long_checks += 1;
                            *long_check =
                                AbortOnDropHandle::new(background::spawn(check(traffic.request_timeout)));
                            return Verdict::Undecided;
                        }

                        tracing::info!(
                            instance,
                            "an instance answered no health check within its request timeout"
                        );
                        self.state = State::Stuck;
                        Verdict::Counts(timeouts)
                    }
                }
            }
        }
    }
}
