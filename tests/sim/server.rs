//! A server's parts: its own copy of the state, applied entry by entry; the real controller;
//! a simple detector of lost nodes. A restart begins at an older snapshot.

use crate::log::ReplyTo;
use crate::world::{Fact, ProcessEvent, World};
use nodectl_controller::canary_analysis::Counts;
use nodectl_controller::step::{Controller, Next};
use nodectl_controller::{Applied, Leadership};
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, NodeFacts, Touched};
use nodectl_model::ids::{AppKey, RaftId, ReleaseNumber};
use nodectl_model::routes::counted::Counted;
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;

/// As in `controller::run`.
const PROPOSE_TIMEOUT_MS: u64 = 10_000;
/// A node that was silent for so long is down.
const SILENT_MS: u64 = 5_000;
/// Entries that one batch applies at most.
const BATCH: u64 = 40;

#[derive(Default)]
pub struct Server {
    pub state: ClusterState,
    /// The state that a restart begins with.
    pub snapshot: ClusterState,
    pub leadership: Leadership,
    pub memory: Memory,
}

/// State that a restart loses.
#[derive(Default)]
pub struct Memory {
    applies: bool,
    controller: Controller,
    /// Changes since the controller's last step began.
    touched: Option<Touched>,
    wake: u64,
    /// The token of the proposal that is waited for.
    proposed: Option<u64>,
    heard: BTreeMap<usize, u64>,
    leads_since: u64,
    pub feeds: crate::feed::Feeds,
}

/// Simulated proxy metrics: every third release fails a third of its requests.
struct Figures;

impl Counts for Figures {
    fn window(&self, _: &AppKey, release: ReleaseNumber, _: Timestamp) -> Counted {
        let errors = if release.0.is_multiple_of(3) { 300 } else { 0 };
        Counted { requests: 1000, errors, ..Counted::default() }
    }
}

impl World {
    fn server(&mut self, node: usize) -> &mut Server {
        self.nodes[node].server.as_mut().expect("only servers get these events")
    }

    /// The process of a server came up: its view is that of the snapshot.
    pub fn start_server(&mut self, node: usize) {
        let server = self.server(node);
        server.state = server.snapshot.clone();
        server.leadership = Leadership::default();
        server.memory = Memory { controller: Controller::new(Arc::new(Figures)), ..Memory::default() };

        let behind =
            self.log.entries.len() as u64 - self.nodes[node].server.as_ref().map_or(0, |s| s.state.index);
        if behind > 0 {
            self.cover("a server started from an old snapshot");
        }
        self.stir(node);
        let delay = self.rng.range(200, 1200);
        self.process(node, delay, ProcessEvent::Detect);
    }

    pub fn stir_servers(&mut self) {
        for node in self.servers().collect::<Vec<_>>() {
            self.stir(node);
        }
    }

    fn stir(&mut self, node: usize) {
        let last = self.log.entries.len() as u64;
        if !self.nodes[node].is_up() {
            return;
        }

        let server = self.server(node);
        if server.memory.applies || server.state.index >= last {
            return;
        }

        server.memory.applies = true;
        let lag = match self.faults.is_harsh() && self.rng.chance(60) {
            true => self.rng.range(50, 3000),
            false => self.rng.range(1, 6),
        };
        self.process(node, lag, ProcessEvent::Apply);
    }

    pub fn server_applies(&mut self, node: usize) {
        self.server(node).memory.applies = false;
        let Some(leader) = self.log.leader.filter(|leader| self.reaches(*leader, node)) else { return };
        let from = self.server(node).state.index;

        let last = self.log.entries.len() as u64;
        let upto = last.min(from + self.rng.range(1, BATCH));
        let mut touched = Touched::default();
        for index in from + 1..=upto {
            let entry = &self.log.entries[index as usize - 1];
            let (command, expected) = (entry.command.clone(), entry.outcome.clone());
            let (outcome, _) = self.server(node).state.apply(index, &command);
            self.facts.push(Fact::ServerApplied { node, index, agrees: outcome == expected });
            touched.merge(outcome.touched);
        }

        if self.rng.chance(40) {
            let server = self.server(node);
            server.snapshot = server.state.clone();
        }
        if leader == node {
            self.tell_leader(node);
        }
        self.publish(node, &touched);
        self.stir(node);
    }

    /// A new leader acts as one once it has applied what was there before its term.
    pub fn tell_leader(&mut self, node: usize) {
        let (term, begins, now) = (self.log.term, self.log.term_begins, self.now);
        if !self.nodes[node].is_awake() || self.log.leader != Some(node) {
            return;
        }

        let server = self.server(node);
        if server.leadership.term < term && server.state.index >= begins {
            server.leadership = Leadership { term, is_leader: true };
            server.memory.leads_since = now;
            server.memory.heard.clear();
            self.wake_controller(node, 0);
        }
    }

    pub fn deposed(&mut self, node: usize, term: u64) {
        let server = self.server(node);
        if server.leadership.term < term {
            server.leadership.is_leader = false;
            self.wake_controller(node, 0);
        }
    }

    fn publish(&mut self, node: usize, touched: &Touched) {
        let server = self.server(node);
        server.memory.touched.get_or_insert_default().merge(touched.clone());
        self.wake_controller(node, 0);
        self.feed(node, touched);
    }

    // ---- The controller: the loop of `controller::run` ----

    fn wake_controller(&mut self, node: usize, delay_ms: u64) {
        let token = self.token();
        let server = self.server(node);
        if server.memory.proposed.is_some() {
            return;
        }
        server.memory.wake = token;
        self.process(node, delay_ms, ProcessEvent::ControllerWake { token });
    }

    pub fn controller_wakes(&mut self, node: usize, token: u64) {
        if self.server(node).memory.wake != token || self.server(node).memory.proposed.is_some() {
            return;
        }

        // Cluster time, not this node's clock.
        let now = self.cluster_now();
        let steady = std::time::Duration::from_millis(self.now);
        let server = self.server(node);
        if let Some(touched) = server.memory.touched.take() {
            server.memory.controller.touch(&server.state, &touched, steady);
        }

        match server.memory.controller.step(&server.state, server.leadership, now, steady) {
            Next::Propose { term, changes } => {
                let token = self.token();
                self.server(node).memory.proposed = Some(token);
                let action = Action::Apply { term, changes };
                self.propose(node, Some(term), "controller", action, ReplyTo::Controller { token });
                self.process(node, PROPOSE_TIMEOUT_MS, ProcessEvent::ControllerTimeout { token });
            }
            Next::WaitUntil(Some(at)) => {
                let delay = at.since(now).as_millis() as u64;
                self.wake_controller(node, delay.max(1));
            }
            Next::WaitUntil(None) => {}
        }
    }

    pub fn controller_timeout(&mut self, node: usize, token: u64) {
        if self.server(node).memory.proposed == Some(token) {
            self.cover("the controller's proposal timed out");
            self.controller_hears(node, None);
        }
    }

    fn controller_hears(&mut self, node: usize, refused: Option<u32>) {
        let steady = std::time::Duration::from_millis(self.now);
        let server = self.server(node);
        server.memory.proposed = None;
        match refused {
            Some(refused) => server.memory.controller.applied(&Applied { refused }, steady),
            None => server.memory.controller.failed(),
        }

        let pause = server.memory.controller.pause().map_or(0, |pause| pause.as_millis() as u64);
        // Changes made meanwhile are planned without the pause.
        let delay = if server.memory.touched.is_some() { 0 } else { pause };
        self.wake_controller(node, delay);
    }

    pub fn proposed(&mut self, node: usize, to: ReplyTo, applied: Option<(u64, u32)>) {
        match to {
            ReplyTo::Nobody => {}
            ReplyTo::Registration => {
                let delay = self.rng.range(200, 900);
                if applied.is_none() {
                    self.process(node, delay, ProcessEvent::Register);
                }
            }
            ReplyTo::Controller { token } => {
                if self.server(node).memory.proposed != Some(token) {
                    return;
                }
                // It waits until what was proposed is applied here.
                if applied.is_some_and(|(index, _)| index > self.server(node).state.index) {
                    self.process(node, 2, ProcessEvent::Proposed { to, applied });
                    return;
                }
                self.controller_hears(node, applied.map(|(_, refused)| refused));
            }
            ReplyTo::Reporter { token } => self.report_carried(node, token, applied.is_some()),
        }
    }

    // ---- The detector ----

    pub fn heartbeat(&mut self, node: usize) {
        self.process(node, 1000, ProcessEvent::Heartbeat);
        if self.nodes[node].chooser.is_some() {
            return self.heartbeat_to_chosen_servers(node);
        }
        let Some(leader) = self.log.leader.filter(|leader| self.reaches(node, *leader)) else { return };
        let delay = self.latency();
        self.process(leader, delay, ProcessEvent::HeartbeatFrom { node });
    }

    pub fn heartbeat_from(&mut self, node: usize, from: usize) {
        let now = self.now;
        self.server(node).memory.heard.insert(from, now);
    }

    /// Each second: who is silent for too long is down, who is heard is up.
    pub fn detect(&mut self, node: usize) {
        self.process(node, 1000, ProcessEvent::Detect);
        let now = self.now;
        let server = self.server(node);
        if !server.leadership.is_leader {
            return;
        }

        let (term, since) = (server.leadership.term, server.memory.leads_since);
        let known: Vec<_> = server.state.nodes.values().map(|n| (n.id, n.status)).collect();
        let heard = server.memory.heard.clone();
        for (id, status) in known {
            let Some(at) = self.node_of(id) else { continue };
            let last = heard.get(&at).copied();
            let silent = now - last.unwrap_or(since).max(since) > SILENT_MS;
            let heard_now = last.is_some_and(|last| now - last < 2000);
            let changed = match status {
                NodeStatus::Up if silent => NodeStatus::Down,
                NodeStatus::Down if heard_now => NodeStatus::Up,
                _ => continue,
            };
            self.cover(if changed == NodeStatus::Down {
                "a node was marked down"
            } else {
                "a node was marked up"
            });
            let action = Action::SetNodeStatus { node: id, status: changed };
            self.propose(node, Some(term), "detector", action, ReplyTo::Nobody);
        }

        if self.probes_absent_nodes() {
            self.probe_absent_nodes(node, term);
        }
    }

    /// Registers a node that has started.
    pub fn register(&mut self, node: usize) {
        let of = &self.nodes[node];
        let facts = NodeFacts {
            id: of.id,
            name: of.name.clone(),
            zone: of.zone.clone(),
            pool: String::new(),
            labels: BTreeMap::new(),
            capacity: of.capacity,
            platform: "linux/amd64".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            addresses: Vec::new(),
            hops: Vec::new(),
            witness: false,
            raft_id: (of.server.is_some() && self.probes_absent_nodes()).then_some(RaftId(node as u64 + 1)),
        };

        let by = of.name.to_string();
        self.propose(node, None, &by, Action::RegisterNode(facts), ReplyTo::Registration);
    }
}
