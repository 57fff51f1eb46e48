//! The task behind the handle: it talks to the proxy process and restarts it when it ends.

use super::super::callers::{CallerList, NOT_NEEDED};
use super::super::changed_entries::ChangedEntries;
use super::super::link::Link;
use super::super::sockets::Sockets;
use super::super::spawn::{self, First, ProxyProcess};
use super::super::{convert, handover, wire};
use super::{Event, GateClosed, SupervisorRequest, blocking};
use crate::edge::handle::Published;
use crate::edge::listeners::ListenerSet;
use crate::{AccessPage, AccessQuery, Config, ServiceBacklog};
use nodectl_base::clock;
use nodectl_model::backoff::Backoff;
use nodectl_model::ids::{InstanceId, ViewVersion};
use nodectl_model::routes::RoutingTable;
use nodectl_pki::Credentials;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{broadcast, mpsc, oneshot, watch};

/// Closed gates replayed to a new proxy. Older ones have long left every table.
const REMEMBERED_GATES: usize = 1024;

/// Infrequent, because pings only detect a proxy that is alive but unresponsive.
const PING_EVERY: Duration = Duration::from_secs(2);

/// A node has its first table within milliseconds of starting. After this long something is wrong, and
/// clients should get a response rather than keep waiting.
const TABLE_WITHIN: Duration = Duration::from_secs(10);

/// Every worker reports a failing backend again after each pause, several times a second at first.
const TROUBLE_LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Task {
    pub(super) config: Arc<Config>,
    /// `None` once they were closed for shutdown.
    pub(super) sockets: Option<Arc<Sockets>>,
    pub(super) inbox: mpsc::Receiver<SupervisorRequest>,
    pub(super) table: watch::Receiver<Option<Arc<RoutingTable>>>,
    pub(super) changed_entries: ChangedEntries,
    pub(super) credentials: watch::Receiver<Option<Credentials>>,
    pub(super) edge: watch::Receiver<Option<Arc<Published>>>,
    pub(super) wanted_certificates: broadcast::Sender<String>,
    pub(super) refused_certificates: broadcast::Receiver<String>,
    pub(super) listeners: watch::Receiver<ListenerSet>,
    pub(super) callers: watch::Receiver<CallerList>,
    pub(super) callers_applied: watch::Sender<u64>,
    /// The digest of the binary that the proxy should run.
    pub(super) program: String,
    pub(super) pid: watch::Sender<Option<u32>>,
    pub(super) served: watch::Sender<Option<ViewVersion>>,
    pub(super) events: broadcast::Sender<Event>,
    /// Closed gates, oldest first.
    pub(super) gates: VecDeque<wire::CloseGate>,
    pub(super) waiting_gates: BTreeMap<u64, (wire::CloseGate, oneshot::Sender<GateClosed>)>,
    pub(super) waiting_stats: BTreeMap<u64, oneshot::Sender<wire::Stats>>,
    pub(super) waiting_logs: BTreeMap<u64, oneshot::Sender<AccessPage>>,
    pub(super) waiting_backlogs: BTreeMap<u64, oneshot::Sender<Vec<ServiceBacklog>>>,
    /// The time of the last log line about each instance and attempt.
    pub(super) logged_trouble: BTreeMap<(u64, u32), Instant>,
    pub(super) next_request: u64,
}

/// The reason that a session with a proxy ended.
enum End {
    /// The process is gone.
    Exited,
    /// The process runs another build and was asked to drain.
    Retired,
    /// The process is alive, but the connection broke.
    LinkLost(io::Error),
    /// The handle was dropped: leave the proxy running.
    HandleGone,
    Shutdown(oneshot::Sender<()>),
}

impl Task {
    pub(super) async fn run(mut self, mut process: ProxyProcess) {
        loop {
            let born = Instant::now();
            let next = match self.keep(&mut process).await {
                End::HandleGone => return,
                End::Shutdown(reply) => {
                    self.shut_down(process).await;
                    // The caller may be gone; the proxy has stopped either way.
                    let _ = reply.send(());
                    return;
                }
                End::Retired => self.succeed(process).await,
                End::LinkLost(_) | End::Exited => self.replace(process, born.elapsed()).await,
            };

            let Some(next) = next else { return };
            process = next;
        }
    }

    /// Supervises one process until it ends, reconnecting as needed.
    async fn keep(&mut self, process: &mut ProxyProcess) -> End {
        let Ok(mut exited) = spawn::watch_end(&process.pidfd) else { return End::Exited };
        loop {
            let end = match self.open_link(process).await {
                Ok(link) => self.talk(link, &process.hello, &mut exited).await,
                Err(e) => End::LinkLost(e),
            };
            let End::LinkLost(error) = end else { return end };
            tracing::debug!(pid = process.pid, %error, "lost the connection to the proxy");

            tokio::select! {
                _ = &mut exited => return End::Exited,
                // A live proxy accepts at once; this limits the retry rate if it does not.
                () = tokio::time::sleep(Duration::from_millis(50)) => {}
            }

            let (config, pid) = (Arc::clone(&self.config), process.pid);
            match blocking(move || spawn::reconnect(&config, pid)).await {
                Ok((link, hello)) => (process.link, process.hello) = (link, hello),
                Err(error) => tracing::debug!(pid, %error, "could not connect to the proxy"),
            }
            if self.inbox.is_closed() {
                return End::HandleGone;
            }
        }
    }

    async fn open_link(&mut self, process: &ProxyProcess) -> io::Result<Link> {
        let mut link = Link::open(&process.link)?;
        let serves = process.hello.table.as_ref().map(convert::version_from_wire);
        self.served.send_replace(serves);

        // Gates first: a table may still list an instance whose gate is closed.
        let remembered = self.gates.iter().cloned();
        let waiting = self.waiting_gates.values().map(|(gate, _)| gate.clone());
        for gate in remembered.chain(waiting).collect::<Vec<_>>() {
            link.send(wire::Body::CloseGate(gate)).await?;
        }

        // Send the identity before the table, whose remote backends need it.
        self.send_identity(&mut link).await?;
        self.send_edge(&mut link).await?;
        self.send_callers(&mut link).await?;
        self.listeners.mark_changed();
        self.table.mark_changed();

        Ok(link)
    }

    async fn send_identity(&mut self, link: &mut Link) -> io::Result<()> {
        let identity = self.credentials.borrow_and_update().as_ref().map(convert::identity_to_wire);
        match identity {
            Some(identity) => link.send(wire::Body::Identity(identity)).await,
            None => Ok(()),
        }
    }

    /// A new identity or edge configuration goes first, so that the response confirms it too.
    async fn send_request(&mut self, link: &mut Link, request: SupervisorRequest) -> io::Result<()> {
        let frame = self.frame_for(request);
        if self.credentials.has_changed().unwrap_or(false) {
            self.send_identity(link).await?;
        }
        if self.edge.has_changed().unwrap_or(false) {
            self.send_edge(link).await?;
        }
        link.send(frame).await
    }

    async fn send_edge(&mut self, link: &mut Link) -> io::Result<()> {
        let Some(edge) = self.edge.borrow_and_update().clone() else { return Ok(()) };
        link.send_edge(&edge).await
    }

    async fn send_callers(&mut self, link: &mut Link) -> io::Result<()> {
        let Some(callers) = self.callers.borrow_and_update().to_wire() else { return Ok(()) };
        link.send(wire::Body::Callers(callers)).await
    }

    /// An outdated proxy keeps serving until its successor can be given everything it needs.
    fn should_retire(&self, hello: &wire::Hello) -> bool {
        hello.program != self.program
            && self.table.borrow().is_some()
            && (self.config.hop.is_empty() || self.credentials.borrow().is_some())
    }

    async fn talk(&mut self, mut link: Link, hello: &wire::Hello, exited: &mut oneshot::Receiver<()>) -> End {
        let mut ping_at = clock::next_tick(PING_EVERY);
        let mut unanswered = 0;
        loop {
            if self.sockets.is_some() && self.should_retire(hello) {
                return handover::retire(&mut link).await.map_or_else(End::LinkLost, |()| End::Retired);
            }

            let sent = tokio::select! {
                _ = &mut *exited => return End::Exited,
                frame = link.frames.recv() => match frame {
                    Some(Ok(body)) => {
                        unanswered = 0;
                        match self.handle(body) {
                            Some(response) => link.send_table_whole(response).await,
                            None => Ok(()),
                        }
                    }
                    Some(Err(e)) => Err(e),
                    None => Err(io::ErrorKind::UnexpectedEof.into()),
                },
                request = self.inbox.recv() => match request {
                    None => return End::HandleGone,
                    Some(SupervisorRequest::Shutdown { reply }) => return End::Shutdown(reply),
                    Some(request) => self.send_request(&mut link, request).await,
                },
                Ok(()) = self.credentials.changed() => self.send_identity(&mut link).await,
                Ok(()) = self.edge.changed() => self.send_edge(&mut link).await,
                Ok(host) = self.refused_certificates.recv() => {
                    link.send(wire::Body::CertificateRefused(wire::HostName { host })).await
                }
                Ok(()) = self.callers.changed() => self.send_callers(&mut link).await,
                Ok(()) = self.listeners.changed() => {
                    let listeners = self.listeners.borrow_and_update().clone();
                    link.send_listeners(listeners).await
                }
                changed = self.table.changed() => {
                    if changed.is_err() {
                        return End::HandleGone;
                    }
                    let frame = self.table.borrow_and_update().as_deref().and_then(|table| link.table_frame(table, &self.changed_entries));
                    let Some(frame) = frame else { continue };
                    link.send(frame).await
                }
                () = tokio::time::sleep_until(ping_at) => {
                    ping_at = clock::next_tick(PING_EVERY);
                    unanswered += 1;
                    if unanswered > 5 {
                        return End::LinkLost(io::ErrorKind::TimedOut.into());
                    }
                    // Any other frame has shown that the proxy is alive.
                    if unanswered == 1 {
                        continue;
                    }
                    link.send(wire::Body::Ping(wire::Number { value: 0 })).await
                }
            };

            if let Err(e) = sent {
                return End::LinkLost(e);
            }
        }
    }

    fn frame_for(&mut self, message: SupervisorRequest) -> wire::Body {
        let request = self.next_request;
        self.next_request += 1;
        match message {
            SupervisorRequest::Gate { instance, attempt, drain, streams, reply } => {
                let drain_ms = drain.as_millis() as u64;
                let gate = wire::CloseGate {
                    instance: instance.0,
                    attempt,
                    drain_ms,
                    request,
                    streams: streams.into(),
                };
                self.waiting_gates.insert(request, (gate.clone(), reply));
                if self.gates.len() == REMEMBERED_GATES {
                    self.gates.pop_front();
                }
                self.gates.push_back(wire::CloseGate { drain_ms: 0, request: 0, ..gate.clone() });
                wire::Body::CloseGate(gate)
            }
            SupervisorRequest::Stats { omits_services, reply } => {
                // Drop the entries of callers that stopped waiting.
                self.waiting_stats.retain(|_, reply| !reply.is_closed());
                self.waiting_stats.insert(request, reply);
                wire::Body::AskStats(wire::StatsQuery { request, omits_services })
            }
            SupervisorRequest::AccessLog { query, reply } => {
                self.waiting_logs.retain(|_, reply| !reply.is_closed());
                self.waiting_logs.insert(request, reply);
                wire::Body::AccessQuery(AccessQuery { request, ..query })
            }
            SupervisorRequest::TakeBacklogs { reply } => {
                self.waiting_backlogs.retain(|_, reply| !reply.is_closed());
                self.waiting_backlogs.insert(request, reply);
                wire::Body::TakeBacklogs(wire::Number { value: request })
            }
            SupervisorRequest::EndKeepAlive { duration } => {
                wire::Body::EndKeepAlive(wire::Number { value: duration.as_millis() as u64 })
            }
            SupervisorRequest::Shutdown { .. } => unreachable!("the caller ends on it"),
        }
    }

    /// Handles a frame from the proxy. Returns the table if the proxy asked for it in full.
    pub(super) fn handle(&mut self, body: Option<wire::Body>) -> Option<Option<Arc<RoutingTable>>> {
        match body {
            Some(wire::Body::GateClosed(closed)) => {
                if let Some((_, reply)) = self.waiting_gates.remove(&closed.request) {
                    // The caller may have given up.
                    let _ = reply.send(GateClosed { in_flight: closed.in_flight });
                }
            }
            Some(wire::Body::Stats(stats)) => {
                if let Some(reply) = self.waiting_stats.remove(&stats.request) {
                    let _ = reply.send(stats);
                }
            }
            Some(wire::Body::AccessPage(page)) => {
                if let Some(reply) = self.waiting_logs.remove(&page.request) {
                    let _ = reply.send(page);
                }
            }
            Some(wire::Body::Backlogs(backlogs)) => {
                if let Some(reply) = self.waiting_backlogs.remove(&backlogs.request) {
                    let _ = reply.send(backlogs.services);
                }
            }
            Some(wire::Body::Trouble(wire::Trouble { instance, attempt, reason })) => {
                self.logged_trouble.retain(|_, logged_at| logged_at.elapsed() < TROUBLE_LOG_INTERVAL);
                self.logged_trouble.entry((instance, attempt)).or_insert_with(|| {
                    tracing::info!(instance, attempt, reason, "the proxy took an instance out of rotation");
                    Instant::now()
                });
                self.emit(Event::BackendTrouble { instance: InstanceId(instance), attempt, reason });
            }
            Some(wire::Body::RequestsWaiting(process)) => {
                if let Ok(key) = convert::key_from_wire(&process) {
                    self.emit(Event::RequestsWaiting(key));
                }
            }
            Some(wire::Body::CertificateWanted(name)) => drop(self.wanted_certificates.send(name.host)),
            Some(wire::Body::TableServed(version)) => {
                self.served.send_replace(Some(convert::version_from_wire(&version)));
            }
            Some(wire::Body::CallersApplied(version)) => {
                self.callers_applied.send_replace(version.value);
            }
            Some(wire::Body::NeedTable(_)) => return Some(self.table.borrow().clone()),
            _ => {}
        }

        None
    }

    /// An event without listeners is no error.
    fn emit(&self, event: Event) {
        let _ = self.events.send(event);
    }

    /// Replaces a process that exited. Returns `None` if the node no longer wants a proxy.
    async fn replace(&mut self, dead: ProxyProcess, lived: Duration) -> Option<ProxyProcess> {
        self.pid.send_replace(None);
        self.callers_applied.send_replace(NOT_NEEDED);
        let served = self.served.send_replace(None).is_some();
        self.emit(Event::Died { pid: dead.pid });
        tracing::warn!(pid = dead.pid, "the proxy ended; starting it again");
        if let Some(mut child) = dead.child {
            // Reaps; the pidfd said that it ended.
            let _ = child.wait();
        }

        // Requests in flight ended with the process.
        for (_, (_, reply)) in std::mem::take(&mut self.waiting_gates) {
            let _ = reply.send(GateClosed { in_flight: 0 });
        }

        self.waiting_stats.clear();
        self.waiting_logs.clear();
        if served && self.table.borrow().is_none() && !self.wait_for_a_table().await {
            return None;
        }

        // Restart at once after a long run; back off if the proxy crashes at startup.
        let delay = if lived > Duration::from_secs(5) { Duration::ZERO } else { Duration::from_millis(20) };
        self.start_next(delay).await
    }

    /// Starts the successor of a proxy that is draining.
    async fn succeed(&mut self, retired: ProxyProcess) -> Option<ProxyProcess> {
        tracing::info!(pid = retired.pid, "replacing the proxy of another build");
        // The old process may still accept on its control socket for a moment.
        if let Some(sockets) = self.sockets.as_mut().and_then(Arc::get_mut) {
            match spawn::bind_control(&self.config) {
                Ok(control) => sockets.control = control,
                Err(error) => tracing::warn!(%error, "reusing the old control socket"),
            }
        }

        self.waiting_stats.clear();
        self.start_next(Duration::ZERO).await
    }

    /// Starts a process on the kept sockets after `delay`, retrying until it serves or is no longer wanted.
    async fn start_next(&mut self, mut delay: Duration) -> Option<ProxyProcess> {
        loop {
            tokio::time::sleep(delay).await;
            if self.inbox.is_closed() {
                return None;
            }

            let (config, sockets) = (Arc::clone(&self.config), self.sockets.clone()?);
            let table = self.table.borrow().clone();
            let gates: Vec<_> = self.gates.iter().cloned().collect();
            let credentials = self.credentials.borrow().clone();
            let (edge, program) = (self.edge.borrow().clone(), self.program.clone());

            // In this order, an edit is either in the first list or waits for its confirmation.
            self.callers_applied.send_replace(0);

            let callers = self.callers.borrow().to_wire();
            let started = blocking(move || {
                let first = First {
                    table: table.as_deref(),
                    closed_gates: gates,
                    credentials,
                    edge: edge.map(|edge| edge.to_frame(None)),
                    callers,
                    program,
                };
                spawn::spawn(&config, &sockets, first)
            })
            .await;

            match started {
                Ok(process) => {
                    self.pid.send_replace(Some(process.pid));
                    self.emit(Event::Started { pid: process.pid });
                    return Some(process);
                }
                Err(error) => {
                    self.callers_applied.send_replace(NOT_NEEDED);
                    delay = Backoff::from_millis(50, 5000).after(delay);
                    tracing::error!(%error, ?delay, "could not start the proxy");
                    self.emit(Event::StartFailed { error: error.to_string(), retry_in: delay });
                }
            }
        }
    }

    /// Waits for the node's first table, because an adopted proxy's table was lost when it died. Meanwhile
    /// clients wait in the listen backlog; a proxy without a table would reject them. Returns `false` if a
    /// proxy is no longer wanted.
    async fn wait_for_a_table(&mut self) -> bool {
        let table_timeout = tokio::time::sleep(TABLE_WITHIN);
        tokio::pin!(table_timeout);
        loop {
            tokio::select! {
                            changed = self.table.changed() => match changed {
                                Err(_) => return false,
                                Ok(()) if self.table.borrow_and_update().is_some() => return true,
                                Ok(()) => {}
                            },
                            request = self.inbox.recv() => match request {
                                None => return false,
                                Some(SupervisorRequest::Shutdown { reply }) => {
                                    self.sockets = None;
                                    let config = Arc::clone(&self.config);
                                    let _ = blocking(move || {
                                        spawn::forget(&config.run_dir);
                                        Ok(())
                                    })
                                    .await;
                                    let _ = reply.send(());
                                    return false;
                                }
                                // Gates are remembered for the next proxy; nothing is in flight now.
                                Some(request) => {
                                    self.frame_for(request);
                                    for (_, (_, reply)) in std::mem::take(&mut self.waiting_gates) {
                                        let _ = reply.send(GateClosed { in_flight: 0 });
                                    }
                                    self.waiting_stats.clear();
            self.waiting_logs.clear();
                                }
                            },
                            () = &mut table_timeout => return true,
                        }
        }
    }

    async fn shut_down(&mut self, mut process: ProxyProcess) {
        let (config, sockets) = (Arc::clone(&self.config), self.sockets.take());
        let ended = blocking(move || {
            // Close our copies first, so that new clients are refused as soon as the proxy closes its own.
            drop(sockets);
            // The last link is closed. Without a new one, the proxy would be stopped without a drain.
            if let Ok((link, _)) = spawn::reconnect(&config, process.pid) {
                process.link = link;
            }
            spawn::end(process, config.limits.shutdown_drain);
            spawn::forget(&config.run_dir);
            Ok(())
        });

        if let Err(error) = ended.await {
            tracing::warn!(%error, "could not stop the proxy gracefully");
        }
        self.pid.send_replace(None);
    }
}
