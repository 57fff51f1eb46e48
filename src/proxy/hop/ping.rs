//! Fast failure detection for routing. The process (not each worker) keeps one connection to each peer that
//! `interest.rs` chooses, and sends one HTTP/2 PING per interval. A timeout, refusal or reset marks the
//! peer as suspected; the next response clears that. The decision is local to this proxy. `peer.rs` shows how
//! workers use it.
//!
//! Any other peer with backends gets one TCP connection, which measures its round trip, and pings while it is suspected.

use super::HANDSHAKE_TIMEOUT;
use super::addresses::Addresses;
use super::identity::Tls;
use super::interest::{self, Demand, Interest};
use crate::Limits;
use crate::upstream::load::RoundTrip;
use bytes::Bytes;
use nodectl_base::clock;
use nodectl_model::ids::NodeId;
use nodectl_model::routes::RoutingTable;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

/// Minimum delay before reconnecting to an unreachable peer, however short the interval.
const AGAIN: Duration = Duration::from_millis(200);

/// An unused neighbour is pinged once in this many intervals, because no request waits for the verdict.
const NEIGHBOUR_INTERVALS: u32 = 8;

/// The most intervals between attempts to reach an unused peer. It may be overloaded, and all proxies may be trying.
const UNUSED_RETRY_INTERVALS_MAX: u32 = 32;

/// A node, and whether it is suspected.
pub type Verdict = (NodeId, bool);

/// Monitors the peers that have backends in the table.
#[derive(Debug)]
pub struct Pinger {
    watched: BTreeMap<NodeId, PingTask>,
    tls: watch::Receiver<Option<Arc<Tls>>>,
    interval: Duration,
    /// The timeout of one ping.
    ping_timeout: Duration,
    verdicts: mpsc::UnboundedSender<Verdict>,
}

#[derive(Debug)]
struct PingTask {
    hops: Vec<String>,
    interest: Arc<Interest>,
    task: AbortHandle,
}

impl Drop for PingTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Pinger {
    /// Tasks run on the runtime that `update` is called on.
    pub fn new(
        limits: &Limits,
        tls: watch::Receiver<Option<Arc<Tls>>>,
    ) -> (Self, mpsc::UnboundedReceiver<Verdict>) {
        // Bounded by the number of peers: each has one task, which reports only changes.
        let (verdicts, found) = mpsc::unbounded_channel();
        let timeout = limits.suspect_after.saturating_sub(limits.ping_interval);
        // A whole round trip must fit.
        let timeout = timeout.max(limits.ping_interval);
        (
            Self {
                watched: BTreeMap::new(),
                tls,
                interval: limits.ping_interval,
                ping_timeout: timeout,
                verdicts,
            },
            found,
        )
    }

    /// Starts and stops monitors to match the `wanted` peers of `table`.
    pub fn update(&mut self, table: &RoutingTable, wanted: &BTreeSet<NodeId>) {
        let hops = |node: &NodeId| table.peers.get(node).map(|peer| &peer.hops);
        self.watched.retain(|node, watched| {
            let keep = wanted.contains(node) && hops(node) == Some(&watched.hops);
            if !keep {
                // Clear the suspicion, in case the peer returns in a later table.
                let _ = self.verdicts.send((*node, false));
            }
            keep
        });

        for (node, role) in interest::roles(table.node, wanted) {
            let Some(hops) = hops(&node) else { continue };
            if !self.watched.contains_key(&node) {
                let task = tokio::spawn(self.watch(node, hops)).abort_handle();
                self.watched
                    .insert(node, PingTask { hops: hops.clone(), interest: Interest::of(node), task });
            }
            self.watched[&node].interest.set_role(role);
        }
    }

    fn watch(&self, node: NodeId, hops: &[String]) -> impl Future<Output = ()> + use<> {
        let one = PeerMonitor {
            node,
            addresses: Addresses::parse(hops),
            interval: self.interval,
            ping_timeout: self.ping_timeout,
            round_trip: RoundTrip::of(node),
            interest: Interest::of(node),
            suspected: false,
            verdicts: self.verdicts.clone(),
        };
        one.run(self.tls.clone())
    }
}

/// The ping state of one peer.
struct PeerMonitor {
    node: NodeId,
    addresses: Addresses,
    interval: Duration,
    ping_timeout: Duration,
    round_trip: Arc<RoundTrip>,
    interest: Arc<Interest>,
    suspected: bool,
    verdicts: mpsc::UnboundedSender<Verdict>,
}

/// The reason that the pings on one connection ended.
enum End {
    Lost,
    /// The peer's credentials expired, or ours changed.
    Renewal,
    Unneeded,
}

impl PeerMonitor {
    async fn run(mut self, mut tls: watch::Receiver<Option<Arc<Tls>>>) {
        let is_unwatched = !self.interest.demand.borrow().needs_pings();
        if is_unwatched && (self.check_port().await.is_err() || self.wait_until_needed().await.is_err()) {
            self.find(true);
        }

        let mut failures = 0;
        loop {
            let Ok(current) = tls.wait_for(Option::is_some).await.map(|tls| tls.clone()) else { return };
            let Some(current) = current else { continue };
            tls.mark_unchanged();

            match self.meet(&current).await {
                Ok(session) => {
                    failures = 0;
                    self.find(false);
                    match self.keep(session, &mut tls).await {
                        End::Lost => self.interest.report(self.node),
                        End::Renewal => continue,
                        End::Unneeded => match self.wait_until_needed().await {
                            Ok(()) => continue,
                            Err(error) => tracing::debug!(node = %self.node, %error, "confirmed a report"),
                        },
                    }
                }
                Err(error) => tracing::debug!(node = %self.node, %error, "a peer can't be reached"),
            }

            self.find(true);
            self.wait_to_retry(failures).await;
            failures = failures.saturating_add(1);
        }
    }

    /// Waits for one interval, and then backs off unless the peer is in use.
    async fn wait_to_retry(&self, failures: u32) {
        let interval = self.interval.max(AGAIN);
        tokio::time::sleep(interval).await;

        let backoff = interval * extra_intervals(failures, clock::random_u64() as u32);
        let mut demands = self.interest.demand.subscribe();
        _ = tokio::time::timeout(backoff, async { demands.wait_for(Demand::is_in_use).await.is_ok() }).await;
    }

    /// Reports the verdict if it changed.
    fn find(&mut self, suspected: bool) {
        if self.suspected != suspected {
            self.suspected = suspected;
            tracing::info!(node = %self.node, suspected, "a peer is {}", if suspected { "suspected" } else { "there again" });
            // The receiver ends with the process.
            let _ = self.verdicts.send((self.node, suspected));
        }
    }

    /// Connects to the peer and waits for the response to a first ping.
    async fn meet(&self, tls: &Arc<Tls>) -> io::Result<Session> {
        self.addresses.race(|address| self.meet_at(address, tls)).await
    }

    async fn meet_at(&self, address: SocketAddr, tls: &Arc<Tls>) -> io::Result<Session> {
        let met = tokio::time::timeout(self.ping_timeout.min(HANDSHAKE_TIMEOUT), async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let (stream, met) = tls.connect(self.node, stream).await?;
            let (requests, mut connection) = h2::client::handshake(stream).await.map_err(io::Error::other)?;

            let ping = connection.ping_pong().ok_or(io::ErrorKind::Unsupported)?;
            let (ended, end) = tokio::sync::oneshot::channel();
            let task = tokio::spawn(async move {
                let _ = connection.await;
                let _ = ended.send(());
            });
            let mut session = Session { ping, end, until: met.until, task: task.abort_handle(), requests };
            session.ping(&self.round_trip).await?;

            Ok(session)
        });

        met.await?
    }

    /// Pings the peer, and passes on reports if it is a neighbour.
    async fn keep(&self, mut session: Session, tls: &mut watch::Receiver<Option<Arc<Tls>>>) -> End {
        let mut demands = self.interest.demand.subscribe();
        let mut reports = interest::subscribe_to_reports();
        loop {
            let demand = *demands.borrow_and_update();
            if !demand.needs_pings() {
                return End::Unneeded;
            }

            let intervals = if demand.is_in_use() { 1 } else { NEIGHBOUR_INTERVALS };
            tokio::select! {
                () = clock::tick(self.interval * intervals) => {}
                _ = demands.changed() => {}
                () = self.interest.reported.notified() => {}
                report = reports.recv() => {
                    if let Ok(suspect) = report && demand.is_neighbour() {
                        session.report(suspect);
                    }
                    continue;
                }
                _ = &mut session.end => return End::Lost,
                changed = tls.changed() => return if changed.is_ok() { End::Renewal } else { End::Lost },
            }

            // Also returns at once if the connection closes.
            let answered = tokio::time::timeout(self.ping_timeout, session.ping(&self.round_trip)).await;
            if !matches!(answered, Ok(Ok(()))) {
                return End::Lost;
            }
            if session.until <= clock::now() {
                return End::Renewal;
            }
        }
    }

    /// Waits until the peer needs pings. Fails if a report of its failure turns out to be true.
    async fn wait_until_needed(&self) -> io::Result<()> {
        let mut demands = self.interest.demand.subscribe();
        let mut needed = std::pin::pin!(async { demands.wait_for(Demand::needs_pings).await.is_ok() });
        loop {
            tokio::select! {
                _ = &mut needed => return Ok(()),
                () = self.interest.reported.notified() => self.check_port().await?,
            }
        }
    }

    /// Connects without TLS. A peer may be reported because it is overloaded, and a handshake from every node
    /// would add to that.
    async fn check_port(&self) -> io::Result<()> {
        let connect = |address: SocketAddr| async move {
            let began = Instant::now();
            tokio::time::timeout(self.ping_timeout, TcpStream::connect(address)).await??;
            self.round_trip.record(began.elapsed());
            Ok(())
        };
        self.addresses.race(connect).await
    }
}

/// Exponential backoff with full jitter.
fn extra_intervals(failures: u32, random: u32) -> u32 {
    random % 2u32.saturating_pow(failures).min(UNUSED_RETRY_INTERVALS_MAX)
}

/// A connection used only for pings and reports.
struct Session {
    ping: h2::PingPong,
    /// Resolves when the connection has ended.
    end: tokio::sync::oneshot::Receiver<()>,
    until: Timestamp,
    task: AbortHandle,
    /// Dropping this closes the connection.
    requests: h2::client::SendRequest<Bytes>,
}

impl Session {
    /// Tells the peer that `suspect` may have failed. A lost report is not repeated.
    fn report(&self, suspect: NodeId) {
        let requests = self.requests.clone();
        let Ok(request) = interest::report_request(suspect) else { return };
        tokio::spawn(tokio::time::timeout(HANDSHAKE_TIMEOUT, async move {
            let (response, _) = requests.ready().await?.send_request(request, true)?;
            response.await.map(drop)
        }));
    }

    async fn ping(&mut self, round_trip: &RoundTrip) -> io::Result<()> {
        let sent_at = Instant::now();
        self.ping.ping(h2::Ping::opaque()).await.map_err(io::Error::other)?;
        round_trip.record(sent_at.elapsed());
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_backoff_doubles_up_to_its_limit() {
        assert_eq!([0, 1, 2, 5, 99].map(|failures| extra_intervals(failures, u32::MAX)), [0, 1, 3, 31, 31]);
    }
}
