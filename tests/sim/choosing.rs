//! Workers that pick their servers with the real `Chooser`, as `node::state::worker` does. They learn of a fault
//! only from a failed call or from the leader's reply to a heartbeat.

use crate::world::{ProcessEvent, World};
use nodectl_model::ids::NodeId;
use nodectl_node::Chooser;
use std::time::Duration;

/// The time after which a call also goes to the next server.
const HEDGE_MS: u64 = 1000;

impl World {
    pub fn start_chooser(&mut self, node: usize) {
        let servers: Vec<NodeId> = self.servers().map(|server| self.nodes[server].id).collect();
        let mut chooser = Chooser::new(self.rng.next());
        chooser.set_servers(&servers);
        chooser.set_zones(|id| self.nodes[self.index_of(id)].zone == self.nodes[node].zone);
        self.nodes[node].chooser = Some(chooser);
    }

    /// The server that answers a call which needs a quorum, and the milliseconds lost on others.
    pub fn call_a_server(&mut self, node: usize) -> Option<(usize, u64)> {
        let order = self.chooser(node).order();
        let answered = self.call_among(node, &order);
        if answered.is_none_or(|(_, waited_ms)| waited_ms > 0) {
            self.nodes[node].delayed_calls += 1;
        }
        answered
    }

    /// Reopens a broken projection stream, or moves it to a better server.
    pub fn follow_chosen_server(&mut self, node: usize, is_connected: bool) {
        let now = Duration::from_millis(self.now);
        let current = self.nodes[node].follows.map(|(server, _)| self.nodes[server].id);
        let candidates = match current {
            Some(current) if is_connected => self.chooser(node).replacements(current, now),
            Some(current) => {
                self.nodes[node].follows = None;
                self.chooser(node).handle_failure(current, now);
                self.chooser(node).order()
            }
            None => self.chooser(node).order(),
        };

        if let Some((server, _)) = self.call_among(node, &candidates) {
            self.close_feeds_of(node);
            self.subscribe(server, node, self.nodes[node].life);
        }
    }

    pub fn heartbeat_to_chosen_servers(&mut self, node: usize) {
        if !self.send_heartbeat(node) && self.chooser(node).handle_no_leader() {
            self.send_heartbeat(node);
        }
    }

    /// Returns whether a leader with a quorum has received the heartbeat.
    fn send_heartbeat(&mut self, node: usize) -> bool {
        let now = Duration::from_millis(self.now);
        for id in self.chooser(node).heartbeat_targets() {
            let server = self.index_of(id);
            if !self.talks(node, server) {
                continue;
            }
            let delay = self.latency();
            self.process(server, delay, ProcessEvent::HeartbeatFrom { node });

            if self.log.leader == Some(server) && self.has_quorum(server) {
                let silent = self.servers().filter(|other| !self.talks(server, *other));
                let named = silent.filter(|_| self.leader_names_cut_off_servers());
                let cut_off: Vec<NodeId> = named.map(|other| self.nodes[other].id).collect();
                self.chooser(node).handle_leader(id, &cut_off, now);
                return true;
            }
        }
        false
    }

    fn call_among(&mut self, node: usize, candidates: &[NodeId]) -> Option<(usize, u64)> {
        let now = Duration::from_millis(self.now);
        let leader = self.log.leader.filter(|leader| self.has_quorum(*leader));
        for (earlier, id) in (0..).zip(candidates) {
            let server = self.index_of(*id);
            if self.talks(node, server) && leader.is_some_and(|leader| self.talks(server, leader)) {
                self.chooser(node).handle_success(*id);
                return Some((server, earlier * HEDGE_MS));
            }
            self.chooser(node).handle_failure(*id, now);
        }
        None
    }

    fn chooser(&mut self, node: usize) -> &mut Chooser {
        self.nodes[node].chooser.as_mut().expect("a worker with a chooser")
    }

    fn index_of(&self, id: NodeId) -> usize {
        self.node_of(id).expect("a node of this world")
    }
}
