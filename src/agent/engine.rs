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

use super::disk::Held;
use super::probe::{Probe, with_defaults};
use super::step::{Action, step_withholding};
use super::track::{Seen, State, Track};
use super::{Adopted, Sidecars};
use nodectl_model::app::StopPolicy;
use nodectl_model::app::placement::EXCLUSIVE_FRESH;
use nodectl_model::ids::{InstanceId, ViewVersion};
use nodectl_model::instance::Observed;
use nodectl_model::planted::{Bug, is_planted};
use nodectl_model::project::{Assignment, Assignments};
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// An action for the event loop. Effects are started immediately and in order; their results reach the engine
/// later as events.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "the variants are released, so `Probe` cannot be boxed")]
pub enum Effect {
    /// Fetch, unpack, create and start. Results in `Started` or `StartFailed`.
    Start {
        assignment: Assignment,
        attempt: u32,
    },
    /// Close the gate, wait at most `drain` for in-flight requests, run `pre_stop`, then stop by `policy`. Results in
    /// `Stopped`.
    Stop {
        instance: InstanceId,
        attempt: u32,
        drain: Duration,
        policy: StopPolicy,
    },
    /// Close the gate, then kill. Results in `Exited`.
    Kill {
        instance: InstanceId,
        attempt: u32,
    },
    /// The attempt has exited: send it no more requests.
    CloseGate {
        instance: InstanceId,
        attempt: u32,
    },
    /// Probe repeatedly, until `EndProbe` or another `Probe` for the same instance.
    Probe(Probe),
    EndProbe {
        instance: InstanceId,
    },
    /// Run the uptests. Results in `Uptested`, unless the attempt ends first.
    RunUptests {
        assignment: Assignment,
        attempt: u32,
    },
    /// Read the last log lines and pass them to `hear`.
    Listen {
        instance: InstanceId,
        attempt: u32,
    },
    /// Report the instance's status to the cluster.
    Report {
        instance: InstanceId,
        observed: Observed,
    },
    /// The instance is gone: drop its report state.
    Forget {
        instance: InstanceId,
    },
    /// Persist this across node restarts.
    Remember(Memory),
}

/// State persisted across node restarts, so that a new process does not contradict the previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// The view that was last acted on.
    pub acted: ViewVersion,
    /// The last attempt started for each instance. Gates identify an attempt by its number and may have
    /// closed it permanently, so a stale view must not cause a number to be reused.
    pub attempts: BTreeMap<InstanceId, u32>,
}

/// A reading of both of the node's clocks.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// Wall-clock time. It can be adjusted and may be far off.
    pub wall: Timestamp,
    /// Monotonic time since the process started.
    pub steady: Duration,
}

/// Drift tolerated between two steps; more means the wall clock was adjusted. Every delay here is at least a
/// second.
const DRIFT_MS: i64 = 1000;

/// How often the log of an unready instance is read to find the cause.
const LISTEN_EVERY: Duration = Duration::from_secs(1);

/// The state of one node's agent.
pub struct Engine {
    tracks: BTreeMap<InstanceId, Track>,
    assigned: Assignments,
    memory: Memory,
    /// How long in-flight requests may take when an instance stops.
    drain: Duration,
    /// When the log of each unready instance was last read.
    listened: BTreeMap<InstanceId, Timestamp>,
    last: Option<Moment>,
    /// The attempts that are being probed.
    probed: BTreeMap<InstanceId, u32>,
    /// Attempt and IP address of adopted containers. The port may arrive only with a later view.
    found: BTreeMap<InstanceId, (u32, IpAddr)>,
    /// Exclusive instances that may start, and when that confirmation was requested.
    confirmed: (BTreeSet<InstanceId>, Duration),
    held: Held,
    sidecars: Sidecars,
}

impl Engine {
    /// `memory` is the state persisted by the previous node process.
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
            held: Held::new(),
            sidecars: Sidecars::new(),
        }
    }

    /// The version of the current view.
    pub fn view(&self) -> ViewVersion {
        self.assigned.version
    }

    pub fn assigned(&self) -> &Assignments {
        &self.assigned
    }

    pub fn tracks(&self) -> &BTreeMap<InstanceId, Track> {
        &self.tracks
    }

    /// Accepts a view of this node's assignments. Ignores one older than the current view, which can arrive
    /// when one server lags behind another.
    pub fn assign(&mut self, assigned: Assignments) {
        if assigned.version >= self.assigned.version || is_planted(Bug::TakesOlderViews) {
            self.assigned = assigned;
        }
    }

    /// Records the exclusive instances that a quorum confirmed for this node. `requested` is the time of the
    /// request on the monotonic clock.
    pub fn confirm(&mut self, instances: BTreeSet<InstanceId>, requested: Duration) {
        if requested >= self.confirmed.1 {
            self.confirmed = (instances, requested);
        }
    }

    /// Records the instances that the disk floor keeps from starting.
    pub(crate) fn hold(&mut self, held: Held) {
        self.held = held;
    }

    /// Records the status of the sidecars, for the next step.
    pub(crate) fn note_sidecars(&mut self, sidecars: Sidecars) {
        self.sidecars = sidecars;
    }

    /// Adopts the containers found running at startup. Call after the first view.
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

    /// Returns the wall-clock time. If the clock was adjusted since the last call, shifts all stored
    /// timestamps to match.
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

    /// Advances every track. Returns the effects, and when to step again if no event arrives first.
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
            let track = self.tracks.entry(id).or_insert_with(absent);
            track.begin_after(begun);
            track.follow_sidecars(self.sidecars.get(&id).map(Vec::as_slice));
            track.follow_hold(self.held.get(&id).map(String::as_str), now);
        }

        let mut withheld = self.withheld(may_stop);
        withheld.extend(self.held.keys());
        let step =
            step_withholding(&self.assigned, &mut self.tracks, &self.confirmed.0, &withheld, may_stop, now);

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

    /// The instances that must not start yet, because their volumes may belong to another instance.
    ///
    /// A stale view can list an instance that has long been replaced. It is trusted only for those that this
    /// node has started and not seen end. A current view waits for the containers that it does not list.
    fn withheld(&self, is_view_current: bool) -> BTreeSet<InstanceId> {
        let with_volumes = self.assigned.instances.iter().filter(|assignment| !assignment.volumes.is_empty());
        let mut ids: BTreeSet<InstanceId> = with_volumes.map(|assignment| assignment.instance.id).collect();

        if !is_view_current {
            ids.retain(|id| !self.memory.attempts.contains_key(id));
        } else if !ids.is_empty() {
            let listed: BTreeSet<InstanceId> =
                self.assigned.instances.iter().map(|a| a.instance.id).collect();
            if self.tracks.iter().all(|(id, track)| listed.contains(id) || !track.may_exist()) {
                ids.clear();
            }
        }
        ids
    }

    /// Updates `memory`. Returns whether it changed and must be persisted before the actions run.
    fn remember(&mut self, actions: &[Action]) -> bool {
        let mut has_changed = !actions.is_empty() && self.assigned.version > self.memory.acted;
        if has_changed {
            self.memory.acted = self.assigned.version;
            // Drop the instances that ended while no node process was there to forget them.
            self.memory.attempts.retain(|id, _| self.tracks.contains_key(id));
        }

        for action in actions {
            has_changed |= match action {
                Action::Start { instance, attempt } => {
                    self.memory.attempts.insert(*instance, *attempt) != Some(*attempt)
                }
                Action::Forget { instance } => self.memory.attempts.remove(instance).is_some(),
                _ => false,
            };
        }

        has_changed
    }

    /// Completes the addresses of adopted instances, whose ports are unknown until a view lists them.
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

    /// Starts a probe for each running attempt that can be probed and has none yet.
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
            let health = with_defaults(&process.health, assignment);
            let liveness = process.liveness.as_ref().map(|liveness| with_defaults(liveness, assignment));
            let proved = track.ready || track.observed().is_busy();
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

    /// Handles an event for an attempt. Events for superseded attempts are ignored.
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
        track.follow_hold(self.held.get(&instance).map(String::as_str), now);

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
            // Close the gate now, so that the local proxy need not wait for the cluster state.
            effects.push(Effect::CloseGate { instance, attempt });
        }

        effects
    }

    /// Adds the failure to the instance's next report, which is that of its end.
    pub(crate) fn note_stop_failure(&mut self, instance: InstanceId, failure: String) {
        if let Some(track) = self.tracks.get_mut(&instance) {
            track.note(failure);
        }
    }

    /// Handles the log lines requested by `Effect::Listen`.
    pub fn hear(&mut self, instance: InstanceId, attempt: u32, log_tail: Vec<String>) -> Option<Effect> {
        let track = self.tracks.get_mut(&instance).filter(|t| t.attempt == attempt)?;
        if track.hear(log_tail) { self.report(instance) } else { None }
    }

    pub(crate) fn assignment(&self, instance: InstanceId) -> Option<&Assignment> {
        self.assigned.instances.iter().find(|a| a.instance.id == instance)
    }

    fn report(&self, instance: InstanceId) -> Option<Effect> {
        let track = self.tracks.get(&instance)?;
        Some(Effect::Report { instance, observed: track.observed() })
    }
}
