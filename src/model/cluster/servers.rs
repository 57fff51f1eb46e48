//! Decides which nodes are servers. Five are enough, unless they are in too few zones.
//!
//! A node that joins with a server token when none is needed becomes a *standby*: a worker that is promoted
//! once the cluster needs it. `controller::membership` chooses the voters among the servers.

use super::features::LEVEL_5;
use super::keys::key_rotation::Phase;
use super::members::{SERVERS_MAX, SERVERS_WANTED};
use super::node::{Node, NodeStatus};
use super::node_event;
use crate::apply::Effects;
use crate::command::{Rejection, Reply};
use crate::ids::{NodeId, Zone};
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub const TWO_VOTERS_WARNING: &str =
    "the cluster has two voters, so the loss of either blocks all changes: add a third server or a witness";

/// Five voters survive the loss of a zone that has at most two of them.
const VOTERS_PER_ZONE_MAX: usize = SERVERS_WANTED / 2;
/// A promotion is never undone, so it waits for much longer than a reboot takes.
const SERVER_LOST_AFTER: Duration = Duration::from_secs(600);

/// The number of voters for a server count. Always odd, except that two servers both vote so that both hold
/// every acknowledged write.
pub fn voters_wanted(servers: usize) -> usize {
    match servers {
        0..=2 => servers,
        3 | 4 => 3,
        _ => SERVERS_WANTED,
    }
}

/// The number of voters for servers in these zones. With zones a, a, a, b and c, five voters would lose their
/// quorum with zone a, and three survive any zone.
pub fn voters_wanted_in(zones: &[&Zone]) -> usize {
    let has_three_zones = zones.iter().collect::<BTreeSet<_>>().len() >= 3;
    if has_three_zones && !five_survive_a_zone(zones.iter().copied()) {
        3
    } else {
        voters_wanted(zones.len())
    }
}

/// Whether five of the servers, given by their zones, can be chosen so that they survive the loss of any zone.
pub fn five_survive_a_zone<'a>(zones: impl IntoIterator<Item = &'a Zone>) -> bool {
    let mut counts: BTreeMap<&Zone, usize> = BTreeMap::new();
    for zone in zones {
        *counts.entry(zone).or_default() += 1;
    }
    counts.into_values().map(|count| count.min(VOTERS_PER_ZONE_MAX)).sum::<usize>() >= SERVERS_WANTED
}

impl ClusterState {
    /// Whether another server in `zone` would let the cluster survive more failures.
    pub fn needs_server_in(&self, zone: &Zone, now: Timestamp) -> bool {
        let total = self.servers().count();
        if self.feature_level < LEVEL_5 {
            return total < SERVERS_WANTED;
        }

        let live =
            self.servers().filter(|node| node.down_since.is_none_or(|at| now.since(at) < SERVER_LOST_AFTER));
        let zones: Vec<&Zone> = live.map(|node| &node.zone).collect();
        let in_zone = zones.iter().filter(|other| **other == zone).count();
        let improves_spread = in_zone < VOTERS_PER_ZONE_MAX && !five_survive_a_zone(zones.iter().copied());
        total < SERVERS_MAX && (zones.len() < SERVERS_WANTED || improves_spread)
    }

    /// Whether the node is a standby that the cluster needs as a server now.
    pub fn is_due_for_promotion(&self, node: &Node, now: Timestamp) -> bool {
        if !self.needs_server_in(&node.zone, now) || !self.can_be_promoted(node, now) {
            return false;
        }

        // Two servers lose their quorum twice as often as one.
        let standbys = self.nodes.values().filter(|node| self.can_be_promoted(node, now));
        self.servers().count() + standbys.count() > 2 && self.has_settled_keys()
    }

    /// Whether no key rotation is under way, so that a new server needs only the current keys.
    pub fn has_settled_keys(&self) -> bool {
        self.read_key_rotation().is_ok_and(|rotation| rotation.is_none_or(|it| it.phase == Phase::Done))
    }

    fn can_be_promoted(&self, node: &Node, now: Timestamp) -> bool {
        node.health.joined_as_standby
            && node.raft_id.is_none()
            && node.status == NodeStatus::Up
            && !node.draining
            // A server grants its own leases, and would not wait for those of a previous holder to end.
            && node.health.holder.is_none_or(|holder| holder.fenced_until <= now)
            && (node.health.wraps_keys || !self.has_wrapping_server())
    }

    pub(super) fn mark_standby(&mut self, fx: &mut Effects<'_>, id: NodeId) -> Result<(), Rejection> {
        let mut node = self.cloned_node(id)?;
        node.health.joined_as_standby = true;
        self.store_node(fx, node);
        Ok(())
    }

    /// Changes nothing if the promotion is not due, as when another standby was faster.
    pub(super) fn promote_standby(&mut self, fx: &mut Effects<'_>, id: NodeId) -> Result<Reply, Rejection> {
        let mut node = self.cloned_node(id)?;
        if !self.is_due_for_promotion(&node, self.now) {
            return Ok(Reply::Unchanged);
        }

        node.raft_id = Some(self.fresh_raft_id());
        node_event(
            fx,
            &node,
            format!("node {} becomes a server, because the cluster needs another", node.name),
        );
        fx.touched.members = true;
        self.store_node(fx, node);
        Ok(Reply::Done)
    }
}
