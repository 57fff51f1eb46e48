//! Decides which peers this proxy pings: those in use, and a few *neighbours*.
//!
//! A peer that is not in use has no pooled connection. The next request therefore begins with a handshake, and can go
//! elsewhere if that fails, whatever its method. Reports of failures travel from neighbour to neighbour, and spare the
//! request that wait. A report is only a hint, which each proxy checks for itself.

use crate::upstream::load::{Registry, find_or_insert};
use http::{HeaderMap, Request};
use nodectl_model::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, broadcast, watch};

/// This many peers cost little to ping, so they always count as in use and keep their connections.
pub(super) const FEW_PEERS: usize = 4;
/// Further reports of a peer are ignored for this long, which ends their round.
const REPORT_PAUSE: Duration = Duration::from_secs(5);
const REPORT_HEADER: &str = "nodectl-suspect";

static INTERESTS: Registry<NodeId, Interest> = Mutex::new(BTreeMap::new());
/// The reports to pass on. The bound allows for the loss of a large zone.
static REPORTS: LazyLock<broadcast::Sender<NodeId>> = LazyLock::new(|| broadcast::Sender::new(256));

/// The reasons to watch one peer. All workers share it with the peer's monitor.
#[derive(Debug, Default)]
pub(super) struct Interest {
    pub demand: watch::Sender<Demand>,
    /// Notified when a proxy suspects the peer.
    pub reported: Notify,
    reported_at: Mutex<Option<Instant>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    role: Role,
    /// The workers that use the peer.
    users: usize,
}

/// How a peer is watched while no worker uses it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Role {
    #[default]
    Unwatched,
    Neighbour,
    OneOfFew,
}

/// One worker's use of a peer, counted until it is dropped.
#[derive(Debug)]
pub(super) struct Usage(Arc<Interest>);

impl Interest {
    pub fn of(node: NodeId) -> Arc<Self> {
        find_or_insert(&INTERESTS, node)
    }

    pub fn set_role(&self, role: Role) {
        self.demand.send_if_modified(|demand| std::mem::replace(&mut demand.role, role) != role);
    }

    pub fn begin_usage(self: &Arc<Self>) -> Usage {
        self.demand.send_modify(|demand| demand.users += 1);
        Usage(Arc::clone(self))
    }

    /// Has this peer, `node`, checked here and reported to the neighbours.
    pub fn report(&self, node: NodeId) {
        let mut reported_at = self.reported_at.lock().unwrap_or_else(PoisonError::into_inner);
        if reported_at.is_none_or(|at| at.elapsed() >= REPORT_PAUSE) {
            *reported_at = Some(Instant::now());
            self.reported.notify_one();
            // Fails if no peer is being pinged.
            let _ = REPORTS.send(node);
        }
    }
}

impl Demand {
    pub fn is_in_use(&self) -> bool {
        self.users > 0 || self.role == Role::OneOfFew
    }

    pub fn is_neighbour(&self) -> bool {
        self.role == Role::Neighbour
    }

    pub fn needs_pings(&self) -> bool {
        self.is_in_use() || self.is_neighbour()
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        self.0.demand.send_modify(|demand| demand.users -= 1);
    }
}

/// Returns the role of each of `peers`. In the ring of n node ids, the neighbours are about 1, n^⅓ and n^⅔ steps
/// ahead. So each node has three watchers, and a report reaches all nodes in a few hops.
pub(super) fn roles(own: Option<NodeId>, peers: &BTreeSet<NodeId>) -> BTreeMap<NodeId, Role> {
    if peers.len() <= FEW_PEERS {
        return peers.iter().map(|node| (*node, Role::OneOfFew)).collect();
    }

    let own = own.unwrap_or(NodeId(0));
    let stride = (peers.len() as f64).cbrt().round() as usize;
    let distances = [1, stride, stride * stride];
    let role = |distance| if distances.contains(&distance) { Role::Neighbour } else { Role::Unwatched };
    peers.range(own..).chain(peers.range(..own)).copied().zip((1..).map(role)).collect()
}

pub(super) fn subscribe_to_reports() -> broadcast::Receiver<NodeId> {
    REPORTS.subscribe()
}

/// Builds a report. It names no instance.
pub(super) fn report_request(suspect: NodeId) -> Result<Request<()>, http::Error> {
    Request::post("http://hop.nodectl.invalid/").header(REPORT_HEADER, suspect.to_string()).body(())
}

/// The suspect, if these are the headers of a report.
pub(super) fn reported_node(headers: &HeaderMap) -> Option<NodeId> {
    headers.get(REPORT_HEADER)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn neighbours(own: u128, nodes: u128) -> Vec<u128> {
        let peers = (0..nodes).filter(|id| *id != own).map(NodeId).collect();
        let all = roles(Some(NodeId(own)), &peers);
        all.into_iter().filter(|(_, role)| *role == Role::Neighbour).map(|(node, _)| node.0).collect()
    }

    #[test]
    fn every_node_of_a_large_cluster_has_three_watchers() {
        assert_eq!(neighbours(90, 100), [15, 91, 95]);
        for nodes in [6, 7, 17, 100] {
            let mut watchers = vec![0; nodes as usize];
            for watched in (0..nodes).flat_map(|own| neighbours(own, nodes)) {
                watchers[watched as usize] += 1;
            }
            assert!(watchers.iter().all(|count| *count == 3), "{watchers:?}");
        }
    }
}
