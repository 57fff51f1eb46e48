//! The agent's state machine: events in, actions out. It is synchronous and has no clock. `run.rs`
//! performs the actions, and the simulator (tests/sim) drives the same code under virtual time.
//!
//! ```text
//!  assign ─┐
//!  adopt  ─┤                      ┌─► Start, Stop, Kill, CloseGate
//!  see    ─┼─► Engine ─ effects ─►┼─► Probe, EndProbe, Listen, RunUptests
//!  hear   ─┤    (step.rs decides) ├─► Report, Forget
//!  step   ─┘                      └─► Remember
//! ```

use super::Adopted;
use super::probe::{Probe, with_route_host};
use super::step::{Action, step};
use super::track::{Seen, State, Track};
use crate::model::app::StopPolicy;
use crate::model::app::placement::EXCLUSIVE_FRESH;
use crate::model::ids::{InstanceId, ViewVersion};
use crate::model::instance::Observed;
use crate::model::planted::{Bug, is_planted};
use crate::model::project::{Assignment, Assignments};
use crate::model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// What the loop is to do. Each is started at once, in this order; what comes of it is told
/// to the engine later.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Fetch, unpack, create, start; the end is `Started` or `StartFailed`.
    Start {
        assignment: Assignment,
        attempt: u32,
    },
    /// Close the gate, wait at most `drain` for what is inside, then stop by `policy`; the end
    /// is `Stopped`.
    Stop {
        instance: InstanceId,
        attempt: u32,
        drain: Duration,
        policy: StopPolicy,
    },
    /// Close the gate, then kill; the end is `Exited`.
    Kill {
        instance: InstanceId,
        attempt: u32,
    },
    /// It is gone: nothing more may be sent to it.
    CloseGate {
        instance: InstanceId,
        attempt: u32,
    },
    /// Ask it again and again, until `EndProbe` or another probe of the same instance.
    Probe(Probe),
    EndProbe {
        instance: InstanceId,
    },
    /// Run its uptests; the end is `Uptested`, unless the attempt ends first.
    RunUptests {
        assignment: Assignment,
        attempt: u32,
    },
    /// Read the last lines of its log, and let the engine `hear` them.
    Listen {
        instance: InstanceId,
        attempt: u32,
    },
    /// Tell the cluster.
    Report {
        instance: InstanceId,
        observed: Observed,
    },
    /// Nothing of it is left, nothing more is to be said of it.
    Forget {
        instance: InstanceId,
    },
    /// Keep this across restarts of the node.
    Remember(Memory),
}

/// What outlives the process of a node, so that the next one does not contradict it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// The view that was last acted on.
    pub acted: ViewVersion,
    /// The last attempt that was begun of each instance. The number of one names it at the
    /// gates, where it may be closed for good: a view that lags must not lead to it again.
    pub attempts: BTreeMap<InstanceId, u32>,
}

/// A moment as a node knows it.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// What its clock says: people set it, and it may be far off.
    pub wall: Timestamp,
    /// Since its process began, by a clock that nobody sets.
    pub steady: Duration,
}

/// What a clock may drift between two steps; more means that it was set. Every pause here is a
/// second at least.
const DRIFT_MS: i64 = 1000;

/// How often the log of an instance that is not ready is looked at for its reason.
const LISTEN_EVERY: Duration = Duration::from_secs(1);

/// One node's agent: a value.
pub struct Engine {
    tracks: BTreeMap<InstanceId, Track>,
    assigned: Assignments,
    memory: Memory,
    /// How long requests inside may take when an instance stops.
    drain: Duration,
    /// When the log of an instance that is not ready was last looked at.
    listened: BTreeMap<InstanceId, Timestamp>,
    last: Option<Moment>,
    /// The attempts that are being probed.
    probed: BTreeMap<InstanceId, u32>,
    /// Where the containers are that were adopted: the view may say their port only later.
    found: BTreeMap<InstanceId, (u32, IpAddr)>,
    /// What may be started of exclusive processes, and when the servers were asked for that.
    confirmed: (BTreeSet<InstanceId>, Duration),
}

impl Engine {
    /// `memory`: what an earlier life of this process has left.
    pub fn new(memory: Memory, drain: Duration) -> Self {
        Engine {
            tracks: BTreeMap::new(),
            assigned: Assignments::default(),
            memory,
            drain,
            listened: BTreeMap::new(),
            last: None,
            probed: BTreeMap::new(),
            found: BTreeMap::new(),
            confirmed: Default::default(),
        }
    }

    /// The view that is acted on.
    pub fn view(&self) -> ViewVersion {
        self.assigned.version
    }

    pub fn assigned(&self) -> &Assignments {
        &self.assigned
    }

    pub fn tracks(&self) -> &BTreeMap<InstanceId, Track> {
        &self.tracks
    }

    /// Takes in a view of what this node is to run. One that is older than what it has is left:
    /// views come over networks, from servers of which one may lag behind another.
    pub fn assign(&mut self, assigned: Assignments) {
        if assigned.version >= self.assigned.version || is_planted(Bug::TakesOlderViews) {
            self.assigned = assigned;
        }
    }

    /// Takes in which instances of exclusive processes may run here, as a quorum confirmed it when
    /// it was asked at `asked` (of the steady clock).
    pub fn confirm(&mut self, instances: BTreeSet<InstanceId>, asked: Duration) {
        if asked >= self.confirmed.1 {
            self.confirmed = (instances, asked);
        }
    }

    /// Takes in what was found running when the agent came up, after the first view.
    pub fn adopt(&mut self, found: Vec<Adopted>, now: Moment) {
        let now = self.clock(now);
        for Adopted { instance, attempt, ip } in found {
            let observed = self.assignment(instance).map(|a| a.instance.observed.clone()).unwrap_or_default();
            let address = ip.and_then(|ip| self.address(instance, ip));
            self.found.extend(ip.map(|ip| (instance, (attempt, ip))));
            self.tracks.insert(instance, Track::adopted(instance, attempt, address, &observed, now));
            if is_planted(Bug::AdoptsWithoutProbes) {
                self.probed.insert(instance, attempt);
            }
        }
    }

    /// What the clock says. Had it been set since the last time, all that was noted moves along.
    fn clock(&mut self, now: Moment) -> Timestamp {
        if let Some(last) = self.last.replace(now) {
            let passed = now.steady.saturating_sub(last.steady);
            let expected = last.wall.saturating_add(passed).unix_ms;
            let off_ms = now.wall.unix_ms.cast_signed().wrapping_sub(expected.cast_signed());
            if off_ms.saturating_abs() > DRIFT_MS && !is_planted(Bug::TrustsTheClock) {
                self.tracks.values_mut().for_each(|track| track.shift(off_ms));
                self.listened.clear();
            }
        }
        now.wall
    }

    fn address(&self, instance: InstanceId, ip: IpAddr) -> Option<SocketAddr> {
        let port = self.assignment(instance)?.process()?.port?;
        Some(SocketAddr::new(ip, port))
    }

    /// Makes every track's next move; with when to look again if nothing happens before.
    pub fn step(&mut self, now: Moment) -> (Vec<Effect>, Option<Timestamp>) {
        if now.steady.saturating_sub(self.confirmed.1) > EXCLUSIVE_FRESH {
            self.confirmed.0.clear();
        }
        let now = self.clock(now);
        self.learn_addresses();
        let may_stop = self.assigned.version >= self.memory.acted || is_planted(Bug::StopsByAnOldView);
        for assignment in &self.assigned.instances {
            let id = assignment.instance.id;
            let begun = self.memory.attempts.get(&id).copied().unwrap_or(0);
            let absent = || Track::absent(id, &assignment.instance.observed, now);
            self.tracks.entry(id).or_insert_with(absent).begin_after(begun);
        }
        let step = step(&self.assigned, &mut self.tracks, &self.confirmed.0, may_stop, now);
        let mut effects = Vec::new();
        if self.remember(&step.actions) {
            effects.push(Effect::Remember(self.memory.clone()));
        }
        for action in step.actions {
            self.perform(action, &mut effects);
        }
        self.probe(&mut effects);
        (effects, step.wake_at)
    }

    /// Whether there is something to remember: before it is done.
    fn remember(&mut self, actions: &[Action]) -> bool {
        let mut is_news = !actions.is_empty() && self.assigned.version > self.memory.acted;
        if is_news {
            self.memory.acted = self.assigned.version;
        }
        for action in actions {
            is_news |= match action {
                Action::Start { instance, attempt } => {
                    self.memory.attempts.insert(*instance, *attempt) != Some(*attempt)
                }
                Action::Forget { instance } => self.memory.attempts.remove(instance).is_some(),
                _ => false,
            };
        }
        is_news
    }

    /// A view in which an adopted instance does not stand yet can't say its port.
    fn learn_addresses(&mut self) {
        let known: Vec<(InstanceId, u32, SocketAddr)> = self
            .found
            .iter()
            .filter_map(|(id, (attempt, ip))| Some((*id, *attempt, self.address(*id, *ip)?)))
            .collect();
        for (id, attempt, address) in known {
            self.found.remove(&id);
            if let Some(track) = self.tracks.get_mut(&id).filter(|track| track.attempt == attempt) {
                track.learn_address(address);
            }
        }
    }

    /// Whatever runs, can be asked and is not being asked yet.
    fn probe(&mut self, effects: &mut Vec<Effect>) {
        for assignment in &self.assigned.instances {
            let instance = assignment.instance.id;
            let Some(process) = assignment.process().filter(|process| Track::is_asked(process)) else {
                continue;
            };
            let Some(track) = self.tracks.get(&instance).filter(|track| track.state == State::Up) else {
                continue;
            };
            if self.probed.get(&instance) == Some(&track.attempt) {
                continue;
            }
            self.probed.insert(instance, track.attempt);
            let (attempt, address) = (track.attempt, track.address());
            let health = with_route_host(&process.health, assignment);
            let liveness = process.liveness.as_ref().map(|liveness| with_route_host(liveness, assignment));
            let proved = track.ready;
            effects.push(Effect::Probe(Probe { instance, attempt, address, health, liveness, proved }));
        }
    }

    fn end_probe(&mut self, instance: InstanceId, effects: &mut Vec<Effect>) {
        self.probed.remove(&instance);
        effects.push(Effect::EndProbe { instance });
    }

    fn perform(&mut self, action: Action, effects: &mut Vec<Effect>) {
        match action {
            Action::Start { instance, attempt } => {
                let assignment = self.assignment(instance).cloned();
                effects.extend(assignment.map(|assignment| Effect::Start { assignment, attempt }));
            }
            Action::Stop { instance, attempt } => {
                let process = self.assignment(instance).and_then(|a| a.process());
                let policy = process.map(|process| process.stop.clone()).unwrap_or_default();
                self.end_probe(instance, effects);
                let drain = self.drain.max(policy.grace);
                let drain = if is_planted(Bug::StopsWithoutDrain) { Duration::ZERO } else { drain };
                effects.push(Effect::Stop { instance, attempt, drain, policy });
            }
            Action::RunUptests { instance, attempt } => {
                let assignment = self.assignment(instance).cloned();
                effects.extend(assignment.map(|assignment| Effect::RunUptests { assignment, attempt }));
            }
            Action::Kill { instance, attempt } => effects.push(Effect::Kill { instance, attempt }),
            Action::Report { instance } => effects.extend(self.report(instance)),
            Action::Forget { instance } => {
                self.tracks.remove(&instance);
                self.listened.remove(&instance);
                self.end_probe(instance, effects);
                effects.push(Effect::Forget { instance });
            }
        }
    }

    /// Takes in what was seen of an attempt; what is over is not listened to any more.
    pub fn see(&mut self, instance: InstanceId, attempt: u32, seen: Seen, now: Moment) -> Vec<Effect> {
        let now = self.clock(now);
        let mut effects = Vec::new();
        let process = self.assignment(instance).and_then(|a| a.process()).cloned();
        let Some(track) = self.tracks.get_mut(&instance).filter(|t| t.attempt == attempt) else {
            return effects;
        };
        let exited = matches!(seen, Seen::Exited { .. });
        let failed = matches!(&seen, Seen::Probed(answer) if answer.is_failure());
        let due = track.see(seen, process.as_ref(), now);
        if failed
            && !track.ready
            && self.listened.get(&instance).is_none_or(|at| now.since(*at) >= LISTEN_EVERY)
        {
            self.listened.insert(instance, now);
            effects.push(Effect::Listen { instance, attempt });
        }
        if due {
            effects.extend(self.report(instance));
        }
        if exited {
            self.end_probe(instance, &mut effects);
            // The cluster hears of it in a moment; this node's proxy should not have to wait.
            effects.push(Effect::CloseGate { instance, attempt });
        }
        effects
    }

    /// Takes in the last lines of a log that was to be read.
    pub fn hear(&mut self, instance: InstanceId, attempt: u32, log_tail: Vec<String>) -> Option<Effect> {
        let track = self.tracks.get_mut(&instance).filter(|t| t.attempt == attempt)?;
        if track.hear(log_tail) { self.report(instance) } else { None }
    }

    fn assignment(&self, instance: InstanceId) -> Option<&Assignment> {
        self.assigned.instances.iter().find(|a| a.instance.id == instance)
    }

    fn report(&self, instance: InstanceId) -> Option<Effect> {
        let track = self.tracks.get(&instance)?;
        Some(Effect::Report { instance, observed: track.observed() })
    }
}
