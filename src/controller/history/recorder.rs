//! Turns usage reports, the cluster's state and its events into points and journal entries. Does no I/O.

use super::journal::{BACKUP_PAUSE, CRASH, Entry, NODE_LOST, NODE_RESTART, OOM_KILL, UNROUTED};
use super::point::Point;
use super::{Excerpt, Resolution, Subject, unrouted};
use crate::usage::Counts;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::database::activity::Activity;
use nodectl_model::event::{Event, EventKind, EventRing, Fact};
use nodectl_model::ids::{AppKey, InstanceId, NodeId, ProcessKey};
use nodectl_model::instance::{Desired, Exit, Instance, Phase};
use nodectl_model::reason::Reason;
use nodectl_proto::v1;
use nodectl_scheduler::explain::wanted;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Samples and ticks come every second. After a longer wait than this, the time between them is unknown.
const STALE_AFTER_MS: u64 = 5000;
/// The time that an instance gets to start again, after a reboot or after its work was done.
const RESTART_WITHIN_MS: u64 = 120_000;
/// The output that is stored with a crash.
const LAST_LINES: usize = 10;
const LAST_LINE_CHARS: usize = 180;

/// The last recorded event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    /// A restored cluster numbers its log anew.
    incarnation: u64,
    index: u64,
}

#[derive(Debug, Default)]
pub(super) struct Recorder {
    position: Position,
    instances: BTreeMap<InstanceId, Tracked>,
    /// Each node's last CPU counter, after the node's clock at that time.
    machines: BTreeMap<NodeId, (u64, u64)>,
    lost_nodes: BTreeSet<NodeId>,
    /// The time of the first tick.
    started_ms: u64,
    /// The apps for which a [`NODE_RESTART`] was noted.
    interrupted: BTreeSet<Subject>,
    /// The result of [`unrouted::lost_hosts`], if a report has needed it since the last tick.
    lost_hosts: Option<BTreeMap<String, Subject>>,
    unwritten: Unwritten,
}

#[derive(Debug, Default)]
struct Unwritten {
    /// The time of the last tick; zero before the first.
    now_ms: u64,
    subjects: BTreeMap<Subject, Excerpt>,
}

#[derive(Debug)]
struct Tracked {
    subject: Subject,
    instance: Arc<Instance>,
    ended_attempts: u32,
    /// The last attempt with a recorded OOM kill. Both its counter and its exit can tell of that kill.
    killed_attempt: u32,
    /// Whether it has ended by itself, rather than with its machine.
    has_own_exit: bool,
    /// The last sample, after its time.
    sample: Option<(u64, v1::InstanceSample)>,
}

impl Recorder {
    pub fn after(position: Position) -> Self {
        Self { position, ..Self::default() }
    }

    pub fn take(&mut self) -> (BTreeMap<Subject, Excerpt>, Position) {
        (std::mem::take(&mut self.unwritten.subjects), self.position)
    }

    /// The age of the oldest point that was not taken.
    pub fn unwritten_ms(&self) -> u64 {
        let starts = self.unwritten.subjects.values().filter_map(|excerpt| excerpt.points.keys().next());
        starts.min().map_or(0, |oldest_ms| self.unwritten.now_ms.saturating_sub(*oldest_ms))
    }

    pub fn unwritten_of(&self, subject: Subject) -> (BTreeMap<u64, Point>, Vec<Entry>) {
        let excerpt = self.unwritten.subjects.get(&subject);
        excerpt.map(|excerpt| (excerpt.points.clone(), excerpt.entries.clone())).unwrap_or_default()
    }

    pub fn record(&mut self, state: &ClusterState, node: NodeId, report: &v1::UsageReport) {
        if self.unwritten.now_ms == 0 || !state.nodes.contains_key(&node) {
            return;
        }

        for sample in report.traffic.iter().filter(|sample| sample.release.is_none()) {
            let Some(Ok(key)) = sample.app.clone().map(AppKey::try_from) else { continue };
            let Some((app, counts)) = state.app(&key).zip(Counts::of(sample)) else { continue };
            self.unwritten.add(Subject::of(app), Point::of_requests(counts, self.unwritten.now_ms));
        }
        for sample in &report.instances {
            let tracked = self.instances.get_mut(&InstanceId(sample.instance));
            if let Some(tracked) = tracked.filter(|tracked| tracked.instance.node == node) {
                tracked.record_sample(*sample, &mut self.unwritten);
            }
        }
        for (host, requests) in &report.unrouted {
            let lost =
                self.lost_hosts.get_or_insert_with(|| unrouted::lost_hosts(state, self.unwritten.now_ms));
            if let Some((route, subject)) = unrouted::find(lost, host) {
                self.unwritten.count_unrouted(*subject, route, *requests);
            }
        }
        if let Some(machine) = &report.machine
            && let Some(node) = state.nodes.get(&node)
        {
            self.record_machine(node.id, node.capacity.cpu_milli, report.clock_ms, machine);
        }
    }

    /// The disk space that the instance's node last reported for its layer and its volumes.
    pub fn disk_bytes(&self, instance: InstanceId) -> Option<u64> {
        self.latest_sample(instance)?.disk_bytes
    }

    pub fn latest_sample(&self, instance: InstanceId) -> Option<v1::InstanceSample> {
        self.instances.get(&instance)?.recent_sample(self.unwritten.now_ms)
    }

    pub fn record_gauge(&mut self, subject: Subject, value: u64) {
        if self.unwritten.now_ms > 0 {
            self.unwritten.add(subject, Point::of_gauge(value));
        }
    }

    /// Keeps the longest-lasting sample of each thing until the next flush.
    pub fn record_activity(&mut self, subject: Subject, activity: &Activity, connections: Option<u32>) {
        if self.unwritten.now_ms == 0 {
            return;
        }

        let duration_ms = |entry: &Entry| entry.sampled.as_ref().map(|sampled| sampled.duration_ms);
        for entry in super::activity::entries(activity, connections, self.unwritten.now_ms) {
            let entries = &mut self.unwritten.subjects.entry(subject).or_default().entries;
            match entries.iter_mut().find(|it| it.kind == entry.kind && it.target == entry.target) {
                Some(kept) if duration_ms(kept) > duration_ms(&entry) => {}
                Some(kept) => *kept = entry,
                None => entries.push(entry),
            }
        }
    }

    /// Returns whether a step has ended. The time since the last tick counts for the step of that tick, as the
    /// reports of that time did.
    pub fn tick(&mut self, state: &ClusterState, events: &EventRing, now_ms: u64) -> bool {
        if self.started_ms == 0 {
            self.started_ms = now_ms;
            self.unwritten.now_ms = now_ms;
        }
        let previous_ms = self.unwritten.now_ms;
        let elapsed_ms = now_ms.saturating_sub(previous_ms).min(STALE_AFTER_MS);

        self.lost_hosts = None;
        self.record_events(state, events);
        self.record_lost_nodes(state);
        self.instances.retain(|id, _| state.instance(*id).is_some());
        self.machines.retain(|id, _| state.nodes.contains_key(id));
        self.unwritten.add(Subject::Cluster, Point::idle(narrow(elapsed_ms)));
        for app in state.apps.values() {
            self.record_app(state, app, narrow(elapsed_ms));
            if now_ms < self.started_ms + RESTART_WITHIN_MS {
                self.record_interruption(state, app);
            }
        }

        self.unwritten.now_ms = now_ms;
        Resolution::Fine.start_of(previous_ms) != Resolution::Fine.start_of(now_ms)
    }

    fn record_machine(
        &mut self,
        node: NodeId,
        capacity_milli: u64,
        clock_ms: u64,
        sample: &v1::MachineSample,
    ) {
        let Some((earlier_ms, earlier_us)) = self.machines.insert(node, (clock_ms, sample.cpu_us)) else {
            return;
        };
        let Some(elapsed_ms) = clock_ms.checked_sub(earlier_ms).filter(|ms| *ms <= STALE_AFTER_MS) else {
            return;
        };

        // An overloaded node may stall between reading its counter and its clock.
        let cpu_ms_max = narrow(capacity_milli.saturating_mul(elapsed_ms) / 1000);
        let point = Point {
            observed_ms: narrow(elapsed_ms),
            measured_ms: narrow(elapsed_ms),
            cpu_ms: increase_ms(earlier_us, sample.cpu_us).min(cpu_ms_max),
            peak_memory_kib: narrow(sample.memory_bytes >> 10),
            peak_disk_mib: narrow(sample.disk_bytes >> 20),
            ..Point::default()
        };
        self.unwritten.add(Subject::Node(node.0), point);
    }

    fn record_events(&mut self, state: &ClusterState, events: &EventRing) {
        let after = if self.position.incarnation == state.incarnation { self.position.index } else { 0 };
        if state.index <= after {
            return;
        }

        let is_rename = |event: &&Arc<Event>| {
            event.kind == EventKind::ConfigChanged && *Entry::of(event).fact() == Fact::Renamed
        };
        let renames: Vec<&Arc<Event>> = events.after(after, u32::MAX).filter(is_rename).collect();
        for event in events.after(after, u32::MAX) {
            if let Some(removal) = Entry::of_removal(event) {
                self.unwritten.subjects.entry(Subject::Cluster).or_default().entries.push(removal);
            }

            // A rename is stored once, by its event for the new key. Another app may have the old key by now.
            if is_rename(&event) && renames.iter().any(|it| it.index == event.index && it.sub > event.sub) {
                continue;
            }

            let Some(subject) = subject_of(state, event, &renames) else { continue };
            self.unwritten.subjects.entry(subject).or_default().entries.push(Entry::of(event));
        }
        self.position = Position { incarnation: state.incarnation, index: state.index };
    }

    /// Uses the instances of the last tick, because the scheduler may have replaced them already.
    fn record_lost_nodes(&mut self, state: &ClusterState) {
        let known = std::mem::take(&mut self.lost_nodes);
        for node in state.nodes.values().filter(|node| node.status != NodeStatus::Up) {
            self.lost_nodes.insert(node.id);
            if known.contains(&node.id) {
                continue;
            }
            for tracked in self.instances.values().filter(|tracked| tracked.instance.node == node.id) {
                self.unwritten.note(tracked, NODE_LOST, format!("its node {} is down", node.name));
            }
        }
    }

    fn record_app(&mut self, state: &ClusterState, app: &App, elapsed_ms: u32) {
        let subject = Subject::of(app);
        let mut is_running = false;
        let mut memory_bytes = None::<u64>;

        for instance in state.instances_of(&app.key) {
            // An older instance has counters and exits from before this recorder.
            let is_new = instance.created_at.unix_ms > self.started_ms;
            let tracked = self.instances.entry(instance.id).or_insert_with(|| Tracked {
                subject,
                instance: instance.clone(),
                ended_attempts: if is_new { 0 } else { ended_attempts(instance) },
                killed_attempt: 0,
                has_own_exit: instance.observed.phase == Phase::Backoff
                    && instance.observed.last_exit != Some(Exit::ShimLost),
                sample: is_new.then(|| (self.unwritten.now_ms, v1::InstanceSample::default())),
            });
            tracked.record_exits(state, instance, &mut self.unwritten);

            if matches!(instance.observed.phase, Phase::Starting | Phase::Running | Phase::Stopping) {
                is_running = true;
                if let Some(sample) = tracked.recent_sample(self.unwritten.now_ms) {
                    memory_bytes = Some(memory_bytes.unwrap_or(0).saturating_add(sample.memory_bytes));
                }
            }
        }

        let point = Point {
            observed_ms: elapsed_ms,
            measured_ms: if memory_bytes.is_some() || !is_running { elapsed_ms } else { 0 },
            peak_memory_kib: narrow(memory_bytes.unwrap_or(0) >> 10),
            down_ms: if is_down(state, app, self.unwritten.now_ms) { elapsed_ms } else { 0 },
            ..Point::default()
        };
        // A reader takes the idle time from the cluster's series, so that stopped and sleeping apps cause no writes.
        if is_running || point.down_ms > 0 || self.unwritten.subjects.contains_key(&subject) {
            self.unwritten.add(subject, point);
        }
    }

    /// Notes a process whose instances all had to start again with this server. A gap in the metrics does not show
    /// an outage by itself, because apps keep serving while only the node process is stopped.
    fn record_interruption(&mut self, state: &ClusterState, app: &App) {
        let mut is_lost_by_process = BTreeMap::new();
        for instance in state.instances_of(&app.key).filter(|it| it.created_at.unix_ms < self.started_ms) {
            let is_lost =
                self.instances.get(&instance.id).is_some_and(|it| it.was_lost_before(self.started_ms));
            if instance.desired == Desired::Run {
                *is_lost_by_process.entry(&instance.process).or_insert(true) &= is_lost;
            }
        }

        let subject = Subject::of(app);
        if is_lost_by_process.into_values().any(|is_lost| is_lost) && self.interrupted.insert(subject) {
            let message = "instances were not running when their node came up".to_owned();
            let entry = Entry::observation(self.started_ms, NODE_RESTART, app.key.app.to_string(), message);
            self.unwritten.subjects.entry(subject).or_default().entries.push(entry);
        }
    }
}

impl Tracked {
    /// Whether it has started again since the server did, without an exit. The agent starts before the recorder.
    fn was_lost_before(&self, started_ms: u64) -> bool {
        let observed = &self.instance.observed;
        !self.has_own_exit
            && observed.attempt > 1
            && observed.started_at.is_some_and(|at| at.unix_ms + STALE_AFTER_MS >= started_ms)
    }

    fn recent_sample(&self, now_ms: u64) -> Option<v1::InstanceSample> {
        self.sample.filter(|(at_ms, _)| now_ms.abs_diff(*at_ms) <= STALE_AFTER_MS).map(|(_, sample)| sample)
    }

    fn record_sample(&mut self, sample: v1::InstanceSample, unwritten: &mut Unwritten) {
        let known_attempt = self.sample.map_or(sample.attempt, |(_, known)| known.attempt);
        // The runtime reports zero for a counter that it cannot read.
        if sample.attempt < known_attempt || sample.cpu_us == 0 {
            return;
        }
        let earlier = match sample.attempt > known_attempt {
            true => v1::InstanceSample::default(),
            false => self.recent_sample(unwritten.now_ms).unwrap_or(sample),
        };
        self.sample = Some((unwritten.now_ms, sample));

        let was_killed = sample.oom_kills > earlier.oom_kills && sample.attempt > self.ended_attempts;
        if was_killed {
            self.killed_attempt = sample.attempt;
            unwritten.note(self, OOM_KILL, "a process was killed: out of memory".to_owned());
        }
        if sample.was_paused && !earlier.was_paused {
            unwritten.note(self, BACKUP_PAUSE, "paused for a backup of its volumes".to_owned());
        }

        let point = Point {
            cpu_ms: increase_ms(earlier.cpu_us, sample.cpu_us),
            throttled_ms: increase_ms(earlier.throttled_us, sample.throttled_us),
            oom_kills: was_killed.into(),
            ..Point::default()
        };
        unwritten.add(self.subject, point);
    }

    fn record_exits(&mut self, state: &ClusterState, instance: &Arc<Instance>, unwritten: &mut Unwritten) {
        let earlier = std::mem::replace(&mut self.instance, instance.clone());
        let ended = ended_attempts(&self.instance);
        let restarts = ended.saturating_sub(self.ended_attempts);
        self.ended_attempts += restarts;

        let observed = &self.instance.observed;
        let is_expected = observed.has_completed() || self.instance.desired == Desired::Stop;
        if restarts == 0 || is_expected {
            return;
        }
        // After a reboot, a new attempt starts without a failure, and still shows an earlier exit.
        let has_failed = observed.phase == Phase::Backoff
            || observed.last_exit != earlier.observed.last_exit
            || observed.failures > earlier.observed.failures;
        let Some(exit) = observed.last_exit.as_ref().filter(|_| has_failed) else { return };
        self.has_own_exit |= *exit != Exit::ShimLost;
        if has_finished_work(state, instance) {
            return;
        }

        let is_oom = match exit {
            Exit::OutOfMemory { .. } => true,
            Exit::Unhealthy(reason) => reason.has(Reason::OutOfMemory) || reason.has(Reason::MemoryPressure),
            _ => false,
        };
        let kind = if is_oom { OOM_KILL } else { CRASH };
        let mut entry = Entry::observation(unwritten.now_ms, kind, instance.name(), exit.to_string());
        let has_died = matches!(exit, Exit::Code(_) | Exit::Signal(_));
        entry.fact = Some(if has_died { Fact::InstanceDied } else { Fact::Other });
        let lines = observed.log_tail.iter().skip(observed.log_tail.len().saturating_sub(LAST_LINES));
        entry.last_lines = lines.map(|line| line.chars().take(LAST_LINE_CHARS).collect()).collect();
        unwritten.subjects.entry(self.subject).or_default().entries.push(entry);

        let oom_kills = u32::from(is_oom && self.killed_attempt != ended);
        unwritten.add(self.subject, Point { restarts, oom_kills, ..Point::default() });
    }
}

impl Unwritten {
    fn add(&mut self, subject: Subject, point: Point) {
        let points = &mut self.subjects.entry(subject).or_default().points;
        points.entry(Resolution::Fine.start_of(self.now_ms)).or_default().add(&point);
    }

    /// Keeps one entry for each host until the next flush.
    fn count_unrouted(&mut self, subject: Subject, host: &str, requests: u64) {
        let entries = &mut self.subjects.entry(subject).or_default().entries;
        match entries.iter_mut().find(|entry| entry.kind == UNROUTED && entry.target == host) {
            Some(entry) => entry.requests = entry.requests.map(|sum| sum.saturating_add(requests)),
            None => {
                let mut entry = Entry::observation(self.now_ms, UNROUTED, host.to_owned(), String::new());
                entry.requests = Some(requests);
                entries.push(entry);
            }
        }
    }

    fn note(&mut self, tracked: &Tracked, kind: &str, message: String) {
        let entry = Entry::observation(self.now_ms, kind, tracked.instance.name(), message);
        self.subjects.entry(tracked.subject).or_default().entries.push(entry);
    }
}

fn ended_attempts(instance: &Instance) -> u32 {
    let observed = &instance.observed;
    if observed.phase == Phase::Backoff { observed.attempt } else { observed.attempt.saturating_sub(1) }
}

/// The event's subject after the later `renames`, or `None` if its app was removed. Each rename has an event for
/// the old key, then one for the new.
fn subject_of(state: &ClusterState, event: &Event, renames: &[&Arc<Event>]) -> Option<Subject> {
    let Some(mut key) = event.app.as_ref() else { return Some(Subject::Cluster) };
    let is_later_rename =
        |pair: &&[&Arc<Event>]| pair[0].index == pair[1].index && pair[0].index > event.index;

    for pair in renames.windows(2).filter(is_later_rename) {
        let (old, new) = pair[0].app.as_ref().zip(pair[1].app.as_ref())?;
        // A rename takes only a free key.
        if key == new {
            return None;
        }
        if key == old {
            key = new;
        }
    }
    state.app(key).filter(|app| app.created_at <= event.at).map(|app| Subject::of(app))
}

/// Whether the instance last exited with status 0, as queue workers do after some jobs. A process with a port is
/// meant to serve, so its exit is never a success.
fn has_finished_work(state: &ClusterState, instance: &Instance) -> bool {
    let spec = || state.release(&instance.app, instance.release)?.spec.processes.get(&instance.process);
    instance.observed.last_exit == Some(Exit::Code(0)) && spec().is_some_and(|spec| spec.port.is_none())
}

/// Whether a worker that has finished its work is starting again.
fn is_between_runs(state: &ClusterState, instance: &Instance, now_ms: u64) -> bool {
    has_finished_work(state, instance)
        && instance.observed.started_at.is_none_or(|at| now_ms < at.unix_ms + RESTART_WITHIN_MS)
        && state.nodes.get(&instance.node).is_some_and(|node| node.status == NodeStatus::Up)
}

/// Whether a process that should run has no ready instance. A first deploy, a stop and a wake-up do not count.
fn is_down(state: &ClusterState, app: &App, now_ms: u64) -> bool {
    let serving = app.serving.filter(|_| !app.stopped && !app.removing);
    let Some(release) = serving.and_then(|number| state.release(&app.key, number)) else { return false };

    release.spec.processes.iter().any(|(name, spec)| {
        let instances = || state.instances_of(&app.key).filter(|instance| instance.process == *name);
        let is_well = |it: &Arc<Instance>| {
            state.serves(it) || it.observed.has_completed() || is_between_runs(state, it, now_ms)
        };
        if spec.once || instances().any(is_well) {
            return false;
        }

        let key = ProcessKey { app: app.key.clone(), process: name.clone() };
        let is_waking = state.autoscaled_process(&key).is_some_and(|process| process.policy.min == 0)
            && instances().all(|instance| instance.observed.last_exit.is_none());
        !is_waking && wanted(state, app, name) > 0
    })
}

/// Rounds the counters rather than their difference, so that small increases add up.
fn increase_ms(earlier_us: u64, later_us: u64) -> u32 {
    narrow((later_us / 1000).saturating_sub(earlier_us / 1000))
}

fn narrow(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}
