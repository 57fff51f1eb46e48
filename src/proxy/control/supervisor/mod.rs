//! The node's side: keeps one proxy process alive and up to date. A handle for the rest of
//! the node, and one task behind it that starts or adopts the process (`spawn.rs`), talks to
//! it, and starts it again when it ends, on the same sockets and with the same table.
//!
//! Dropping the handle leaves the proxy running: that is what a node's end means. Only
//! `shutdown` ends it.

mod task;

use super::callers::CallerHandle;
use super::changed_entries::ChangedEntries;
use super::dialer::AppDialer;
use super::sockets::{Inside, Sockets};
use super::spawn::{self, First, ProxyProcess};
use super::{convert, handover, wire};
use crate::account::report::{self, Accounts};
use crate::edge::handle::EdgeHandle;
use crate::edge::listeners::ListenerSet;
use crate::stats::Stats;
use crate::{ANSWER_TIMEOUT, AccessPage, AccessQuery, Config, Error, ServiceBacklog};
use nodectl_model::ids::{InstanceId, ProcessKey, ViewVersion};
use nodectl_model::routes::counted::Sums;
use nodectl_model::routes::counted::Unanswered;
use nodectl_model::routes::{DeltaRefused, RoutingTable, TableDelta};
use nodectl_pki::Credentials;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use task::Task;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

/// Capacity of the request queue; more than the number of instances that a node stops at once.
const ASKS: usize = 1024;

/// An event that the supervisor broadcasts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The proxy avoids a backend for a while, because it refused a connection or fails more than the others.
    BackendTrouble { instance: InstanceId, attempt: u32, reason: String },
    /// Requests wait for a process that may be asleep. Repeated while they do.
    RequestsWaiting(ProcessKey),
    /// The proxy process ended without being asked to; it is being started again.
    Died { pid: u32 },
    /// A new proxy process serves.
    Started { pid: u32 },
    /// The proxy could not be started; the next attempt follows after `retry_in`.
    StartFailed { error: String, retry_in: Duration },
}

/// The result of closing a gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GateClosed {
    /// Requests that were still running when the time ran out; 0 when all ended.
    pub in_flight: u64,
}

enum SupervisorRequest {
    Gate {
        instance: InstanceId,
        attempt: u32,
        drain: Duration,
        streams: wire::EndlessStreams,
        reply: oneshot::Sender<GateClosed>,
    },
    Stats {
        omits_services: bool,
        reply: oneshot::Sender<wire::Stats>,
    },
    AccessLog {
        query: AccessQuery,
        reply: oneshot::Sender<AccessPage>,
    },
    TakeBacklogs {
        reply: oneshot::Sender<Vec<ServiceBacklog>>,
    },
    EndKeepAlive {
        duration: Duration,
    },
    Shutdown {
        reply: oneshot::Sender<()>,
    },
}

/// The node's handle on its proxy.
#[derive(Debug)]
pub struct Supervisor {
    requests: mpsc::Sender<SupervisorRequest>,
    table: watch::Sender<Option<Arc<RoutingTable>>>,
    changed_entries: ChangedEntries,
    credentials: watch::Sender<Option<Credentials>>,
    edge: EdgeHandle,
    callers: CallerHandle,
    pid: watch::Receiver<Option<u32>>,
    served: watch::Receiver<Option<ViewVersion>>,
    events: broadcast::Sender<Event>,
    addresses: Vec<SocketAddr>,
    hop_addresses: Vec<SocketAddr>,
    inside: Option<Inside>,
    /// The drain time from `Limits`, plus time for the process to exit.
    shutdown_within: Duration,
    /// The latest replies in a row that had no news.
    unchanged_replies: AtomicU32,
}

impl Supervisor {
    /// Adopts the proxy that a former node process left, or binds the sockets and starts one.
    /// Call it inside a tokio runtime; the supervising task is spawned there.
    ///
    /// # Errors
    /// The port is in use, the directory is unusable, or the process did not start.
    pub async fn start_or_adopt(config: Config) -> Result<Supervisor, Error> {
        let (config, program, mut process, sockets) = blocking(move || {
            let program = handover::program_digest(&config.program);
            start_or_adopt(&config, &program).map(|(process, sockets)| (config, program, process, sockets))
        })
        .await?;

        let workers = sockets.http.len() / config.http.len().max(1);
        let edge = EdgeHandle::new(std::mem::take(&mut process.listeners), workers);
        let callers = CallerHandle::default();
        let (requests, inbox) = mpsc::channel(ASKS);
        let table = watch::Sender::new(None);
        let changed_entries = ChangedEntries::default();
        let credentials = watch::Sender::new(None);

        let events = broadcast::Sender::new(1024);
        let (pid_set, pid) = watch::channel(Some(process.pid));
        let served_now = process.hello.table.as_ref().map(convert::version_from_wire);
        let (served_set, served) = watch::channel(served_now);
        let (addresses, hop_addresses) = (sockets.addresses(), sockets.hop_addresses());
        let inside = sockets.inside_ports();
        let shutdown_within = config.limits.shutdown_drain + ANSWER_TIMEOUT;

        let task = Task {
            config: Arc::new(config),
            sockets: Some(Arc::new(sockets)),
            inbox,
            table: table.subscribe(),
            changed_entries: changed_entries.clone(),
            credentials: credentials.subscribe(),
            edge: edge.config.subscribe(),
            wanted_certificates: edge.wanted.clone(),
            refused_certificates: edge.refused.subscribe(),
            listeners: edge.listeners.subscribe(),
            callers: callers.list.subscribe(),
            callers_applied: callers.applied.clone(),
            program,
            pid: pid_set,
            served: served_set,
            events: events.clone(),
            gates: VecDeque::new(),
            waiting_gates: BTreeMap::new(),
            waiting_stats: BTreeMap::new(),
            waiting_logs: BTreeMap::new(),
            waiting_backlogs: BTreeMap::new(),
            logged_trouble: BTreeMap::new(),
            next_request: 1,
        };
        tokio::spawn(task.run(process));

        Ok(Supervisor {
            unchanged_replies: AtomicU32::new(0),
            requests,
            table,
            changed_entries,
            credentials,
            edge,
            callers,
            pid,
            served,
            events,
            addresses,
            hop_addresses,
            inside,
            shutdown_within,
        })
    }

    /// Makes the proxy serve `table`; returns at once. Versions must rise: one that is not
    /// newer than what the proxy serves is ignored by it.
    pub fn publish(&self, table: RoutingTable) {
        self.table.send_modify(|published| {
            self.changed_entries.record_all();
            *published = Some(Arc::new(table));
        });
    }

    /// As [`Self::publish`], for a change of the published table, which at first is the default one.
    pub fn publish_delta(&self, delta: TableDelta) -> Result<(), DeltaRefused> {
        let mut result = Ok(());
        self.table.send_modify(|published| {
            let table = Arc::make_mut(published.get_or_insert_default());
            self.changed_entries.record(table, &delta);
            result = table.apply(delta);
        });
        result
    }

    /// Certificates, trusted proxies and additional listeners.
    pub fn edge(&self) -> &EdgeHandle {
        &self.edge
    }

    /// The identities of the node's containers.
    pub fn callers(&self) -> &CallerHandle {
        &self.callers
    }

    /// Whether a network policy may be in force. An adopted proxy may have one before the first table
    /// is published.
    pub fn may_have_caller_policy(&self) -> bool {
        self.table.borrow().as_ref().is_none_or(|table| table.has_caller_policy())
    }

    /// The tables that are published, as they change.
    pub fn tables(&self) -> watch::Receiver<Option<Arc<RoutingTable>>> {
        self.table.subscribe()
    }

    /// Sets the proxy's identity for hops: credentials with the proxy role and this node's id. Call it again
    /// after renewal; open connections continue, and new handshakes use the new credentials. Without an
    /// identity, the proxy neither accepts nor makes hops.
    pub fn set_identity(&self, credentials: Credentials) {
        self.credentials.send_replace(Some(credentials));
    }

    /// Stops new requests to an instance, then waits up to `drain` for those in flight. Nothing is sent until
    /// the future is polled.
    pub fn close_gate(
        &self,
        instance: InstanceId,
        attempt: u32,
        drain: Duration,
    ) -> impl Future<Output = Result<GateClosed, Error>> + Send + 'static + use<> {
        self.close_gate_with(instance, attempt, drain, wire::EndlessStreams::Await)
    }

    /// As [`Self::close_gate`], with a choice about endless streams. A gate can be closed more than once.
    pub fn close_gate_with(
        &self,
        instance: InstanceId,
        attempt: u32,
        drain: Duration,
        streams: wire::EndlessStreams,
    ) -> impl Future<Output = Result<GateClosed, Error>> + Send + 'static + use<> {
        let requests = self.requests.clone();
        async move {
            let (reply, response) = oneshot::channel();
            let request = SupervisorRequest::Gate { instance, attempt, drain, streams, reply };
            send_request(&requests, request, response, drain + ANSWER_TIMEOUT).await
        }
    }

    /// Returns the proxy's counters, which restart at 0 when the process is replaced.
    ///
    /// # Errors
    /// No proxy responded.
    pub async fn stats(&self) -> Result<Stats, Error> {
        self.wire_stats(false).await.map(Stats::from_wire)
    }

    /// Returns [`Self::stats`] without its services, and the accounts of requests at the same moment.
    ///
    /// # Errors
    /// As [`Self::stats`].
    pub async fn stats_and_accounts(&self) -> Result<(Stats, Accounts, crate::UnroutedHosts), Error> {
        let mut message = self.wire_stats(true).await?;
        let ledgers = std::mem::take(&mut message.ledgers);
        let unrouted = std::mem::take(&mut message.unrouted_hosts);
        let stats = Stats::from_wire(message);
        let accounts = report::sum(ledgers);
        Ok((stats, accounts, unrouted))
    }

    /// Whether a local instance has sent part of a long response within `period`.
    ///
    /// # Errors
    /// As [`Self::stats`].
    pub async fn has_streamed(
        &self,
        instance: InstanceId,
        attempt: u32,
        period: Duration,
    ) -> Result<bool, Error> {
        let responses = self.wire_stats(true).await?.long_responses;
        Ok(responses.iter().any(|it| {
            it.instance == instance.0 && it.attempt == attempt && Duration::from_millis(it.idle_ms) < period
        }))
    }

    /// Lists the local attempts that have sent no response since their last request.
    ///
    /// # Errors
    /// As [`Self::stats`].
    pub async fn unanswered(&self) -> Result<Vec<((InstanceId, u32), Unanswered)>, Error> {
        let entry = |wire::Unanswered { instance, attempt, requested_at_us, responded_at_us }| {
            ((InstanceId(instance), attempt), Unanswered { requested_at_us, responded_at_us })
        };
        Ok(self.wire_stats(true).await?.unanswered.into_iter().map(entry).collect())
    }

    /// Whether the proxy has had no client for some seconds, by the usage reports' queries.
    pub fn is_idle(&self) -> bool {
        const REPLIES_MIN: u32 = 3;
        self.unchanged_replies.load(Ordering::Relaxed) >= REPLIES_MIN
    }

    async fn wire_stats(&self, omits_services: bool) -> Result<wire::Stats, Error> {
        let (reply, response) = oneshot::channel();
        let request = SupervisorRequest::Stats { omits_services, reply };
        let stats = send_request(&self.requests, request, response, ANSWER_TIMEOUT).await;
        if stats.as_ref().is_ok_and(|stats| stats.is_unchanged) {
            self.unchanged_replies.fetch_add(1, Ordering::Relaxed);
        } else {
            self.unchanged_replies.store(0, Ordering::Relaxed);
        }
        stats
    }

    /// Returns the access log entries that the proxy holds for an app.
    ///
    /// # Errors
    /// As [`Self::stats`].
    pub async fn access_log(&self, query: AccessQuery) -> Result<AccessPage, Error> {
        let (reply, response) = oneshot::channel();
        send_request(&self.requests, SupervisorRequest::AccessLog { query, reply }, response, ANSWER_TIMEOUT)
            .await
    }

    /// Takes the requests that wait to be archived. Each is returned once.
    ///
    /// # Errors
    /// As [`Self::stats`].
    pub async fn take_backlogs(&self) -> Result<Vec<ServiceBacklog>, Error> {
        let (reply, response) = oneshot::channel();
        send_request(&self.requests, SupervisorRequest::TakeBacklogs { reply }, response, ANSWER_TIMEOUT)
            .await
    }

    /// Returns the counters of releases that split their app's traffic. Queries the proxy only if there are
    /// any.
    ///
    /// # Errors
    /// As [`Self::stats`].
    pub async fn counted(&self) -> Result<Sums, Error> {
        let table = self.table.borrow().clone();
        let split: Vec<&ProcessKey> = match &table {
            Some(table) => {
                table.services.iter().filter(|(_, s)| !s.shares.is_empty()).map(|(k, _)| k).collect()
            }
            None => Vec::new(),
        };

        let mut sums = Sums::new();
        if split.is_empty() {
            return Ok(sums);
        }

        let stats = self.stats().await?;
        for (key, service) in split.into_iter().filter_map(|key| Some((key, stats.services.get(key)?))) {
            for (release, stats) in &service.releases {
                sums.entry((key.app.clone(), *release)).or_default().add(&stats.counted);
            }
        }

        Ok(sums)
    }

    /// For `duration`, closes client connections as soon as that fails no request. Returns at once.
    pub fn end_keep_alive(&self, duration: Duration) {
        // The queue is full only while there is no proxy, and so no connection.
        let _ = self.requests.try_send(SupervisorRequest::EndKeepAlive { duration });
    }

    /// The proxy's process id; `None` while no proxy is running.
    pub fn pid(&self) -> Option<u32> {
        *self.pid.borrow()
    }

    /// The version that every worker of the proxy serves; `None` before the first.
    pub fn served(&self) -> watch::Receiver<Option<ViewVersion>> {
        self.served.clone()
    }

    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    /// The HTTP listen addresses, with port 0 replaced by the actual port.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// The hop listen addresses, with port 0 replaced by the actual port.
    pub fn hop_addresses(&self) -> &[SocketAddr] {
        &self.hop_addresses
    }

    /// The ports on the container gateway; `None` without containers, or if binding failed.
    pub fn inside(&self) -> Option<Inside> {
        self.inside
    }

    /// The way for the node's own connections to apps; `None` as for [`Self::inside`].
    pub fn app_dialer(&self, gateway: IpAddr) -> Option<AppDialer> {
        let proxy = SocketAddr::new(gateway, self.inside?.tcp);
        Some(AppDialer { proxy, key: self.edge.node_key.clone(), tables: self.tables() })
    }

    /// Drains the proxy (for at most `Limits::shutdown_drain`), stops it and closes its sockets.
    pub async fn shutdown(&self) {
        self.edge.listeners.send_replace(ListenerSet::new());
        let (reply, response) = oneshot::channel();
        if self.requests.send(SupervisorRequest::Shutdown { reply }).await.is_ok() {
            // A send error means that the task is gone, so there is nothing to shut down. A request sent
            // while the task was exiting stays in the channel unanswered.
            tokio::select! {
                _ = response => {}
                () = self.requests.closed() => {}
                // A proxy that keeps failing to start has nothing to drain.
                () = tokio::time::sleep(self.shutdown_within) => {}
            }
        }
    }
}

async fn send_request<T>(
    requests: &mpsc::Sender<SupervisorRequest>,
    request: SupervisorRequest,
    response: oneshot::Receiver<T>,
    timeout: Duration,
) -> Result<T, Error> {
    requests.send(request).await.map_err(|_| Error::Ended)?;
    match tokio::time::timeout(timeout, response).await {
        Ok(Ok(response)) => Ok(response),
        // The proxy ended before it answered, or is too slow.
        Ok(Err(_)) | Err(_) => Err(Error::NoAnswer),
    }
}

fn start_or_adopt(config: &Config, program: &str) -> Result<(ProxyProcess, Sockets), Error> {
    spawn::prepare_run_dir(&config.run_dir)?;
    let sockets = match spawn::adopt(config)? {
        spawn::Left::Proxy(process, sockets) => return Ok((process, sockets)),
        spawn::Left::Sockets(sockets) => sockets,
        spawn::Left::Nothing => spawn::bind(config)?,
    };
    let first = First { program: program.to_owned(), ..First::default() };
    let process = spawn::spawn(config, &sockets, first)?;
    Ok((process, sockets))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    nodectl_base::background::blocking(work, |_| Error::Ended).await
}
