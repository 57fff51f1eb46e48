//! Leases of exclusive processes: a node's requests, a server's grants, and the deadlines that the shims
//! enforce.

use crate::world::{Event, Key, MachineEvent, ProcessEvent, World};
use nodectl_model::app::placement::{EXCLUSIVE_FRESH, EXCLUSIVE_LIFE};
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::{Desired, Exit};
use nodectl_model::planted::{Bug, is_planted};
use nodectl_model::project::{self, Assignment};
use std::collections::BTreeSet;
use std::time::Duration;

const LIFE_MS: u64 = EXCLUSIVE_LIFE.as_millis() as u64;
const FRESH_MS: u64 = EXCLUSIVE_FRESH.as_millis() as u64;

/// The newest word that a node process has.
#[derive(Clone, Default)]
pub struct Word {
    asked_at: u64,
    instances: BTreeSet<InstanceId>,
}

pub fn is_exclusive(assignment: &Assignment) -> bool {
    assignment.process().is_some_and(|process| process.placement.exclusive)
}

impl World {
    /// Each second, and when the assignments change, as `node::leases` does it.
    pub fn ask_leases(&mut self, node: usize) {
        let token = self.token();
        let Some(agent) = &mut self.nodes[node].agent else { return };
        agent.next_ask = token;
        self.process(node, 1000, ProcessEvent::AskLeases { token });

        let Some(agent) = &self.nodes[node].agent else { return };
        let wants = |a: &Assignment| a.instance.desired == Desired::Run && is_exclusive(a);
        if !agent.engine.assigned().instances.iter().any(wants) {
            return;
        }

        let life = self.nodes[node].life;
        let asked_at = self.now;
        if self.nodes[node].chooser.is_some() {
            let Some((server, waited_ms)) = self.call_a_server(node) else { return };
            let delay = waited_ms + self.latency();
            return self.process(server, delay, ProcessEvent::ConfirmFrom { node, life, asked_at });
        }

        let servers: Vec<usize> = match self.nodes[node].server.is_some() {
            true => vec![node],
            false => self.servers().filter(|server| self.talks(node, *server)).collect(),
        };
        let Some(server) = self.rng.pick(&servers).copied() else { return };

        let delay = if server == node { 0 } else { self.latency() };
        self.process(server, delay, ProcessEvent::ConfirmFrom { node, life, asked_at });
    }

    /// A question that was asked just now, and is answered late.
    pub fn answer_late(&mut self, node: usize, leader: usize) {
        if self.has_quorum(leader) {
            let instances = project::confirmed(&self.log.truth, self.nodes[node].id, self.log.truth.now);
            let asked_at = self.now;
            // The worst case arrives just before the end of the previous lease, which is up to 1 s old.
            let delay = if self.has_late_leases() { LIFE_MS - 1200 } else { self.rng.range(9_000, 14_500) };
            self.process(node, delay, ProcessEvent::Confirmed { asked_at, instances });
        }
    }

    pub fn has_quorum(&self, leader: usize) -> bool {
        let servers: Vec<usize> = self.servers().collect();
        let heard = servers.iter().filter(|other| self.talks(leader, **other)).count();
        heard > servers.len() / 2
    }

    /// A linearizable read: of the newest state, if a quorum confirms who leads.
    pub fn confirm_from(&mut self, server: usize, node: usize, life: u64, asked_at: u64) {
        let Some(leader) = self.log.leader.filter(|leader| self.talks(server, *leader)) else { return };
        if !self.has_quorum(leader) {
            self.cover("a server could not confirm what may run");
            return;
        }

        let instances = project::confirmed(&self.log.truth, self.nodes[node].id, self.log.truth.now);
        let late = self.faults.is_harsh() && self.rng.chance(30);
        let delay = match late {
            true => {
                self.cover("a word on what may run was late");
                self.rng.range(1000, 14_500)
            }
            false => self.latency(),
        };
        let what = ProcessEvent::Confirmed { asked_at, instances };
        self.at(delay, Event::Process { node, life, what });
    }

    pub fn confirmed(&mut self, node: usize, asked_at: u64, instances: BTreeSet<InstanceId>) {
        let now = self.now;
        for (key, container) in &mut self.nodes[node].containers {
            if let Some(lease) = container.lease.as_mut().filter(|_| instances.contains(&key.0)) {
                let counts = if is_planted(Bug::RenewsFromTheAnswer) { now } else { asked_at };
                *lease = (*lease).max(counts + LIFE_MS);
            }
        }

        let Some(agent) = &mut self.nodes[node].agent else { return };
        if asked_at >= agent.word.asked_at {
            agent.word = Word { asked_at, instances: instances.clone() };
        }
        agent.engine.confirm(instances, Duration::from_millis(asked_at));
        self.agent_steps(node);
    }

    /// Until when a container that is started on the process's newest word may live.
    pub fn lease_for(&self, word: &Word, instance: InstanceId) -> Option<u64> {
        if is_planted(Bug::StartsUnconfirmed) {
            return Some(self.now + LIFE_MS);
        }
        let is_fresh = word.instances.contains(&instance) && self.now - word.asked_at <= FRESH_MS;
        is_fresh.then_some(word.asked_at + LIFE_MS)
    }

    /// The shim's timer.
    pub fn lease_ends(&mut self, node: usize, key: Key) {
        let now = self.now;
        let Some(container) = self.nodes[node].containers.get(&key).filter(|c| c.exit.is_none()) else {
            return;
        };

        match container.lease {
            Some(at) if at > now => self.machine(node, at - now, MachineEvent::LeaseEnds { key }),
            Some(_) => {
                self.cover("a shim's deadline passed");
                // A process blocked on its disk takes a while to die.
                let delay =
                    if self.rng.chance(200) { self.rng.range(100, 900) } else { self.rng.range(1, 5) };
                self.machine(node, delay, MachineEvent::Exit { key, exit: Exit::Signal(9) });
            }
            None => {}
        }
    }
}
