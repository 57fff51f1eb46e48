//! The simulated world: one queue of events in virtual time, one source of chance, and the
//! parts that events happen to. Here is the clockwork; what each part does is beside it.
//!
//! ```text
//!   operator ──┐                   ┌─► servers ── feeds ──► agents ──► containers
//!   controller ┼─► log (one order) ┤     │ controller, detector        │
//!   agents ────┘                   └─────┘           feeds ──► proxies ┴─ requests, gates
//! ```
//! An event belongs to a process (dropped with it, held back while it is paused), to a machine
//! (dropped when it loses power) or to the world.

use crate::container::Ended;
use crate::coverage::Coverage;
use crate::faults::Faults;
use crate::feed::{Message, TableMessage};
use crate::log::{Log, ReplyTo};
use crate::node::Node;
use crate::operator::Operator;
use crate::rng::Rng;
use crate::trace::Trace;
use nodectl_agent::engine::Moment;
use nodectl_agent::track::Seen;
use nodectl_model::ClusterState;
use nodectl_model::app::StopPolicy;
use nodectl_model::ids::{InstanceId, NodeId, ViewVersion};
use nodectl_model::instance::Exit;
use nodectl_model::project::Assignment;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Identifies an attempt.
pub type Key = (InstanceId, u32);

/// When every run begins, on a clock that is right.
pub const EPOCH_MS: u64 = 1_700_000_000_000;

#[derive(Clone, Debug)]
pub enum Event {
    Process { node: usize, life: u64, what: ProcessEvent },
    Machine { node: usize, boot: u64, what: MachineEvent },
    World(WorldEvent),
}

/// An event of a node process.
#[derive(Clone, Debug)]
pub enum ProcessEvent {
    // The agent and its tasks.
    AgentWake {
        token: u64,
    },
    AgentNews,
    Arrived(Message),
    StartEnds {
        assignment: Assignment,
        attempt: u32,
    },
    Seen {
        key: Key,
        seen: Seen,
    },
    Probe {
        key: Key,
        token: u64,
    },
    Drained {
        key: Key,
        policy: StopPolicy,
    },
    DrainedToKill {
        key: Key,
    },
    GraceOver {
        key: Key,
    },
    ContainerEnded(Ended),
    StopEnds {
        key: Key,
    },
    ReportTimeout {
        token: u64,
    },
    ReportAgain {
        token: u64,
    },
    NeedTable {
        feed: u64,
    },
    FollowServer,
    BeginTables,
    Heartbeat,
    /// The node requests leases for its exclusive processes.
    AskLeases {
        token: u64,
    },
    Confirmed {
        asked_at: u64,
        instances: BTreeSet<InstanceId>,
    },
    Register,
    // A server's parts.
    Apply,
    ControllerWake {
        token: u64,
    },
    ControllerTimeout {
        token: u64,
    },
    Deposed {
        term: u64,
    },
    Detect,
    HeartbeatFrom {
        node: usize,
    },
    ConfirmFrom {
        node: usize,
        life: u64,
        asked_at: u64,
    },
    SubscribeFrom {
        node: usize,
        life: u64,
    },
    Proposed {
        to: ReplyTo,
        applied: Option<(u64, u32)>,
    },
}

/// An event on a machine that does not involve its node process.
#[derive(Clone, Debug)]
pub enum MachineEvent {
    Exit {
        key: Key,
        exit: Exit,
    },
    /// A shim looks at its container's deadline.
    LeaseEnds {
        key: Key,
    },
    Table {
        feed: u64,
        from: usize,
        message: TableMessage,
    },
    CloseGate {
        key: Key,
        drain_ms: u64,
        then: Then,
    },
    DrainOver {
        key: Key,
        waiter: u64,
    },
    Request {
        request: u64,
    },
    RequestEnds {
        request: u64,
    },
}

/// The node process's next step once a gate is closed and drained.
#[derive(Clone, Debug, PartialEq)]
pub enum Then {
    Stop { life: u64, policy: StopPolicy },
    Kill { life: u64 },
    Nothing,
}

#[derive(Clone, Debug)]
pub enum WorldEvent {
    Commit { proposal: u64 },
    Elect,
    Operate,
    Fault,
    StartProcess { node: usize },
    Boot { node: usize },
    Resume { node: usize },
    Mend { partition: u64 },
    JumpClock { node: usize },
    Client,
    Look,
    DriveOperations { leader: Option<(u64, u64)> },
    DisturbOperations,
}

/// A result of an event, which the invariants check.
#[derive(Clone, Debug)]
pub enum Fact {
    /// The log grew by one: the states around it.
    Committed {
        index: u64,
        before: Box<ClusterState>,
        after: Box<ClusterState>,
    },
    ServerApplied {
        node: usize,
        index: u64,
        agrees: bool,
    },
    /// An agent took a view.
    Viewed {
        node: usize,
        life: u64,
        version: ViewVersion,
    },
    /// A proxy took a table.
    Tabled {
        node: usize,
        boot: u64,
        version: ViewVersion,
    },
    ContainerStarted {
        node: usize,
        key: Key,
    },
    /// An agent decided to stop an attempt.
    Stopping {
        node: usize,
        key: Key,
    },
    GateClosed {
        node: usize,
        key: Key,
    },
    Admitted {
        node: usize,
        key: Key,
    },
    /// A container that was asked to stop is now signalled.
    Signalled {
        node: usize,
        key: Key,
        waited_ms: u64,
        grace_ms: u64,
        inside: usize,
    },
    UptestsPassed {
        instance: InstanceId,
    },
    /// Nothing but time.
    Tick,
}

pub struct World {
    pub seed: u64,
    /// Milliseconds since the run began.
    pub now: u64,
    pub rng: Rng,
    queue: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    next_token: u64,
    pub log: Log,
    pub nodes: Vec<Node>,
    /// Which node each instance was placed on.
    pub homes: BTreeMap<InstanceId, usize>,
    pub operator: Operator,
    /// `None` below feature level 6, and while it acts on the world.
    pub operations: Option<crate::operations::Operations>,
    pub faults: Faults,
    pub traffic: crate::traffic::Traffic,
    pub facts: Vec<Fact>,
    pub trace: Trace,
    pub coverage: Coverage,
    /// Why the run is over: everything is as wanted.
    pub converged_at: Option<u64>,
    pub stayed_so: bool,
    pub events: u64,
}

impl World {
    pub fn empty(seed: u64, rng: Rng) -> Self {
        World {
            seed,
            now: 0,
            rng,
            queue: BTreeMap::new(),
            next_event: 0,
            next_token: 0,
            log: Log::default(),
            nodes: Vec::new(),
            homes: BTreeMap::new(),
            operator: Operator::default(),
            operations: None,
            faults: Faults::default(),
            traffic: Default::default(),
            facts: Vec::new(),
            trace: Trace::default(),
            coverage: Coverage::default(),
            converged_at: None,
            stayed_so: false,
            events: 0,
        }
    }

    pub fn token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }

    pub fn note(&mut self, text: impl FnOnce() -> String) {
        self.trace.push(self.now, text);
    }

    pub fn cover(&mut self, description: &'static str) {
        self.coverage.count(description);
    }

    // ---- Time ----

    /// A node's own clock.
    pub fn wall(&self, node: usize) -> Timestamp {
        let right = (EPOCH_MS + self.now) as i64;
        Timestamp::from_unix_ms((right + self.nodes[node].clock_off_ms) as u64)
    }

    pub fn moment(&self, node: usize) -> Moment {
        // Since the run began: only differences count.
        Moment { wall: self.wall(node), steady: Duration::from_millis(self.now) }
    }

    /// Cluster time as a leader knows it: never before that of the state.
    pub fn cluster_now(&self) -> Timestamp {
        self.stamp().max(self.log.truth.now)
    }

    /// The timestamp of new commands: the median of the servers' clocks. It may go back when a clock is set;
    /// the state's own time does not.
    pub fn stamp(&self) -> Timestamp {
        let mut offs: Vec<i64> = self.servers().map(|n| self.nodes[n].clock_off_ms).collect();
        offs.sort_unstable();
        let off = offs.get(offs.len() / 2).copied().unwrap_or(0);
        Timestamp::from_unix_ms(((EPOCH_MS + self.now) as i64 + off) as u64)
    }

    // ---- The queue ----

    pub fn at(&mut self, delay_ms: u64, event: Event) {
        self.next_event += 1;
        self.queue.insert((self.now + delay_ms, self.next_event), event);
    }

    pub fn later(&mut self, delay_ms: u64, event: WorldEvent) {
        self.at(delay_ms, Event::World(event));
    }

    /// To the process that runs on the node now.
    pub fn process(&mut self, node: usize, delay_ms: u64, what: ProcessEvent) {
        let life = self.nodes[node].life;
        self.at(delay_ms, Event::Process { node, life, what });
    }

    pub fn machine(&mut self, node: usize, delay_ms: u64, what: MachineEvent) {
        let boot = self.nodes[node].boot;
        self.at(delay_ms, Event::Machine { node, boot, what });
    }

    /// Takes the next event and lets it happen.
    pub fn step(&mut self) {
        let Some(((at, _), event)) = self.queue.pop_first() else { return };
        self.now = at;
        self.events += 1;

        match event {
            Event::World(what) => self.handle_world(what),
            Event::Machine { node, boot, what } => {
                if self.nodes[node].is_powered && self.nodes[node].boot == boot {
                    self.handle_machine(node, what);
                }
            }
            Event::Process { node, life, what } => {
                let of = &mut self.nodes[node];
                if of.life != life || !of.is_up() {
                    return;
                }
                if of.is_paused {
                    of.held.push(what);
                } else {
                    self.handle_process(node, what);
                }
            }
        }
    }

    fn handle_world(&mut self, event: WorldEvent) {
        match event {
            WorldEvent::Commit { proposal } => self.commit(proposal),
            WorldEvent::Elect => self.elect(),
            WorldEvent::Operate => self.operate(),
            WorldEvent::Fault => self.strike(),
            WorldEvent::StartProcess { node } => self.start_process(node),
            WorldEvent::Boot { node } => self.boot(node),
            WorldEvent::Resume { node } => self.resume(node),
            WorldEvent::Mend { partition } => self.end_partition(partition),
            WorldEvent::JumpClock { node } if self.faults.is_harsh() => self.jump_clock(node),
            WorldEvent::JumpClock { .. } => {}
            WorldEvent::Client => self.clients(),
            WorldEvent::Look => self.look(),
            WorldEvent::DriveOperations { leader } => self.drive_operations(leader),
            WorldEvent::DisturbOperations => self.disturb_operations(),
        }
    }

    fn handle_machine(&mut self, node: usize, event: MachineEvent) {
        match event {
            MachineEvent::Exit { key, exit } => self.container_exits(node, key, exit),
            MachineEvent::LeaseEnds { key } => self.lease_ends(node, key),
            MachineEvent::Table { feed, from, message } => self.table_arrives(node, feed, from, message),
            MachineEvent::CloseGate { key, drain_ms, then } => self.close_gate(node, key, drain_ms, then),
            MachineEvent::DrainOver { key, waiter } => self.drain_over(node, key, waiter),
            MachineEvent::Request { request } => self.request_arrives(node, request),
            MachineEvent::RequestEnds { request } => self.request_ends(node, request),
        }
    }

    pub fn handle_process(&mut self, node: usize, event: ProcessEvent) {
        match event {
            ProcessEvent::AgentWake { token } => self.agent_wakes(node, token),
            ProcessEvent::AgentNews => self.agent_news(node),
            ProcessEvent::Arrived(message) => self.message_arrives(node, message),
            ProcessEvent::StartEnds { assignment, attempt } => self.start_ends(node, &assignment, attempt),
            ProcessEvent::Seen { key, seen } => self.see(node, key, seen),
            ProcessEvent::Probe { key, token } => self.probe(node, key, token),
            ProcessEvent::Drained { key, policy } => self.drained(node, key, &policy),
            ProcessEvent::DrainedToKill { key } => self.kill_container(node, key),
            ProcessEvent::GraceOver { key } => self.grace_over(node, key),
            ProcessEvent::ContainerEnded(ended) => self.container_ended(node, ended),
            ProcessEvent::StopEnds { key } => self.see(node, key, Seen::Stopped),
            ProcessEvent::ReportTimeout { token } => self.report_timeout(node, token),
            ProcessEvent::ReportAgain { token } => self.report_again(node, token),
            ProcessEvent::NeedTable { feed } => self.need_table(node, feed),
            ProcessEvent::FollowServer => self.follow_server(node),
            ProcessEvent::BeginTables => self.begin_tables(node),
            ProcessEvent::Heartbeat => self.heartbeat(node),
            ProcessEvent::AskLeases { token } => {
                if self.nodes[node].agent.as_ref().is_some_and(|agent| agent.next_ask == token) {
                    self.ask_leases(node);
                }
            }
            ProcessEvent::Confirmed { asked_at, instances } => self.confirmed(node, asked_at, instances),
            ProcessEvent::ConfirmFrom { node: from, life, asked_at } => {
                self.confirm_from(node, from, life, asked_at);
            }
            ProcessEvent::Register => self.register(node),
            ProcessEvent::Apply => self.server_applies(node),
            ProcessEvent::ControllerWake { token } => self.controller_wakes(node, token),
            ProcessEvent::ControllerTimeout { token } => self.controller_timeout(node, token),
            ProcessEvent::Deposed { term } => self.deposed(node, term),
            ProcessEvent::Detect => self.detect(node),
            ProcessEvent::HeartbeatFrom { node: from } => self.heartbeat_from(node, from),
            ProcessEvent::SubscribeFrom { node: from, life } => self.subscribe(node, from, life),
            ProcessEvent::Proposed { to, applied } => self.proposed(node, to, applied),
        }
    }

    // ---- Who there is ----

    pub fn servers(&self) -> impl Iterator<Item = usize> + '_ {
        self.nodes.iter().enumerate().filter(|(_, n)| n.server.is_some()).map(|(i, _)| i)
    }

    pub fn node_of(&self, id: NodeId) -> Option<usize> {
        let at = usize::try_from(id.0).ok()?.checked_sub(1)?;
        (at < self.nodes.len()).then_some(at)
    }

    /// Whether packets pass from one to the other.
    pub fn reaches(&self, from: usize, to: usize) -> bool {
        let (a, b) = (&self.nodes[from], &self.nodes[to]);
        from == to
            || (a.is_powered && b.is_powered && a.side == b.side && !self.faults.cut.contains(&(from, to)))
    }

    /// Whether the two may talk: both awake, packets pass both ways.
    pub fn talks(&self, a: usize, b: usize) -> bool {
        self.reaches(a, b) && self.reaches(b, a) && self.nodes[b].is_awake() && self.nodes[a].is_awake()
    }

    /// How long a message takes.
    pub fn latency(&mut self) -> u64 {
        match self.faults.is_slow && self.rng.chance(100) {
            true => self.rng.range(5, 800),
            false => self.rng.range(1, 4),
        }
    }
}
