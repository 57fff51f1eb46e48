//! The ideal log: one order of commands that all servers apply, and `truth`, the state after
//! the last of them. What Raft may do to a proposer is done here: no leader, a proposal lost,
//! applied though its proposer gave up, applied late, carried over a change of leaders; and
//! a leader that does not know yet that it is none.

use crate::operations::Proposer;
use crate::world::{Event, Fact, ProcessEvent, World, WorldEvent};
use nodectl_model::ClusterState;
use nodectl_model::command::{Action, Command, Outcome};
use nodectl_model::operation::Actor;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

#[derive(Default)]
pub struct Log {
    pub entries: Vec<Entry>,
    pub truth: ClusterState,
    pub term: u64,
    pub leader: Option<usize>,
    /// Since when the leader leads without a pause.
    pub led_since: u64,
    leaderless_since: Option<u64>,
    /// The index that the leader must apply before it may act.
    pub term_begins: u64,
    in_flight: BTreeMap<u64, Proposal>,
}

pub struct Entry {
    pub command: Arc<Command>,
    pub outcome: Outcome,
    /// The state that a controller planned it from.
    pub planned_from: Option<Rc<ClusterState>>,
}

struct Proposal {
    from: usize,
    life: u64,
    by: String,
    action: Action,
    reply: ReplyTo,
    is_told: bool,
    planned_from: Option<Rc<ClusterState>>,
}

/// The proposer that waits for the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyTo {
    Nobody,
    Controller { token: u64 },
    Reporter { token: u64 },
    Registration,
}

impl World {
    /// `term`: of the leader that proposes by itself; `None`: forwarded to whoever leads.
    pub fn propose(&mut self, from: usize, term: Option<u64>, by: &str, action: Action, reply: ReplyTo) {
        let life = self.nodes[from].life;
        let entry =
            if self.nodes[from].chooser.is_some() { self.call_a_server(from) } else { Some((from, 0)) };
        let there = self.log.leader.filter(|leader| {
            entry.is_some_and(|(server, _)| self.talks(server, *leader))
                && term.is_none_or(|term| term == self.log.term && *leader == from)
        });
        if there.is_none() {
            self.cover("a proposal met no leader");
            if self.rng.chance(500) {
                let delay = self.rng.range(2, 60);
                self.process(from, delay, ProcessEvent::Proposed { to: reply, applied: None });
            }
            return;
        }

        let harsh = self.faults.is_harsh();
        if harsh && self.rng.chance(15) {
            self.cover("a proposal was lost");
            return;
        }

        let is_told = !(harsh && self.rng.chance(20));
        let delay = match harsh && self.rng.chance(20) {
            true => {
                self.cover("a proposal was late");
                self.rng.range(500, 14_000)
            }
            false => self.latency() + self.rng.range(1, 6),
        };

        let proposal = self.token();
        let by = by.to_owned();
        let own = self.nodes[from].server.as_ref().filter(|_| matches!(reply, ReplyTo::Controller { .. }));
        let planned_from = own.map(|server| Rc::new(server.state.clone()));
        self.log
            .in_flight
            .insert(proposal, Proposal { from, life, by, action, reply, is_told, planned_from });
        let waited_ms = entry.map_or(0, |(_, waited_ms)| waited_ms);
        self.later(waited_ms + delay, WorldEvent::Commit { proposal });
    }

    pub fn commit(&mut self, proposal: u64) {
        let Some(proposal) = self.log.in_flight.remove(&proposal) else { return };
        let outcome = self.append(&proposal.by, proposal.action);
        if let Some(entry) = self.log.entries.last_mut() {
            entry.planned_from = proposal.planned_from;
        }

        let index = self.log.truth.index;
        let applied = Some((index, outcome.refused));
        if !proposal.is_told {
            self.cover("a proposal was applied and its proposer did not hear of it");
            return;
        }

        let delay = self.latency();
        let what = ProcessEvent::Proposed { to: proposal.reply, applied };
        self.at(delay, Event::Process { node: proposal.from, life: proposal.life, what });
    }

    /// Commits a command now.
    pub fn append(&mut self, by: &str, action: Action) -> Outcome {
        self.append_as(by, self.has_operations().then(Actor::default), action)
    }

    pub fn append_as(&mut self, by: &str, actor: Option<Actor>, action: Action) -> Outcome {
        let command = Command { actor, ..Command::new(self.stamp(), by, action) };
        let before = Box::new(self.log.truth.clone());
        let index = self.log.entries.len() as u64 + 1;
        let (outcome, _) = self.log.truth.apply(index, &command);
        self.note(|| tell(index, &command, &outcome));
        if let Some(operations) = self.operations.as_mut().filter(|_| outcome.result.is_none()) {
            let proposer = if by == "operator" { Proposer::User } else { Proposer::Cluster };
            operations.observe(&before, &self.log.truth, &proposer, &command.action);
        }
        if outcome.refused > 0 {
            self.cover("a change was refused");
        }

        self.log.entries.push(Entry {
            command: Arc::new(command),
            outcome: outcome.clone(),
            planned_from: None,
        });
        self.note_placements(before.next_instance);

        let after = Box::new(self.log.truth.clone());
        self.facts.push(Fact::Committed { index, before, after });
        self.stir_servers();
        outcome
    }

    fn note_placements(&mut self, before: u64) {
        for id in before + 1..=self.log.truth.next_instance {
            let id = nodectl_model::ids::InstanceId(id);
            if let Some(node) = self.log.truth.instance(id).and_then(|i| self.node_of(i.node)) {
                self.homes.insert(id, node);
            }
        }
    }

    /// Every quarter of a second: whether the leader still leads, and who does if not.
    pub fn elect(&mut self) {
        self.later(250, WorldEvent::Elect);
        self.stir_servers();
        self.tell_deposed();

        let servers: Vec<usize> = self.servers().collect();
        let majority = servers.len() / 2 + 1;
        let has_quorum =
            |world: &World, n: usize| servers.iter().filter(|m| world.talks(n, **m)).count() >= majority;

        let led = self.log.leader.is_some_and(|n| has_quorum(self, n));
        let transfer = led && self.faults.is_harsh() && self.rng.chance(4);
        if led && !transfer {
            self.log.leaderless_since = None;
            return;
        }

        let now = self.now;
        let since = *self.log.leaderless_since.get_or_insert(now);
        if !led && now - since < 1000 {
            return;
        }

        let candidates: Vec<usize> = servers
            .iter()
            .copied()
            .filter(|n| has_quorum(self, *n) && (Some(*n) != self.log.leader || servers.len() == 1))
            .collect();
        let Some(chosen) = self.rng.pick(&candidates).copied() else {
            if !led {
                self.cover("no quorum");
                self.log.leader = None;
                self.log.led_since = now;
            }
            return;
        };
        self.change_leader(chosen);
    }

    fn change_leader(&mut self, chosen: usize) {
        // A proposal in flight is either committed by the new leader or was never replicated.
        for id in self.log.in_flight.keys().copied().collect::<Vec<_>>() {
            match self.rng.chance(500) {
                true => {
                    self.cover("a proposal was carried over a change of leaders");
                    self.commit(id);
                }
                false => drop(self.log.in_flight.remove(&id)),
            }
        }

        if self.log.leader.is_some() {
            self.cover("a change of leaders");
        }
        self.log.term += self.rng.range(1, 2);
        self.log.leader = Some(chosen);
        self.log.led_since = self.now;
        self.log.leaderless_since = None;
        self.log.term_begins = self.log.entries.len() as u64;

        let term = self.log.term;
        self.note(|| format!("node-{} leads term {term}", chosen + 1));
        self.stir_servers();
        self.tell_leader(chosen);
    }

    /// Whoever believes to lead an earlier term hears otherwise once it can hear at all.
    fn tell_deposed(&mut self) {
        let Some(leader) = self.log.leader else { return };
        let term = self.log.term;
        for node in self.servers().collect::<Vec<_>>() {
            let believes = self.nodes[node].server.as_ref().map(|s| s.leadership).unwrap_or_default();
            if believes.is_leader && believes.term < term {
                self.cover("two nodes believed to lead");
                if self.reaches(leader, node) {
                    let delay = self.rng.range(1, 400);
                    self.process(node, delay, ProcessEvent::Deposed { term });
                }
            }
        }
    }
}

fn tell(index: u64, command: &Command, outcome: &Outcome) -> String {
    let mut text = match &command.action {
        Action::Apply { term, changes } => {
            let changes: Vec<String> =
                changes.iter().map(|c| format!("\n             {:?}", c.kind)).collect();
            format!("apply term {term} refused {}{}", outcome.refused, changes.concat())
        }
        Action::Observe { node, reports } => {
            let reports: Vec<String> = reports
                .iter()
                .map(|r| {
                    let o = &r.observed;
                    format!(" {}@{}.{} {:?} ready={}", r.instance, o.attempt, o.step, o.phase, o.ready)
                })
                .collect();
            format!("observe node-{}{}", node.0, reports.concat())
        }
        Action::Deploy { app, spec, .. } => format!("deploy {app} {spec:?}"),
        other => format!("{other:?}"),
    };

    if let Some(rejection) = &outcome.result {
        text.push_str(&format!(" REJECTED {rejection}"));
    }
    format!("[{index}] {} {text}", command.by)
}
