//! Per-worker hop state: this proxy's identity, its peers and their inbound connections.

use super::identity::{Met, Tls};
use super::interest::FEW_PEERS;
use super::peer::Peer;
use crate::Limits;
use crate::http::signals::Signals;
use crate::worker::Worker;
use nodectl_base::clock;
use nodectl_model::ids::NodeId;
use nodectl_model::routes::RoutingTable;
use nodectl_model::time::Timestamp;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// Covers the requests that a peer sent before it was asked to close its connection.
const DISTRUST_GRACE: Duration = Duration::from_secs(5);

/// Maximum authenticated inbound connections: far more than a cluster's proxies open to one worker, far fewer
/// than the descriptor limit.
const MAX_CONNECTIONS: usize = 2048;

/// A peer stays in use for this many ping intervals after its last request: 30 s, or 2 minutes with `wan` timing.
const IDLE_PINGS: u32 = 120;

#[derive(Debug, Default)]
pub struct Hops {
    tls: RefCell<Option<Arc<Tls>>>,
    identified: Notify,
    /// The end of the grace after the last retirement of a CA.
    shut_out_at: Cell<Timestamp>,
    /// The peers in the current table.
    peers: RefCell<HashMap<NodeId, Rc<Peer>>>,
    /// Nodes that the pinger suspects, including any that the table does not list yet.
    suspects: RefCell<HashSet<NodeId>>,
    connections: RefCell<HashMap<u64, Connection>>,
    /// Whether unused peers go without pings.
    has_many_peers: Cell<bool>,
    handshakes: Cell<usize>,
    next: Cell<u64>,
}

#[derive(Debug)]
struct Connection {
    met: Met,
    /// Asks the connection to close after its current requests.
    signals: Rc<Signals>,
    task: AbortHandle,
}

impl Hops {
    /// Updates the peers from `table`. Nodes that it no longer lists are disconnected at once.
    pub fn take_peers(&self, table: &RoutingTable, monitored: &BTreeSet<NodeId>) {
        let mut peers = self.peers.borrow_mut();
        peers.retain(|node, peer| {
            let stays = table.peers.contains_key(node);
            if !stays {
                peer.leave();
            }
            stays
        });

        self.has_many_peers.set(monitored.len() > FEW_PEERS);
        for (node, listed) in &table.peers {
            let peer = peers.entry(*node).or_insert_with(|| {
                let peer = Peer::new(*node);
                peer.set_suspected(self.suspects.borrow().contains(node));
                Rc::new(peer)
            });
            peer.update(listed);
            // Without pings, a reboot of the peer would go unnoticed.
            if !monitored.contains(node) {
                peer.retire_connections();
            }
        }

        for connection in self.connections.borrow().values() {
            if !table.peers.contains_key(&connection.met.node) {
                connection.task.abort();
            }
        }
    }

    /// Returns the peer for `node`, or an unreachable placeholder if the table does not list it.
    pub fn peer(&self, node: NodeId) -> Rc<Peer> {
        self.peers.borrow().get(&node).cloned().unwrap_or_else(|| Rc::new(Peer::new(node)))
    }

    pub fn suspect(&self, node: NodeId, suspected: bool) {
        if suspected {
            self.suspects.borrow_mut().insert(node);
        } else {
            self.suspects.borrow_mut().remove(&node);
        }
        if let Some(peer) = self.peers.borrow().get(&node) {
            peer.set_suspected(suspected);
        }
    }

    /// Handles another proxy's report that it suspects `node`.
    pub(super) fn handle_report(&self, node: NodeId) {
        if let Some(peer) = self.peers.borrow().get(&node) {
            peer.interest.report(node);
        }
    }

    pub fn suspects(&self) -> BTreeSet<NodeId> {
        self.suspects.borrow().iter().copied().collect()
    }

    /// Sets the identity for future handshakes.
    pub fn take_identity(&self, tls: Arc<Tls>) {
        let earlier = self.tls.replace(Some(Arc::clone(&tls)));
        // Peers connect again, which those with a certificate of the retired CA cannot.
        if earlier.is_some_and(|earlier| tls.distrusts_any_of(&earlier)) {
            self.shut_out_at.set(clock::now().saturating_add(DISTRUST_GRACE));
            self.finish();
        }
        self.identified.notify_waiters();
    }

    /// Whether a CA that `accepted_by` trusts has been retired since.
    pub(super) fn is_outdated(&self, accepted_by: &Arc<Tls>) -> bool {
        let current = self.tls.borrow();
        current
            .as_ref()
            .is_some_and(|tls| !Arc::ptr_eq(tls, accepted_by) && tls.distrusts_any_of(accepted_by))
    }

    /// Whether to refuse a request on an outdated connection. HTTP/2 lets a peer ignore the request to close, and
    /// aborting the connection would also end the WebSockets of an honest one.
    pub(super) fn shuts_out(&self, accepted_by: &Arc<Tls>, now: impl FnOnce() -> Timestamp) -> bool {
        self.is_outdated(accepted_by) && now() >= self.shut_out_at.get()
    }

    pub fn tls(&self) -> Option<Arc<Tls>> {
        self.tls.borrow().clone()
    }

    /// Waits until the proxy has an identity.
    pub async fn has_identity(&self) {
        let identified = self.identified.notified();
        if self.tls.borrow().is_none() {
            identified.await;
        }
    }

    /// Gracefully closes connections whose certificates have expired, and those to unused peers.
    pub fn sweep(&self, limits: &Limits) {
        if self.has_many_peers.get() {
            let idle_timeout = limits.ping_interval * IDLE_PINGS;
            self.peers.borrow().values().for_each(|peer| peer.end_usage_after(idle_timeout));
        }

        let tls = self.tls();
        self.peers.borrow().values().for_each(|peer| peer.sweep(tls.as_ref()));
        let connections = self.connections.borrow();
        if !connections.is_empty() {
            let now = clock::now();
            let over = connections.values().filter(|connection| connection.met.until <= now);
            over.for_each(|connection| connection.signals.finish());
        }
    }

    /// Asks all connections to close after their current requests.
    pub fn finish(&self) {
        self.connections.borrow().values().for_each(|connection| connection.signals.finish());
    }

    /// The last step of a drain, after all clients have left.
    pub async fn flush_tunnels(&self) {
        let peers: Vec<_> = self.peers.borrow().values().cloned().collect();
        futures_util::future::join_all(peers.iter().map(|peer| peer.flush_tunnels())).await;
    }

    /// Whether further TCP streams must share HTTP/2 connections, so that descriptors and slots remain for requests.
    pub(super) fn is_crowded(&self, limits: &Limits) -> bool {
        self.connections.borrow().len() > (MAX_CONNECTIONS / 2).min(limits.max_connections / 4)
    }

    pub fn is_empty(&self) -> bool {
        self.connections.borrow().is_empty() && self.handshakes.get() == 0
    }
}

/// Serves a peer's connection. Returns `false` if its node is not in the cluster or the limit is reached.
pub fn spawn<F: Future<Output = ()> + 'static>(
    worker: &Rc<Worker>,
    met: Met,
    serve: impl FnOnce(PeerRegistration, Rc<Signals>) -> F,
) -> bool {
    let hops = &worker.hops;
    let full = hops.connections.borrow().len() >= MAX_CONNECTIONS;
    if full || !hops.peers.borrow().contains_key(&met.node) {
        return false;
    }

    let number = hops.next.get();
    hops.next.set(number + 1);
    let signals = Rc::<Signals>::default();
    if worker.is_draining() {
        // A graceful shutdown shows the peer that none of its requests was processed.
        signals.finish();
    }

    let registration = PeerRegistration { worker: Rc::clone(worker), number };
    let task = tokio::task::spawn_local(serve(registration, Rc::clone(&signals))).abort_handle();
    hops.connections.borrow_mut().insert(number, Connection { met, signals, task });
    true
}

/// Makes a drain wait for a handshake. Otherwise the process could exit just as the peer sends its first request.
#[derive(Debug)]
pub struct Handshake {
    pub worker: Rc<Worker>,
}

impl Handshake {
    pub fn begin(worker: &Rc<Worker>) -> Self {
        worker.hops.handshakes.set(worker.hops.handshakes.get() + 1);
        Self { worker: Rc::clone(worker) }
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.worker.hops.handshakes.set(self.worker.hops.handshakes.get() - 1);
        self.worker.one_ended();
    }
}

/// Registers a peer's connection with its worker until it is dropped.
#[derive(Debug)]
pub struct PeerRegistration {
    pub worker: Rc<Worker>,
    number: u64,
}

impl Drop for PeerRegistration {
    fn drop(&mut self) {
        self.worker.hops.connections.borrow_mut().remove(&self.number);
        self.worker.one_ended();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_pki::{Authority, Identity, Role, SHORT_LIVED};

    #[test]
    fn connection_from_before_the_retirement_of_a_ca_gets_no_more_requests() {
        let [old, new] = [(); 2].map(|()| Authority::generate(7, clock::now()).unwrap());
        let trusting = |authorities: &[&Authority]| {
            let identity = Identity { cluster: 7, role: Role::Proxy, id: 1 };
            let roots = authorities.iter().map(|authority| authority.certificate().clone()).collect();
            let credentials = new.credentials(identity, clock::now(), SHORT_LIVED).unwrap();
            Arc::new(Tls::new(credentials.with_roots(roots)).unwrap())
        };
        let (hops, started) = (Hops::default(), clock::now());
        let later = || clock::now().saturating_add(Duration::from_secs(6));
        let (during, after) = (trusting(&[&old, &new]), trusting(&[&new]));

        hops.take_identity(during.clone());
        hops.take_identity(trusting(&[&old, &new]));
        assert!(!hops.shuts_out(&during, later), "a renewal retires nothing");

        hops.take_identity(after.clone());
        assert!(!hops.shuts_out(&during, || started), "requests may be in flight");
        assert!(hops.shuts_out(&during, later));
        assert!(!hops.shuts_out(&after, later));
    }
}
