//! The agent's event loop: passes events to the engine and performs its actions. Slow work runs in
//! separate tasks and returns as a [`Seen`].

use super::busy::Traffic;
use super::disk::Held;
use super::engine::{Effect, Engine, Memory, Moment};
use super::front_page::hang::{HangCheck, RestartTurns};
use super::front_page::readiness;
use super::leases::Confirmed;
use super::probe::{self, Probe};
use super::reporter::{Reporter, Sightings};
use super::stop::Stop;
use super::track::Seen;
use super::{Adopted, Containers, Ended, Gate, Sidecars, StatusSink};
use nodectl_base::background;
use nodectl_base::clock;
use nodectl_model::ids::{InstanceId, ViewVersion};
use nodectl_model::instance::Phase;
use nodectl_model::project::Assignments;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub struct Config {
    /// The file that stores the version of the view last acted on.
    pub acted_file: PathBuf,
    /// How long in-flight requests may take when an instance stops.
    pub drain: Duration,
    /// From `disk::keep`.
    pub held: watch::Receiver<Held>,
}

/// A handle for observing the running agent.
#[derive(Clone)]
pub struct Agent {
    reporter: Reporter,
    settled: watch::Receiver<bool>,
}

impl Agent {
    /// Waits for the agent's first step, after which it knows whether each instance is running.
    pub async fn stepped(&mut self) {
        // A closed channel means the agent has stopped, so there is nothing to wait for.
        let _ = self.settled.wait_for(|settled| *settled).await;
    }

    /// The latest local status of each instance, even if not yet reported to the cluster.
    pub fn seen(&self) -> watch::Receiver<Sightings> {
        self.reporter.seen()
    }

    /// Waits until the agent has taken its first step and the cluster has accepted its reports. From then on,
    /// the cluster state is accurate for this node.
    pub async fn settled(&mut self) {
        self.stepped().await;
        while !self.reporter.is_idle() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

struct Loop<C, G> {
    engine: Engine,
    begun: Instant,
    containers: Arc<C>,
    gate: Arc<G>,
    acted_file: PathBuf,
    /// The last write of `acted_file` failed. Avoids a warning on every change while the disk is full.
    is_forgetful: bool,
    reporter: Reporter,
    probes: HashMap<InstanceId, AbortOnDropHandle<()>>,
    assignments: watch::Receiver<Assignments>,
    held: watch::Receiver<Held>,
    sidecars: watch::Receiver<Sidecars>,
    restart_turns: Arc<RestartTurns>,
    seen: mpsc::UnboundedSender<(InstanceId, u32, Seen)>,
    /// Written before `Seen::Stopped` is sent, and reported with it.
    stop_failures: Arc<Mutex<HashMap<InstanceId, String>>>,
}

/// Starts the agent. On `shutdown` it leaves the containers running; the node decides whether to stop them.
pub fn spawn<C: Containers, G: Gate>(
    config: Config,
    containers: Arc<C>,
    gate: Arc<G>,
    sink: impl StatusSink,
    adopted: Vec<Adopted>,
    assignments: watch::Receiver<Assignments>,
    ended: mpsc::UnboundedReceiver<Ended>,
    confirmed: watch::Receiver<Confirmed>,
    shutdown: CancellationToken,
) -> (Agent, impl Future<Output = ()> + Send) {
    let reporter = Reporter::default();
    let (settled_tx, settled) = watch::channel(false);

    // Unbounded: each running attempt produces only a few events, and a full channel would have to drop an
    // exit.
    let (seen_tx, seen_rx) = mpsc::unbounded_channel();
    let memory = read_memory(&config.acted_file);
    let agent = Agent { reporter: reporter.clone(), settled };

    let looped = Loop {
        engine: Engine::new(memory, config.drain),
        begun: Instant::now(),
        sidecars: containers.sidecars(),
        containers,
        gate,
        acted_file: config.acted_file,
        is_forgetful: false,
        reporter: reporter.clone(),
        probes: HashMap::new(),
        assignments: assignments.clone(),
        held: config.held,
        restart_turns: Arc::default(),
        seen: seen_tx,
        stop_failures: Arc::default(),
    };

    let run = async move {
        let carry = AbortOnDropHandle::new(background::spawn(reporter.run(sink)));
        let work = looped.run(adopted, assignments, ended, seen_rx, confirmed, settled_tx);
        tokio::select! {
            () = work => {}
            () = shutdown.cancelled() => {}
        }
        drop(carry);
    };

    (agent, run)
}

/// The time between two steps if nothing happens.
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// Events that change nothing, such as the probes of healthy instances, share one step within this time. A step
/// examines every instance, so one for each probe would take quadratic time.
const IDLE_STEP_DELAY: Duration = Duration::from_secs(1);

impl<C: Containers, G: Gate> Loop<C, G> {
    async fn run(
        mut self,
        adopted: Vec<Adopted>,
        mut assignments: watch::Receiver<Assignments>,
        mut ended: mpsc::UnboundedReceiver<Ended>,
        mut seen: mpsc::UnboundedReceiver<(InstanceId, u32, Seen)>,
        mut confirmed: watch::Receiver<Confirmed>,
        settled: watch::Sender<bool>,
    ) {
        self.engine.assign(assignments.borrow_and_update().clone());
        self.engine.hold(self.held.borrow_and_update().clone());
        let now = self.now();
        tracing::debug!(count = adopted.len(), "adopting containers");
        self.engine.adopt(adopted, now);

        // `None` if a step is due now.
        let mut step_at = None;
        loop {
            let due = step_at.take().unwrap_or_else(|| {
                let pause = self.take_step().map_or(PAUSE_MAX, |pause| pause.min(PAUSE_MAX));
                settled.send_replace(true);
                tokio::time::Instant::now() + pause
            });
            tokio::select! {
                changed = assignments.changed() => {
                    if changed.is_err() { return }
                    self.engine.assign(assignments.borrow_and_update().clone());
                }
                changed = confirmed.changed() => {
                    if changed.is_err() { return }
                    let Confirmed { asked_at, instances } = confirmed.borrow_and_update().clone();
                    let asked = self.now().steady.saturating_sub(asked_at.age());
                    self.engine.confirm(instances, asked);
                }
                Ok(()) = self.held.changed() => self.engine.hold(self.held.borrow_and_update().clone()),
                Ok(()) = self.sidecars.changed() => {}
                Some(end) = ended.recv() => {
                    // A hold is published before its container is stopped.
                    if self.held.has_changed().unwrap_or(false) {
                        self.engine.hold(self.held.borrow_and_update().clone());
                    }
                    self.see(end.instance, end.attempt, Seen::Exited { exit: end.exit, log_tail: end.log_tail });
                }
                Some((instance, attempt, what)) = seen.recv() => {
                    let before = self.engine.tracks().get(&instance).cloned();
                    self.see(instance, attempt, what);
                    if self.engine.tracks().get(&instance) == before.as_ref() {
                        step_at = Some(due.min(clock::next_tick(IDLE_STEP_DELAY)));
                    }
                }
                () = tokio::time::sleep_until(due) => {}
            }
        }
    }

    fn see(&mut self, instance: InstanceId, attempt: u32, event: Seen) {
        if event == Seen::Stopped
            && let Some(failure) =
                self.stop_failures.lock().expect("no panic while it is held").remove(&instance)
        {
            self.engine.note_stop_failure(instance, failure);
        }

        let now = self.now();
        let effects = self.engine.see(instance, attempt, event, now);
        self.perform(effects);
    }

    fn now(&self) -> Moment {
        Moment { wall: clock::now(), steady: self.begun.elapsed() }
    }

    /// Steps the engine. Returns how long to sleep if no event arrives.
    fn take_step(&mut self) -> Option<Duration> {
        self.containers.follow(self.engine.assigned());
        self.engine.note_sidecars(self.sidecars.borrow_and_update().clone());

        let now = self.now();
        let (effects, wake_at) = self.engine.step(now);
        self.perform(effects);
        wake_at.map(|at| at.since(now.wall))
    }

    fn perform(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            self.start(effect);
        }
    }

    fn start(&mut self, effect: Effect) {
        match effect {
            Effect::Start { assignment, attempt } => {
                tracing::debug!(instance = assignment.instance.id.0, attempt, "starting a container");
                let (containers, seen) = (self.containers.clone(), self.seen.clone());
                let runs_once = assignment.process().is_some_and(|process| process.once);
                let file = runs_once.then(|| self.acted_file.clone());
                background::spawn(async move {
                    let begun = match file {
                        Some(file) => keep_attempt(file, assignment.instance.id, attempt).await,
                        None => Ok(()),
                    };
                    let started = match begun {
                        Ok(()) => containers.start(&assignment, attempt).await,
                        Err(reason) => Err(reason),
                    };
                    let event = match started {
                        Ok(address) => Seen::Started { address },
                        Err(reason) => Seen::StartFailed { why: reason },
                    };
                    let _ = seen.send((assignment.instance.id, attempt, event));
                });
            }
            Effect::Stop { instance, attempt, drain, policy } => {
                tracing::debug!(instance = instance.0, attempt, "stopping a container");
                let (containers, gate, seen) =
                    (self.containers.clone(), self.gate.clone(), self.seen.clone());
                let failures = self.stop_failures.clone();
                let assignment = self.engine.assignment(instance).cloned();
                background::spawn(async move {
                    let drain_deadline = tokio::time::Instant::now() + drain;
                    let stop = Stop {
                        containers: &*containers,
                        gate: &*gate,
                        instance,
                        attempt,
                        assignment,
                        drain_deadline,
                    };
                    if let Some(failure) = stop.run(&policy).await {
                        failures.lock().expect("no panic while it is held").insert(instance, failure);
                    }
                    let _ = seen.send((instance, attempt, Seen::Stopped));
                });
            }
            Effect::Kill { instance, attempt } => {
                tracing::info!(instance = instance.0, attempt, "killing a container");
                let containers = self.containers.clone();
                let gate = self.gate.clone();
                let track = self.engine.tracks().get(&instance);
                let reason = track.map(|track| track.observed().message.text).unwrap_or_default();
                background::spawn(async move {
                    gate.close(instance, attempt, Duration::ZERO).await;
                    containers.kill(instance, attempt, reason).await;
                });
            }
            Effect::CloseGate { instance, attempt } => {
                let gate = self.gate.clone();
                background::spawn(async move { gate.close(instance, attempt, Duration::ZERO).await });
            }
            Effect::RunUptests { assignment, attempt } => {
                let (containers, seen) = (self.containers.clone(), self.seen.clone());
                background::spawn(async move {
                    let Some(results) = containers.uptest(&assignment).await else { return };
                    let failure = results.into_iter().find(|result| result.failure.is_some());
                    let failure = failure.filter(|_| !assignment.instance.is_check_waived);
                    let _ = seen.send((assignment.instance.id, attempt, Seen::Uptested { failure }));
                });
            }
            Effect::Probe(probe) => self.start_probe(probe),
            Effect::EndProbe { instance } => drop(self.probes.remove(&instance)),
            Effect::Listen { instance, attempt } => {
                let lines = self.containers.last_words(instance, attempt);
                let effects = self.engine.hear(instance, attempt, lines);
                self.perform(effects.into_iter().collect());
            }
            Effect::Report { instance, mut observed } => {
                if observed.phase == Phase::Stopped || observed.has_exited() {
                    self.stop_sidecars(instance);
                }
                if observed.address.is_none() {
                    observed.portless_ip = self.containers.ip(instance, observed.attempt);
                }
                if let Some(assignment) = self.engine.assignment(instance).filter(|_| observed.ready) {
                    self.containers.note_ready(assignment, observed.attempt);
                }
                observed.kept_layers = self.containers.kept_layers(instance);
                self.reporter.put(instance, observed);
            }
            Effect::Forget { instance } => {
                self.stop_sidecars(instance);
                self.reporter.forget(instance);
            }
            Effect::Remember(memory) => self.remember(&memory),
        }
    }

    /// For an instance that ends without a planned stop.
    fn stop_sidecars(&self, instance: InstanceId) {
        let containers = self.containers.clone();
        background::spawn(async move { containers.stop_sidecars(instance).await });
    }

    fn start_probe(&mut self, mut probe: Probe) {
        let (instance, attempt) = (probe.instance, probe.attempt);
        let seen = self.seen.clone();
        let report = move |event| seen.send((instance, attempt, event)).is_ok();
        let Some(assignment) = self.engine.assignment(instance) else { return };
        let containers = self.containers.clone();
        let traffic = Traffic::of(assignment, attempt, self.gate.clone(), containers.clone());
        let awaited_page = assignment.instance.awaited_page.clone().filter(|_| !probe.proved);
        let withdrawn = readiness::until_withdrawn(self.assignments.clone(), instance);
        let hang_check = HangCheck::of(assignment, &probe, self.gate.clone(), containers.clone());
        let turns = self.restart_turns.clone();

        let task = background::spawn(async move {
            if let Some(page) = awaited_page {
                Box::pin(readiness::wait(&containers, &probe, &page, withdrawn, &report)).await;
                probe.proved = true;
            }
            let hangs = async {
                if let Some(check) = hang_check {
                    report(Seen::Lives(check.until_hung(&turns, &report).await));
                }
            };
            tokio::join!(probe::run_with_traffic(containers, probe, traffic, &report), hangs);
        });
        self.probes.insert(instance, AbortOnDropHandle::new(task));
    }

    fn remember(&mut self, memory: &Memory) {
        let written = write_memory(&self.acted_file, memory);
        if let Some(word) = transition(&mut self.is_forgetful, written.is_err()) {
            let error = written.err().map(|error| error.to_string());
            tracing::warn!(error, file = %self.acted_file.display(), "{word}");
        }
    }
}

/// The view version that the previous node process last acted on. The agent stops nothing until its view is
/// at least as new.
pub fn acted(file: &std::path::Path) -> ViewVersion {
    read_memory(file).acted
}

/// Reads the persisted state. A missing or unrecognized file yields the default: no earlier action needs
/// protecting. The first line is the view version; each other line is an instance and its last attempt.
fn read_memory(file: &std::path::Path) -> Memory {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let pair = |line: &str| {
        let (one, two) = line.split_once(' ')?;
        Some((one.parse::<u64>().ok()?, two.parse::<u64>().ok()?))
    };
    let mut lines = text.lines().map(pair);
    let Some(Some((incarnation, index))) = lines.next() else { return Memory::default() };

    let attempt = |(id, attempt)| Some((InstanceId(id), u32::try_from(attempt).ok()?));
    Memory {
        acted: ViewVersion { incarnation, index, own: 0 },
        attempts: lines.filter_map(|line| line.and_then(attempt)).collect(),
    }
}

/// Deliberately not synced: the file protects running containers from a stale view after a process restart,
/// and no container survives a power cut. [`keep_attempt`] covers run-once processes.
fn write_memory(file: &std::path::Path, memory: &Memory) -> std::io::Result<()> {
    let temporary = file.with_extension("tmp");
    let mut text = format!("{} {}\n", memory.acted.incarnation, memory.acted.index);
    for (instance, attempt) in &memory.attempts {
        text.push_str(&format!("{instance} {attempt}\n"));
    }
    std::fs::write(&temporary, text).and_then(|()| std::fs::rename(&temporary, file))
}

/// Syncs the attempt just recorded to disk, so that a run-once process is not rerun after a power cut.
async fn keep_attempt(file: PathBuf, instance: InstanceId, attempt: u32) -> Result<(), String> {
    let keep = move || {
        if read_memory(&file).attempts.get(&instance) != Some(&attempt) {
            return Err(std::io::Error::other("it was not written"));
        }
        std::fs::File::open(&file)?.sync_all()?;
        // Sync the directory entry too.
        file.parent().map_or(Ok(()), |dir| std::fs::File::open(dir)?.sync_all())
    };
    let kept = tokio::task::spawn_blocking(keep).await.map_err(|error| error.to_string())?;
    kept.map_err(|error| format!("its node could not record the start: {error}"))
}

/// The message to log if writes have just started or stopped failing.
fn transition(was_failing: &mut bool, fails: bool) -> Option<&'static str> {
    let before = std::mem::replace(was_failing, fails);
    match (before, fails) {
        (false, true) => Some("could not persist the applied state version; retrying on the next change"),
        (true, false) => Some("persisted the applied state version after earlier failures"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{Memory, ViewVersion, read_memory, transition, write_memory};
    use nodectl_model::ids::InstanceId;

    #[test]
    fn agent_state_round_trips_and_an_invalid_file_reads_as_empty() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("acted");
        assert_eq!(read_memory(&file), Memory::default());

        for attempts in [[].into(), [(InstanceId(3), 1), (InstanceId(7), 40)].into()] {
            let memory = Memory { acted: ViewVersion { incarnation: 1, index: 9, own: 0 }, attempts };
            write_memory(&file, &memory).expect("written");
            assert_eq!(read_memory(&file), memory);
        }

        std::fs::write(&file, "what is this").expect("written");
        assert_eq!(read_memory(&file), Memory::default());
    }

    #[test]
    fn only_transitions_between_failure_and_recovery_are_logged() {
        let mut failing = false;
        let said: Vec<bool> = [false, true, true, true, false, false, true]
            .map(|fails| transition(&mut failing, fails).is_some())
            .into();
        assert_eq!(said, [false, true, false, false, true, false, true]);
    }
}
