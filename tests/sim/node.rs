//! A node: a machine with power, a process that may die and be paused while what it started
//! goes on, and the real agent in it. The effects that the agent asks for take time here and
//! may fail; a new life of the process begins by adopting what runs.

use crate::container::Container;
use crate::leases::Word;
use crate::log::ReplyTo;
use crate::server::Server;
use crate::traffic::Proxy;
use crate::world::{Fact, Key, MachineEvent, ProcessEvent, Then, World, WorldEvent};
use nodectl_agent::Adopted;
use nodectl_agent::engine::{Effect, Engine, Memory};
use nodectl_agent::probe::{Probe, pause};
use nodectl_agent::reporter::{Queue, RETRY_EVERY};
use nodectl_agent::track::Seen;
use nodectl_model::command::{Action, Report};
use nodectl_model::ids::{InstanceId, NodeId, NodeName, Zone};
use nodectl_model::project::Assignments;
use nodectl_model::resources::Resources;
use nodectl_node::Chooser;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// As a node has it.
pub const DRAIN: Duration = Duration::from_secs(10);
const REPORT_TIMEOUT_MS: u64 = 5_000;

pub struct Node {
    pub id: NodeId,
    pub name: NodeName,
    pub zone: Zone,
    pub capacity: Resources,
    pub clock_off_ms: i64,
    /// On which side of a partition it is.
    pub side: u32,
    pub is_powered: bool,
    /// It was removed from the cluster, and never boots again.
    pub is_retired: bool,
    /// One for each time that the machine was started.
    pub boot: u64,
    /// One for each time that the process was started or ended.
    pub life: u64,
    pub is_paused: bool,
    /// Events that arrived while the process was paused.
    pub held: Vec<ProcessEvent>,
    pub server: Option<Server>,
    /// The server that a worker follows, and in which of its lives.
    pub follows: Option<(usize, u64)>,
    /// `None` on a server, and in runs whose workers find a reachable server without trying.
    pub chooser: Option<Chooser>,
    /// The calls that the chooser's first server did not answer.
    pub delayed_calls: u64,
    /// A server's assignments for its own agent.
    pub watch: Rc<Assignments>,
    pub agent: Option<Agent>,
    // State that survives the process.
    pub containers: BTreeMap<Key, Container>,
    pub proxy: Option<Proxy>,
    // State that survives a power cut.
    pub memory: Memory,
    pub saved: Rc<Assignments>,
}

/// The agent's part of a process.
pub struct Agent {
    pub engine: Engine,
    pub queue: Queue,
    batch: Vec<Report>,
    carrying: u64,
    pub probes: BTreeMap<InstanceId, Asking>,
    wake: u64,
    pub starting: BTreeSet<Key>,
    /// Containers that are being stopped by a task of this life.
    pub stopping: BTreeSet<Key>,
    pub is_settled: bool,
    pub word: Word,
    pub next_ask: u64,
}

pub struct Asking {
    probe: Probe,
    token: u64,
    asked: u32,
}

impl Node {
    pub fn new(at: usize, zone: Zone, capacity: Resources, has_proxy: bool) -> Self {
        Node {
            id: NodeId(at as u128 + 1),
            name: NodeName::new(&format!("node-{}", at + 1)).expect("a node's name"),
            zone,
            capacity,
            clock_off_ms: 0,
            side: 0,
            is_powered: true,
            is_retired: false,
            boot: 1,
            life: 0,
            is_paused: false,
            held: Vec::new(),
            server: None,
            follows: None,
            chooser: None,
            delayed_calls: 0,
            watch: Rc::default(),
            agent: None,
            containers: BTreeMap::new(),
            proxy: has_proxy.then(Proxy::default),
            memory: Memory::default(),
            saved: Rc::default(),
        }
    }

    /// The process runs, or is paused.
    pub fn is_up(&self) -> bool {
        self.is_powered && self.agent.is_some()
    }

    pub fn is_awake(&self) -> bool {
        self.is_up() && !self.is_paused
    }
}

impl World {
    // ---- Lives of the process and of the machine ----

    pub fn start_process(&mut self, node: usize) {
        if !self.nodes[node].is_powered || self.nodes[node].is_up() {
            return;
        }

        self.note(|| format!("node-{} process starts", node + 1));
        let of = &mut self.nodes[node];
        of.life += 1;
        of.is_paused = false;
        of.held.clear();
        of.follows = None;

        let engine = Engine::new(of.memory.clone(), DRAIN);
        of.agent = Some(Agent {
            engine,
            queue: Queue::default(),
            batch: Vec::new(),
            carrying: 0,
            probes: BTreeMap::new(),
            wake: 0,
            starting: BTreeSet::new(),
            stopping: BTreeSet::new(),
            is_settled: false,
            word: Word::default(),
            next_ask: 0,
        });

        if self.nodes[node].server.is_some() {
            self.start_server(node);
        } else if self.chooses_servers() {
            self.start_chooser(node);
        }

        let view = self.first_view(node);
        self.nodes[node].watch = view.clone();
        if view.version < self.nodes[node].memory.acted {
            self.cover("an agent started with a view older than what it had acted on");
        }

        let found = self.find_containers(node);
        let now = self.moment(node);
        if let Some(agent) = &mut self.nodes[node].agent {
            agent.engine.assign(Assignments::clone(&view));
            agent.engine.adopt(found, now);
        }
        self.agent_steps(node);

        let life = self.nodes[node].life;
        if self.nodes[node].server.is_some() {
            self.subscribe(node, node, life);
        } else {
            self.process(node, 1, ProcessEvent::FollowServer);
        }

        self.process(node, 2, ProcessEvent::Register);
        let beat = self.rng.range(1, 1000);
        self.process(node, beat, ProcessEvent::Heartbeat);
        let probe_token = self.rng.range(1, 1000);
        self.process(node, probe_token, ProcessEvent::AskLeases { token: 0 });
    }

    /// The newest container of each instance; older attempts are removed.
    fn find_containers(&mut self, node: usize) -> Vec<Adopted> {
        let mut newest: BTreeMap<InstanceId, u32> = BTreeMap::new();
        for (instance, attempt) in self.nodes[node].containers.keys() {
            newest.insert(*instance, *attempt);
        }
        self.nodes[node].containers.retain(|(instance, attempt), _| newest.get(instance) == Some(attempt));

        let mut found = Vec::new();
        for (instance, attempt) in newest {
            let container = &self.nodes[node].containers[&(instance, attempt)];
            let exit = container.exit.clone();
            found.push(Adopted { instance, attempt, ip: Some(container.ip) });
            self.cover("a container was adopted");
            if let Some(exit) = exit {
                self.tell_end(node, (instance, attempt), exit);
            }
        }

        found
    }

    /// The process ends without a word; its containers, proxy and disk stay.
    pub fn kill_process(&mut self, node: usize) {
        let Some(agent) = self.nodes[node].agent.take() else { return };
        self.note(|| format!("node-{} process dies", node + 1));
        for key in agent.starting.clone() {
            if self.rng.chance(500) && self.nodes[node].is_powered {
                self.cover("a container was being made when its node process died");
                // The maker finished its work: the container runs, and nobody knows yet.
                self.make_orphan(node, key, &agent.word);
            }
        }

        let of = &mut self.nodes[node];
        of.life += 1;
        of.is_paused = false;
        of.held.clear();
        if let Some(server) = &mut of.server {
            server.leadership = Default::default();
            server.memory = Default::default();
        }
    }

    pub fn cut_power(&mut self, node: usize) {
        if !self.nodes[node].is_powered {
            return;
        }

        self.note(|| format!("node-{} loses power", node + 1));
        self.requests_die(node);
        self.nodes[node].is_powered = false;
        self.kill_process(node);

        let of = &mut self.nodes[node];
        of.boot += 1;
        of.containers.clear();
        if of.proxy.is_some() {
            of.proxy = Some(Proxy::default());
        }
    }

    pub fn boot(&mut self, node: usize) {
        if self.nodes[node].is_powered || self.nodes[node].is_retired {
            return;
        }
        self.note(|| format!("node-{} boots", node + 1));
        self.nodes[node].is_powered = true;
        self.later(5, WorldEvent::StartProcess { node });
    }

    pub fn resume(&mut self, node: usize) {
        if !self.nodes[node].is_paused {
            return;
        }
        self.note(|| format!("node-{} resumes", node + 1));
        self.nodes[node].is_paused = false;
        for event in std::mem::take(&mut self.nodes[node].held) {
            self.process(node, 0, event);
        }
    }

    // ---- The agent's loop, as `agent::run` has it ----

    pub fn agent_news(&mut self, node: usize) {
        let view = self.nodes[node].watch.clone();
        self.agent_assigned(node, &view);
    }

    pub fn agent_assigned(&mut self, node: usize, view: &Assignments) {
        let life = self.nodes[node].life;
        let Some(agent) = &mut self.nodes[node].agent else { return };
        agent.engine.assign(view.clone());
        let version = agent.engine.view();
        self.facts.push(Fact::Viewed { node, life, version });
        self.agent_steps(node);
        self.ask_leases(node);
    }

    pub fn agent_wakes(&mut self, node: usize, token: u64) {
        if self.nodes[node].agent.as_ref().is_some_and(|agent| agent.wake == token) {
            self.agent_steps(node);
        }
    }

    pub fn see(&mut self, node: usize, key: Key, seen: Seen) {
        let now = self.moment(node);
        let Some(agent) = &mut self.nodes[node].agent else { return };
        agent.starting.remove(&key);
        if seen == (Seen::Uptested { failure: None }) {
            self.facts.push(Fact::UptestsPassed { instance: key.0 });
        }
        if seen == Seen::Stopped {
            agent.stopping.remove(&key);
        }

        let effects = agent.engine.see(key.0, key.1, seen, now);
        self.perform(node, effects);
        self.agent_steps(node);
    }

    pub fn agent_steps(&mut self, node: usize) {
        let now = self.moment(node);
        let token = self.token();
        let Some(agent) = &mut self.nodes[node].agent else { return };

        let (effects, wake_at) = agent.engine.step(now);
        agent.wake = token;
        self.perform(node, effects);
        if let Some(at) = wake_at {
            let delay = at.since(now.wall).as_millis() as u64;
            self.process(node, delay.max(1), ProcessEvent::AgentWake { token });
        }
        self.settle(node);
    }

    /// After its first step, once the cluster has heard what it says.
    fn settle(&mut self, node: usize) {
        let follows = self.nodes[node].follows.map(|(server, _)| server);
        let own = self.nodes[node].server.is_some().then_some(node);
        let Some(agent) = &mut self.nodes[node].agent else { return };
        if !agent.is_settled && agent.queue.is_idle() {
            agent.is_settled = true;
            if let Some(server) = own.or(follows) {
                self.process(server, 1, ProcessEvent::BeginTables);
            }
        }
    }

    fn perform(&mut self, node: usize, effects: Vec<Effect>) {
        for effect in effects {
            self.perform_one(node, effect);
        }
    }

    fn perform_one(&mut self, node: usize, effect: Effect) {
        let life = self.nodes[node].life;
        match effect {
            Effect::Start { assignment, attempt } => {
                let key = (assignment.instance.id, attempt);
                self.note(|| format!("node-{} starts {}@{}", node + 1, key.0, key.1));
                let delay = self.time_to_make(&assignment);
                if let Some(agent) = &mut self.nodes[node].agent {
                    agent.starting.insert(key);
                }
                self.process(node, delay, ProcessEvent::StartEnds { assignment, attempt });
            }
            Effect::Stop { instance, attempt, drain, policy } => {
                let key = (instance, attempt);
                self.note(|| format!("node-{} stops {}@{}", node + 1, key.0, key.1));
                if let Some(agent) = &mut self.nodes[node].agent {
                    agent.stopping.insert(key);
                }
                self.facts.push(Fact::Stopping { node, key });

                let drain_ms = drain.as_millis() as u64;
                self.machine(
                    node,
                    1,
                    MachineEvent::CloseGate { key, drain_ms, then: Then::Stop { life, policy } },
                );
            }
            Effect::Kill { instance, attempt } => {
                self.cover("an instance was killed for its health");
                let key = (instance, attempt);
                self.machine(
                    node,
                    1,
                    MachineEvent::CloseGate { key, drain_ms: 0, then: Then::Kill { life } },
                );
            }
            Effect::CloseGate { instance, attempt } => {
                let key = (instance, attempt);
                self.machine(node, 1, MachineEvent::CloseGate { key, drain_ms: 0, then: Then::Nothing });
            }
            Effect::RunUptests { assignment, attempt } => self.run_uptests(node, &assignment, attempt),
            Effect::Probe(probe) => {
                let token = self.token();
                let key = (probe.instance, probe.attempt);
                if let Some(agent) = &mut self.nodes[node].agent {
                    agent.probes.insert(key.0, Asking { probe, token, asked: 0 });
                }
                self.process(node, 1, ProcessEvent::Probe { key, token });
            }
            Effect::EndProbe { instance } => {
                if let Some(agent) = &mut self.nodes[node].agent {
                    agent.probes.remove(&instance);
                }
            }
            Effect::Listen { instance, attempt } => {
                let Some(agent) = &mut self.nodes[node].agent else { return };
                let effect = agent.engine.hear(instance, attempt, vec!["it complains".into()]);
                self.perform(node, effect.into_iter().collect());
            }
            Effect::Report { instance, observed } => {
                if let Some(agent) = &mut self.nodes[node].agent {
                    agent.queue.put(instance, observed);
                }
                self.carry(node);
            }
            Effect::Forget { instance } => {
                if let Some(agent) = &mut self.nodes[node].agent {
                    agent.queue.forget(instance);
                }
            }
            Effect::Remember(memory) => self.nodes[node].memory = memory,
        }
    }

    pub fn probe(&mut self, node: usize, key: Key, token: u64) {
        let answer = self.answer(node, key);
        let Some(agent) = &mut self.nodes[node].agent else { return };
        let Some(asking) = agent.probes.get_mut(&key.0).filter(|asking| asking.token == token) else {
            return;
        };

        asking.probe.proved |= answer.serves();
        asking.asked = asking.asked.saturating_add(1);
        let wait = pause(&asking.probe.health, asking.probe.proved, asking.asked).as_millis() as u64;
        self.process(node, wait.max(1), ProcessEvent::Probe { key, token });
        self.see(node, key, Seen::Probed(answer));
    }

    // ---- Reports ----

    fn carry(&mut self, node: usize) {
        let token = self.token();
        let Some(agent) = &mut self.nodes[node].agent else { return };
        let batch = agent.queue.take();
        if batch.is_empty() {
            return;
        }
        agent.batch = batch;
        agent.carrying = token;
        self.report(node, token);
    }

    fn report(&mut self, node: usize, token: u64) {
        let Some(agent) = &self.nodes[node].agent else { return };
        let reports = agent.batch.clone();
        let action = Action::Observe { node: self.nodes[node].id, reports };
        let by = self.nodes[node].name.to_string();
        self.propose(node, None, &by, action, ReplyTo::Reporter { token });
        self.process(node, REPORT_TIMEOUT_MS, ProcessEvent::ReportTimeout { token });
    }

    pub fn report_timeout(&mut self, node: usize, token: u64) {
        self.report_carried(node, token, false);
    }

    pub fn report_again(&mut self, node: usize, token: u64) {
        if self.nodes[node].agent.as_ref().is_some_and(|agent| agent.carrying == token) {
            self.report(node, token);
        }
    }

    pub fn report_carried(&mut self, node: usize, token: u64, taken: bool) {
        let next = self.token();
        let Some(agent) = &mut self.nodes[node].agent else { return };
        if agent.carrying != token {
            return;
        }

        if taken {
            agent.carrying = 0;
            agent.queue.carried();
            self.carry(node);
            self.settle(node);
        } else {
            self.coverage.count("a report was sent again");
            agent.carrying = next;
            let wait = RETRY_EVERY.as_millis() as u64;
            self.process(node, wait, ProcessEvent::ReportAgain { token: next });
        }
    }
}
