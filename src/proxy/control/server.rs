//! The proxy's end of the control socket. Holds the latest routing table and forwards tables, gates
//! and queries to the workers. A new connection replaces the old one; without one, the proxy keeps
//! serving.

use super::sockets::{self, Sockets};
use super::{convert, descriptors, wire};
use crate::edge::Edge;
use crate::edge::listeners::{Listener, ListenerSet};
use crate::hop::{MonitoredPeers, Pinger, Tls};
use crate::routing::backlog::Backlogs;
use crate::stats::Stats;
use crate::tick;
use crate::worker::{self, GateStage, ToWorker};
use crate::{AccessPage, AccessQuery, Limits};
use nodectl_model::ids::{AppKey, InstanceId, ViewVersion};
use nodectl_model::routes::policy::Callers;
use nodectl_model::routes::{DeltaRefused, RoutingTable, TableDelta};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;

/// A node has its first table within milliseconds of starting. After this long something is wrong, and
/// clients should get a response rather than keep waiting.
const TABLE_WITHIN: Duration = Duration::from_secs(10);

/// The state of the control thread.
pub struct Control {
    pub sockets: Sockets,
    /// Publishes the table to the DNS thread.
    pub names: watch::Sender<Option<Arc<RoutingTable>>>,
    /// Read by the workers and the DNS thread.
    pub callers: watch::Sender<Callers>,
    pub workers: Vec<worker::Handle>,
    pub table: Option<Arc<RoutingTable>>,
    pub monitored: MonitoredPeers,
    pub node_uid: u32,
    pub limits: Limits,
    /// This proxy's TLS identity for hops, shared with the pinger.
    pub tls: watch::Sender<Option<Arc<Tls>>>,
    pub edge: Arc<Edge>,
    /// Added after the start; see `proxy/edge/listeners.rs`.
    pub listeners: ListenerSet,
    /// The digest of this binary, as the node computed it.
    pub program: String,
    pub last_readings: LastReadings,
}

/// The workers' last replies, each with the [`tick::activity`] before it. A worker that has dozed since has no news,
/// and is not woken.
#[derive(Default)]
pub struct LastReadings {
    stats: Option<(u64, wire::Stats)>,
    backlogs_taken_at: Option<u64>,
}

/// The state that a proxy needs before its first request.
pub struct InitialState {
    pub table: Option<RoutingTable>,
    pub closed_gates: Vec<wire::CloseGate>,
    pub identity: Option<wire::Identity>,
    pub edge: Option<wire::Edge>,
    pub callers: Option<wire::Callers>,
}

/// The connection to the node.
struct Link {
    number: u64,
    /// Outgoing frames. Bounded, in case the node stops reading.
    out: mpsc::Sender<wire::Body>,
    tasks: [AbortHandle; 2],
}

impl Drop for Link {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// Runs until shutdown, calling `ready` once it can receive tables. Clients wait in the listen backlog for
/// the first table, at most [`TABLE_WITHIN`].
///
/// # Errors
/// The control socket or the signal handlers cannot be set up.
pub async fn run(
    mut control: Control,
    first: InitialState,
    mut hints: mpsc::Receiver<wire::Body>,
    ready: impl FnOnce(),
) -> io::Result<()> {
    control.sockets.control.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(control.sockets.control.try_clone()?)?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Caught and ignored, so that closing a terminal does not stop the proxy. (std ignores SIGPIPE.)
    let mut hangup = signal(SignalKind::hangup())?;
    let (mut pinger, mut verdicts) = Pinger::new(&control.limits, control.tls.subscribe());
    if let Some(identity) = first.identity {
        control.take_identity(identity);
    }
    if let Some(edge) = first.edge {
        control.take_edge(&edge);
    }
    if let Some(callers) = first.callers {
        control.take_callers(&callers);
    }
    for gate in &first.closed_gates {
        control.broadcast(|| ToWorker::CloseGate {
            key: (InstanceId(gate.instance), gate.attempt),
            stage: GateStage::All,
            streams: gate.streams(),
            closed: oneshot::channel().0,
        });
    }
    if let Some(table) = first.table {
        pinger.update(&table, &MonitoredPeers::of(&table).nodes());
        control.serve(table).await;
    }
    // Accept only with a table, so that clients queued while there was no proxy can be routed.
    let mut is_open = control.table.is_some();
    if is_open {
        control.broadcast(|| ToWorker::Accept);
    }
    let table_timeout = tokio::time::sleep(TABLE_WITHIN);
    tokio::pin!(table_timeout);
    ready();

    let (frames, mut incoming) = mpsc::channel(64);
    let mut link: Option<Link> = None;
    let mut links = 0;
    let drain = loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((stream, _)) = accepted else {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                };
                if !control.is_node(&stream) {
                    continue;
                }
                links += 1;
                match control.greet(stream, links, frames.clone()).await {
                    Ok(fresh) => link = Some(fresh),
                    Err(error) => tracing::debug!(%error, "could not send the handshake to the node"),
                }
            }
            Some((number, frame, sockets)) = incoming.recv() => {
                let Some(current) = link.as_ref().filter(|link| link.number == number) else { continue };
                match frame {
                    Some(wire::Body::Shutdown(drain)) => break Duration::from_millis(drain.value),
                    Some(wire::Body::Listen(frame)) => control.add_listener(&frame, sockets),
                    Some(body) => {
                        let before = control.table.as_ref().map(|table| table.version);
                        control.handle(body, &current.out).await;
                        if let Some(table) = control.table.as_ref().filter(|table| Some(table.version) != before) {
                            pinger.update(table, &control.monitored.nodes());
                        }
                    }
                    None => link = None,
                }
                if !is_open && control.table.is_some() {
                    is_open = true;
                    control.broadcast(|| ToWorker::Accept);
                }
            }
            () = &mut table_timeout, if !is_open => {
                is_open = true;
                control.broadcast(|| ToWorker::Accept);
            }
            Some((node, suspected)) = verdicts.recv() => {
                control.broadcast(|| ToWorker::Suspect { node, suspected });
            }
            Some(hint) = hints.recv() => {
                if let Some(link) = &link {
                    // Only a hint, so it can be dropped if the node is not keeping up.
                    let _ = link.out.try_send(hint);
                }
            }
            _ = hangup.recv() => {}
            _ = terminate.recv() => break control.limits.shutdown_drain,
            _ = interrupt.recv() => break control.limits.shutdown_drain,
        }
    };
    control.drain(drain).await;
    Ok(())
}

impl Control {
    /// Whether the peer runs as root or as the user of the node that started this proxy.
    fn is_node(&self, stream: &UnixStream) -> bool {
        stream.peer_cred().is_ok_and(|peer| peer.uid() == self.node_uid || peer.uid() == 0)
    }

    /// Sends `Hello`, with a copy of every listener.
    async fn greet(
        &self,
        stream: UnixStream,
        number: u64,
        frames: mpsc::Sender<(u64, Option<wire::Body>, Vec<OwnedFd>)>,
    ) -> io::Result<Link> {
        let hello = wire::Hello {
            protocol: wire::PROTOCOL,
            pid: std::process::id(),
            table: self.table.as_ref().map(|table| convert::version_to_wire(table.version)),
            listeners: sockets::names(&self.sockets.http),
            hops: sockets::names(&self.sockets.hop),
            inside: sockets::names(&self.sockets.inside),
            names_udp: sockets::names_of_udp(&self.sockets.names_udp),
            names_tcp: sockets::names(&self.sockets.names_tcp),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            program: self.program.clone(),
            added_listeners: self.listeners.len() as u32,
            checks_callers: true,
            takes_certificate_changes: true,
        };

        let (mut reader, mut writer) = stream.into_split();
        descriptors::write_frame(&mut writer, wire::Body::Hello(hello), &self.sockets.descriptors()).await?;
        for (body, sockets) in self.listeners.values().map(|listener| listener.to_frame()) {
            descriptors::write_frame(&mut writer, body, &sockets).await?;
        }

        let (out, mut outgoing) = mpsc::channel::<wire::Body>(1024);
        let writes = tokio::spawn(async move {
            while let Some(body) = outgoing.recv().await {
                if writer.write_all(&wire::encode(body)).await.is_err() {
                    return;
                }
            }
        });

        let reads = tokio::spawn(async move {
            loop {
                let (body, sockets) = match descriptors::read_frame(&mut reader).await {
                    Ok((None, _)) => continue,
                    Ok(frame) => frame,
                    Err(_) => (None, Vec::new()),
                };
                let ended = body.is_none();
                if frames.send((number, body, sockets)).await.is_err() || ended {
                    return;
                }
            }
        });

        Ok(Link { number, out, tasks: [writes.abort_handle(), reads.abort_handle()] })
    }

    async fn handle(&mut self, body: wire::Body, out: &mpsc::Sender<wire::Body>) {
        let response = match body {
            wire::Body::Ping(number) => Some(wire::Body::Pong(number)),
            wire::Body::Table(table) => match convert::table_from_wire(table) {
                Ok(table) => self.take_table(table).await,
                Err(error) => {
                    tracing::error!(%error, "rejected a routing table");
                    None
                }
            },
            wire::Body::Delta(delta) => self.take_delta(delta).await,
            wire::Body::CloseGate(gate) => {
                self.close_gate(gate, out.clone());
                None
            }
            wire::Body::AskStats(query) => {
                let mut stats = self.stats(query).await;
                stats.long_responses = crate::long_responses::report();
                stats.unanswered = crate::upstream::load::unanswered();
                Some(wire::Body::Stats(stats))
            }
            wire::Body::AccessQuery(query) => Some(wire::Body::AccessPage(self.access_log(&query).await)),
            wire::Body::TakeBacklogs(number) => {
                Some(wire::Body::Backlogs(self.take_backlogs(number.value).await))
            }
            wire::Body::Identity(identity) => {
                self.take_identity(identity);
                None
            }
            wire::Body::Edge(edge) => {
                self.take_edge(&edge);
                None
            }
            wire::Body::CertificateRefused(name) => {
                self.edge.refuse_certificate(&name.host);
                None
            }
            wire::Body::Callers(callers) => {
                self.take_callers(&callers);
                Some(wire::Body::CallersApplied(wire::Number { value: callers.version }))
            }
            wire::Body::EndKeepAlive(duration) => {
                self.broadcast(|| ToWorker::EndKeepAlive { duration_ms: duration.value });
                None
            }
            wire::Body::KeepListeners(keep) => {
                self.listeners.retain(|address, _| keep.addresses.contains(&address.to_string()));
                self.share_listeners();
                None
            }
            // Frames that only a proxy sends, or that a later version added.
            _ => None,
        };

        if let Some(response) = response {
            // The writer is gone only when the link is.
            let _ = out.send(response).await;
        }
    }

    fn take_callers(&self, callers: &wire::Callers) {
        // An empty list denies too much, whereas an outdated one could allow too much.
        let callers = serde_json::from_slice::<Callers>(&callers.json)
            .inspect_err(|error| tracing::error!(%error, "could not read the list of containers"));
        self.callers.send_replace(callers.unwrap_or_default());
    }

    fn take_edge(&mut self, edge: &wire::Edge) {
        match self.edge.updated(edge) {
            Ok(edge) => self.edge = Arc::new(edge),
            Err(error) => return tracing::error!(%error, "refused an edge configuration"),
        }
        self.broadcast(|| ToWorker::Edge(Arc::clone(&self.edge)));
        self.share_listeners();
    }

    fn add_listener(&mut self, frame: &wire::Listen, sockets: Vec<OwnedFd>) {
        let Some(listener) = Listener::from_frame(frame, sockets) else {
            return tracing::error!("refused a listener without sockets or of an unknown protocol");
        };
        self.listeners.insert(listener.address, Arc::new(listener));
        self.share_listeners();
    }

    /// Until the certificates and TCP targets have arrived, clients wait in the listeners' queues.
    fn share_listeners(&self) {
        for (worker_index, worker) in self.workers.iter().enumerate().filter(|_| self.edge.is_loaded()) {
            worker.send(ToWorker::Listeners { worker_index, listeners: self.listeners.clone() });
        }
    }

    fn take_identity(&self, identity: wire::Identity) {
        let tls = convert::identity_from_wire(identity).map_err(|error| error.to_string());
        match tls.and_then(|credentials| Tls::new(credentials).map_err(|error| error.to_string())) {
            Ok(tls) => {
                let tls = Arc::new(tls);
                self.broadcast(|| ToWorker::Identity(Arc::clone(&tls)));
                self.tls.send_replace(Some(tls));
            }
            Err(error) => tracing::error!(error, "refused an identity"),
        }
    }

    async fn take_table(&mut self, table: RoutingTable) -> Option<wire::Body> {
        let held = self.table.as_ref().map(|table| table.version);
        match held {
            Some(held) if held >= table.version => Some(held),
            _ => Some(self.serve(table).await),
        }
        .map(|version| wire::Body::TableServed(convert::version_to_wire(version)))
    }

    async fn take_delta(&mut self, delta: wire::Delta) -> Option<wire::Body> {
        let Ok(delta) = convert::delta_from_wire(delta) else {
            tracing::error!("rejected a routing table delta");
            return None;
        };

        let version = match self.apply(delta) {
            Ok((table, changed)) => self.hand_out(table, changed).await,
            Err(DeltaRefused::Stale { held, .. }) => held,
            Err(DeltaRefused::OtherBase { held, .. }) => {
                return Some(wire::Body::NeedTable(convert::version_to_wire(held)));
            }
        };
        Some(wire::Body::TableServed(convert::version_to_wire(version)))
    }

    /// Changes the table in place. Returns it with the apps that changed, unless its layout has changed too.
    fn apply(
        &mut self,
        delta: TableDelta,
    ) -> Result<(Arc<RoutingTable>, Option<BTreeSet<AppKey>>), DeltaRefused> {
        let none = RoutingTable::default();
        let base = self.table.as_deref().unwrap_or(&none);
        base.check_delta(&delta)?;
        self.monitored.follow(base, &delta);
        let changed = self.table.as_ref().is_some_and(|table| table.keeps_layout(&delta)).then(|| {
            delta.changed.keys().map(|key| &key.app).chain(delta.internal_changed.keys()).cloned().collect()
        });

        // The DNS thread's reference is then the only one, so nothing is copied.
        self.table = None;
        self.names.send_modify(|published| {
            let table = published.get_or_insert_default();
            Arc::make_mut(table).apply(delta).expect("the delta was checked");
        });
        Ok((self.names.borrow().clone().expect("it was just set"), changed))
    }

    async fn serve(&mut self, table: RoutingTable) -> ViewVersion {
        self.monitored = MonitoredPeers::of(&table);
        let table = Arc::new(table);
        self.names.send_replace(Some(Arc::clone(&table)));
        self.hand_out(table, None).await
    }

    /// Hands the table to every worker and waits until each serves it.
    async fn hand_out(&mut self, table: Arc<RoutingTable>, changed: Option<BTreeSet<AppKey>>) -> ViewVersion {
        let version = table.version;
        let changed = changed.map(Arc::new);
        self.table = Some(Arc::clone(&table));

        let mut served = Vec::new();
        self.broadcast(|| {
            let (done, wait) = oneshot::channel();
            served.push(wait);
            ToWorker::Table {
                table: Arc::clone(&table),
                changed: changed.clone(),
                monitored: self.monitored.nodes(),
                done,
            }
        });

        for worker in served {
            // Fails only if the worker is gone.
            let _ = worker.await;
        }

        version
    }

    /// Closes the gate on every worker, and replies when nothing is in flight or the drain times out.
    fn close_gate(&self, gate: wire::CloseGate, out: mpsc::Sender<wire::Body>) {
        let closed = super::gate::close(self.workers.clone(), gate);
        tokio::spawn(async move {
            let response = closed.await;
            // The node asks again on its next connection.
            let _ = out.send(wire::Body::GateClosed(response)).await;
        });
    }

    /// Changes whenever a worker may have news. `None` if there are other nodes, whose requests need not end a doze.
    fn activity(&self) -> Option<u64> {
        self.table.as_ref().filter(|table| table.peers.is_empty()).map(|_| tick::activity())
    }

    async fn stats(&mut self, query: wire::StatsQuery) -> wire::Stats {
        let Some(activity) = self.activity().filter(|_| query.omits_services) else {
            return self.read_stats(query).await;
        };
        let stats = match self.last_readings.stats.take() {
            Some((at, stats)) if at == activity => {
                wire::Stats { request: query.request, is_unchanged: true, ..stats }
            }
            _ => self.read_stats(query).await,
        };
        self.last_readings.stats = Some((activity, stats.clone()));
        stats
    }

    async fn read_stats(&self, query: wire::StatsQuery) -> wire::Stats {
        let wire::StatsQuery { request, omits_services } = query;
        let mut sum = Stats::default();
        let mut ledgers = Vec::new();
        let mut unrouted_hosts = crate::UnroutedHosts::new();
        for worker in &self.workers {
            let (reply, stats) = oneshot::channel();
            worker.send(ToWorker::Stats { omits_services, reply });
            if let Ok((stats, reports, hosts)) = stats.await {
                sum.add(stats);
                ledgers.extend(reports);
                hosts.into_iter().for_each(|(host, count)| *unrouted_hosts.entry(host).or_default() += count);
            }
        }
        wire::Stats { ledgers, unrouted_hosts, ..sum.to_wire(request) }
    }

    async fn access_log(&self, query: &AccessQuery) -> AccessPage {
        let mut page = AccessPage::new(query.request);
        for worker in &self.workers {
            let (reply, entries) = oneshot::channel();
            worker.send(ToWorker::AccessLog { query: query.clone(), reply });
            page.add(entries.await.unwrap_or_default());
        }
        page
    }

    async fn take_backlogs(&mut self, request: u64) -> Backlogs {
        let mut services = Vec::new();
        let activity = self.activity();
        let before = std::mem::replace(&mut self.last_readings.backlogs_taken_at, activity);
        if activity.is_some() && activity == before {
            return Backlogs { request, services };
        }

        for worker in &self.workers {
            let (reply, backlogs) = oneshot::channel();
            worker.send(ToWorker::TakeBacklogs { reply });
            services.extend(backlogs.await.unwrap_or_default());
        }
        Backlogs { request, services }
    }

    fn broadcast(&self, mut message: impl FnMut() -> ToWorker) {
        for worker in &self.workers {
            worker.send(message());
        }
    }

    /// Stops accepting, and waits up to `timeout` for open connections to finish.
    async fn drain(&mut self, timeout: Duration) {
        self.sockets.http.clear();
        self.sockets.hop.clear();
        self.sockets.inside.clear();
        self.listeners.clear();
        self.share_listeners();

        let mut ends = Vec::new();
        self.broadcast(|| {
            let (drained, wait) = oneshot::channel();
            ends.push(wait);
            ToWorker::Drain { drained }
        });

        let all = async {
            for end in ends {
                let _ = end.await;
            }
        };
        // Either way the process ends now.
        let _ = tokio::time::timeout(timeout, all).await;
    }
}
