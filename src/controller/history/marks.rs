//! Interprets an app's journal: how long each entry had an effect, and how likely it is to explain an incident.
//!
//! The rules read an entry's kind and its fact. An entry that no rule knows is a change.

use super::journal::{BACKUP_PAUSE, CRASH, Entry, NODE_LOST, NODE_RESTART, OOM_KILL};
use super::periods::{DOWN_MS_MIN, Symptom};
use super::unrouted;
use nodectl_model::app::alert::{
    AUTHENTICATOR_MISSING, CRASH_LOOP, DEPLOY_FAILED, ERROR_RATIO, JOB_FAILED, OOM, TOO_FEW_REPLICAS,
    WORKER_ERRORS,
};
use nodectl_model::event::{EventKind, Fact};
use nodectl_model::reason::LOG_SEPARATOR;
use nodectl_proto::v1;

/// A lost node, a failed primary or a full disk is noticed about this long after the fact.
pub(super) const DETECTION_MS: u64 = 15_000;
/// The default time for which a problem lasts before its alert fires, and a step.
const ALERT_DELAY_MS: u64 = 75_000;
/// Instances that stop this soon after a change stop because of it.
const ROLLOUT_MS: u64 = 120_000;
/// An overloaded node has reported an exit half a minute after the port closed. This allows twice that.
const EXIT_DELAY_MS: u64 = 60_000;

/// An event with the period of its effect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    pub at_ms: u64,
    pub(super) from_ms: u64,
    /// `u64::MAX` while the effect lasts.
    pub(super) until_ms: u64,
    pub kind: &'static str,
    pub message: String,
    pub(super) weight: Weight,
    /// Set if the event is an incident even when no request suffers.
    pub(super) symptom: Option<Symptom>,
    /// Such as `shop/web.1`.
    pub(super) target: String,
    pub(super) last_lines: Vec<String>,
    pub(super) fact: Fact,
    /// The user who caused it, or empty.
    pub(super) by: String,
    /// Whether it happened to another client of one of the app's databases.
    pub(super) is_of_neighbour: bool,
    pub(super) explains_only_slowness: bool,
}

/// The likeliest explanation first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Weight {
    /// Something was unavailable: a stop, a failover, a lost node or a full disk.
    Outage,
    /// A failure that may itself have another cause, such as a crash.
    Fault,
    Change,
    /// The errors or the latency of an app that this one calls, or a failure after the incident began.
    Effect,
    /// Usually harmless, such as a running job.
    Circumstance,
    /// A recovery, a consequence or bookkeeping.
    Routine,
}

/// `entries` are sorted by time, as is the result.
pub fn of_app(entries: &[Entry]) -> Vec<Mark> {
    let interpret = |(index, entry): (usize, &Entry)| {
        let mut mark = interpret(entry, &entries[..index], &entries[index + 1..])?;
        if let Some(part) = part_of(entry).filter(|_| !matches!(mark.kind, "alert" | "volume")) {
            mark.message = format!("{part}: {}", mark.message);
        }
        Some(mark)
    };
    let mut marks: Vec<Mark> = entries.iter().enumerate().filter_map(interpret).collect();
    attribute_probes_to_crashes(&mut marks, entries);
    attribute_failovers_to_kills(&mut marks);
    marks.extend(unrouted::marks(entries));
    marks.extend(super::activity::marks(entries));
    marks.sort_by_key(|mark| mark.at_ms);
    marks
}

/// Dates a crash from the probe that found its port closed, and makes that probe its effect.
fn attribute_probes_to_crashes(marks: &mut [Mark], entries: &[Entry]) {
    let mut remaining = marks;
    while let Some((probe, later)) = remaining.split_first_mut() {
        if probe.fact == (Fact::InstanceUnready { is_port_closed: true })
            && let Some(crash) = later
                .iter_mut()
                .take_while(|it| it.at_ms <= probe.at_ms + EXIT_DELAY_MS)
                .find(|it| it.target == probe.target && matches!(it.kind, CRASH | OOM_KILL))
            && explains_probe(crash, probe, entries)
        {
            crash.from_ms = crash.from_ms.min(probe.from_ms);
            probe.weight = Weight::Effect;
        }
        remaining = later;
    }
}

/// Ranks an OOM kill in a database before the outage that comes with it.
fn attribute_failovers_to_kills(marks: &mut [Mark]) {
    for index in 0..marks.len() {
        if !matches!(marks[index].fact, Fact::FailoverBegan | Fact::DatabaseDown) {
            continue;
        }
        let Mark { at_ms, from_ms, until_ms, .. } = marks[index];
        let is_cause = |mark: &&mut Mark| mark.kind == OOM_KILL && mark.at_ms.abs_diff(at_ms) <= DETECTION_MS;
        let Some(kill) = marks.iter_mut().find(is_cause) else { continue };

        kill.weight = Weight::Outage;
        kill.from_ms = kill.from_ms.min(from_ms);
        kill.until_ms = kill.until_ms.max(until_ms);
        marks[index].weight = Weight::Fault;
    }
}

/// Whether the instance died without having recovered. A restart for failed probes is their effect instead.
fn explains_probe(crash: &Mark, probe: &Mark, entries: &[Entry]) -> bool {
    let has_died = crash.kind == OOM_KILL || crash.fact == Fact::InstanceDied;
    let has_recovered =
        entries.iter().any(|it| it.at_ms == probe.until_ms && it.target == probe.target && is_ready(it));
    has_died && !has_recovered
}

impl Mark {
    /// Whether it deserves a line in a chart.
    pub fn is_notable(&self) -> bool {
        (self.weight < Weight::Routine && !self.explains_only_slowness)
            || matches!(self.kind, "deploy" | "setting" | "start")
    }

    pub(super) fn new(at_ms: u64, kind: &'static str, weight: Weight, message: String) -> Self {
        Self {
            at_ms,
            from_ms: at_ms,
            until_ms: at_ms,
            kind,
            message,
            weight,
            symptom: None,
            target: String::new(),
            last_lines: Vec::new(),
            fact: Fact::Other,
            by: String::new(),
            is_of_neighbour: false,
            explains_only_slowness: false,
        }
    }

    pub(super) fn of(entry: &Entry, kind: &'static str, weight: Weight) -> Self {
        // The message of a failed deployment ends with the app's output.
        let (message, output) = entry.message.split_once(LOG_SEPARATOR).unwrap_or((&entry.message, ""));
        Self {
            target: entry.target.clone(),
            last_lines: entry.last_lines.iter().cloned().chain(output.lines().map(str::to_owned)).collect(),
            fact: entry.fact().clone(),
            ..Self::new(entry.at_ms, kind, weight, message.to_owned())
        }
    }

    /// Lets the effect last until the first of the `later` entries that ends it.
    pub(super) fn until(self, later: &[Entry], is_end: impl Fn(&Entry) -> bool) -> Self {
        Self { until_ms: later.iter().find(|entry| is_end(entry)).map_or(u64::MAX, |end| end.at_ms), ..self }
    }

    pub(super) fn noticed_after(self, delay_ms: u64) -> Self {
        Self { from_ms: self.at_ms.saturating_sub(delay_ms), ..self }
    }

    /// The rule, if it is an alert.
    pub(super) fn rule(&self) -> Option<&str> {
        match &self.fact {
            Fact::AlertFiring { rule, .. } => Some(rule),
            _ => None,
        }
    }

    pub(super) fn showing(self, symptom: Symptom) -> Self {
        Self { symptom: Some(symptom), ..self }
    }
}

impl From<Mark> for v1::HistoryMark {
    fn from(mark: Mark) -> Self {
        Self { at_ms: mark.at_ms, kind: mark.kind.to_owned(), message: mark.message, by: mark.by }
    }
}

fn interpret(entry: &Entry, earlier: &[Entry], later: &[Entry]) -> Option<Mark> {
    let Some(kind) = EventKind::from_name(&entry.kind) else { return observation(entry) };
    let mark = |kind, weight| Mark::of(entry, kind, weight);
    let fact = entry.fact();

    Some(match kind {
        // The first release replaced nothing that worked.
        EventKind::Deployed
            if *fact == (Fact::DeployBegan { release: 1 }) && !earlier.iter().any(|it| it.is(kind)) =>
        {
            mark("deploy", Weight::Routine)
        }
        EventKind::Deployed => {
            mark("deploy", Weight::Change).until(later, |it| it.is(EventKind::DeploymentEnded))
        }
        EventKind::DeploymentEnded if *fact == (Fact::DeployEnded { has_failed: true }) => {
            mark("deploy", Weight::Change).noticed_after(2 * DETECTION_MS).showing(Symptom::DeployFailed)
        }
        EventKind::DeploymentEnded | EventKind::DeploymentAdvanced => mark("deploy", Weight::Routine),
        EventKind::TrafficChanged => mark("deploy", Weight::Change),
        EventKind::ConfigChanged if *fact == Fact::VariablesChanged => setting(entry, later),
        EventKind::ConfigChanged | EventKind::SecretChanged => mark("setting", Weight::Change),
        // A database is scaled when it is created.
        EventKind::Scaled if earlier.first().is_some_and(|first| first.at_ms == entry.at_ms) => return None,
        EventKind::Scaled => scaling(entry, later),
        EventKind::Restarted => mark("restart", Weight::Change),
        EventKind::Stopped | EventKind::Removed => mark("stop", Weight::Outage)
            .until(later, |it| is_ready(it) || it.is(EventKind::Started) || it.is(EventKind::Deployed)),
        EventKind::Started => mark("start", Weight::Routine),
        EventKind::InstancePlaced | EventKind::InstanceGone => return None,
        EventKind::InstanceStopping => eviction(entry, earlier)?,
        EventKind::InstancePhase => failed_probe(entry, earlier, later)?,
        EventKind::Database => database(entry, later),
        EventKind::Job => job(entry, later)?,
        EventKind::Alert => alert(entry, later)?,
        EventKind::VolumeChanged if matches!(fact, Fact::VolumeBackedUp | Fact::VolumeCreated) => {
            mark("volume", Weight::Routine)
        }
        EventKind::VolumeChanged => mark("volume", Weight::Change),
        EventKind::Uptest => mark("uptest", Weight::Circumstance),
        other => mark(other.as_str(), Weight::Change),
    })
}

fn observation(entry: &Entry) -> Option<Mark> {
    let mark = |kind, weight| Mark::of(entry, kind, weight);
    Some(match entry.kind.as_str() {
        OOM_KILL => mark(OOM_KILL, Weight::Fault),
        CRASH => mark(CRASH, Weight::Fault),
        BACKUP_PAUSE => mark(BACKUP_PAUSE, Weight::Circumstance),
        NODE_LOST => mark(NODE_LOST, Weight::Outage).noticed_after(DETECTION_MS).showing(Symptom::Degraded),
        NODE_RESTART => mark(NODE_RESTART, Weight::Outage),
        _ => return None,
    })
}

/// A variable or a secret has no effect until the next deploy among the app's `entries`.
pub(super) fn setting(entry: &Entry, entries: &[Entry]) -> Mark {
    match entries.iter().find(|it| it.at_ms >= entry.at_ms && it.is(EventKind::Deployed)) {
        Some(deploy) => Mark { from_ms: deploy.at_ms, ..Mark::of(entry, "setting", Weight::Change) }
            .until(entries, |it| it > deploy && it.is(EventKind::DeploymentEnded)),
        None => Mark::of(entry, "setting", Weight::Routine),
    }
}

fn scaling(entry: &Entry, later: &[Entry]) -> Mark {
    // The autoscaler follows the load rather than causing it.
    let Fact::Scaled { counts } = entry.fact() else {
        return Mark::of(entry, "scale", Weight::Circumstance);
    };
    let Some((process, _)) = counts.iter().find(|(_, count)| **count == 0) else {
        return Mark::of(entry, "scale", Weight::Change);
    };

    let instances = format!("/{process}.");
    Mark::of(entry, "scale", Weight::Outage).until(later, |it| {
        (is_ready(it) && it.target.contains(&instances))
            || matches!(it.fact(), Fact::Scaled { counts } if counts.contains_key(process))
    })
}

/// The stop of an instance that no change of the app explains, as in a drain or a preemption.
fn eviction(entry: &Entry, earlier: &[Entry]) -> Option<Mark> {
    use EventKind::{Deployed, DeploymentAdvanced, DeploymentEnded, Restarted, Scaled, Stopped};
    if *entry.fact() == Fact::InstancePreempted {
        return Some(Mark::of(entry, "instance", Weight::Outage));
    }

    let changes = [Deployed, DeploymentAdvanced, DeploymentEnded, Restarted, Scaled, Stopped];
    let mut recent = earlier.iter().rev().take_while(|it| it.at_ms + ROLLOUT_MS >= entry.at_ms);
    let is_explained = recent.any(|it| changes.iter().any(|kind| it.is(*kind)));
    (!is_explained).then(|| Mark::of(entry, "instance", Weight::Circumstance))
}

/// A ready instance that became unready while it kept running.
fn failed_probe(entry: &Entry, earlier: &[Entry], later: &[Entry]) -> Option<Mark> {
    if !matches!(entry.fact(), Fact::InstanceUnready { .. }) {
        return None;
    }
    let is_transition = |it: &Entry| it.instance == entry.instance && it.kind.starts_with("instance-");
    if !earlier.iter().rfind(|it| is_transition(it)).is_none_or(is_ready) {
        return None;
    }

    let mark = Mark::of(entry, "probe", Weight::Fault).until(later, is_transition);
    let is_brief = mark.until_ms - mark.at_ms < u64::from(DOWN_MS_MIN);
    Some(if is_brief { mark } else { mark.showing(Symptom::Degraded) })
}

fn database(entry: &Entry, later: &[Entry]) -> Mark {
    let mark = |weight| Mark::of(entry, "database", weight);
    let outage = || mark(Weight::Outage).noticed_after(DETECTION_MS).showing(Symptom::Degraded);

    match entry.fact() {
        Fact::SwitchoverBegan => mark(Weight::Outage)
            .until(later, |it| matches!(it.fact(), Fact::PrimaryChosen | Fact::SwitchoverAbandoned)),
        Fact::FailoverBegan => outage().until(later, |it| *it.fact() == Fact::PrimaryChosen),
        // Its alert tells how long it lasted.
        Fact::DatabaseDown => outage(),
        Fact::MemberDiskFull { slot } => outage().until(later, |it| {
            it.fact() == entry.fact() || *it.fact() == Fact::MemberDiskFreed { slot: *slot }
        }),
        Fact::PrimaryChosen | Fact::StandbyAdded | Fact::MemberDiskFreed { .. } => mark(Weight::Routine),
        _ => mark(Weight::Change),
    }
}

/// A run from its start to its end, or its failure.
fn job(entry: &Entry, later: &[Entry]) -> Option<Mark> {
    match entry.fact() {
        Fact::RunEnded { has_failed: true, .. } => {
            Some(Mark::of(entry, "job-failed", Weight::Circumstance).showing(Symptom::JobFailed))
        }
        Fact::RunBegan { number: own } => {
            let is_end = |it: &Entry| {
                part_of(it) == part_of(entry)
                    && matches!(it.fact(), Fact::RunBegan { number } | Fact::RunEnded { number, .. } if number == own)
            };
            Some(Mark::of(entry, "job", Weight::Circumstance).until(later, is_end))
        }
        _ => None,
    }
}

/// An alert from its start until it resolves. `None` unless the entry says that one fires.
pub(super) fn alert(entry: &Entry, later: &[Entry]) -> Option<Mark> {
    let Fact::AlertFiring { rule: own, .. } = entry.fact() else { return None };
    let is_end = |it: &Entry| {
        it.target == entry.target
            && matches!(it.fact(), Fact::AlertFiring { rule, .. } | Fact::AlertResolved { rule } if rule == own)
    };
    let (weight, delay_ms) = match own.as_str() {
        // These repeat an incident that has its own events.
        ERROR_RATIO | WORKER_ERRORS | "database-locked" => (Weight::Routine, ALERT_DELAY_MS),
        CRASH_LOOP | OOM | DEPLOY_FAILED | JOB_FAILED => (Weight::Routine, DETECTION_MS),
        TOO_FEW_REPLICAS => (Weight::Circumstance, ALERT_DELAY_MS),
        AUTHENTICATOR_MISSING
        | "database-down"
        | "database-connections"
        | "volume-missing"
        | "volume-stranded"
        | "image-unavailable"
        | "certificate-expiry" => (Weight::Fault, 2 * DETECTION_MS),
        _ => (Weight::Circumstance, 0),
    };

    // A rename loses the event that resolves the alert of the former name.
    let mark = Mark::of(entry, "alert", weight).until(later, |it| is_end(it) || *it.fact() == Fact::Renamed);
    Some(mark.noticed_after(delay_ms).showing(Symptom::Alert))
}

fn is_ready(entry: &Entry) -> bool {
    *entry.fact() == Fact::InstanceReady
}

/// The target without the app's name, which may change.
fn part_of(entry: &Entry) -> Option<&str> {
    entry.target.split_once('/').map(|(_, part)| part)
}
