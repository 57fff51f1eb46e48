//! Thirty days of metrics and events for each app and node, on every server's disk and outside Raft.
//!
//! ```text
//!  usage reports ──┐              ┌─► history/SUBJECT/series    ─┐             ┌─► charts
//!  state, events ──┴─► Recorder ──┴─► history/SUBJECT/*.jsonl   ─┴─► Excerpt ──┴─► incidents
//! ```
//!
//! `recorder.rs` turns its inputs into points and journal entries, which `series.rs` and `journal.rs` store.
//! `periods.rs` finds incidents in them, which `incidents.rs` describes. `reliance.rs` lists an app's dependencies,
//! `marks.rs` and `shared.rs` interpret their events, and `ranking.rs` orders those. `changes.rs` adds the
//! changes of users, and `activity.rs` the samples of databases. `log_lines.rs` finds the new lines in an incident's logs,
//! and `log_errors.rs` the errors that are an incident by themselves.
//! `totals.rs` adds up a tenant's use. Files are not synced: a power cut loses the last seconds.

pub mod activity;
mod baseline;
pub mod changes;
mod details;
mod error_words;
pub mod incidents;
mod journal;
pub mod log_errors;
pub mod log_lines;
pub mod marks;
mod periods;
mod point;
mod prose;
mod ranking;
mod recorder;
pub mod reliance;
mod series;
pub mod shared;
#[cfg(test)]
mod tests;
pub mod totals;
mod unrouted;

pub use journal::Entry;
pub use point::Point;
pub use series::Resolution;

use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::database::activity::Activity;
use nodectl_model::event::EventRing;
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use recorder::{Position, Recorder};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};
use std::{fs, io};

pub const HOUR_MS: u64 = 3_600_000;
pub const RETENTION_MS: u64 = 30 * 24 * HOUR_MS;
/// Holds the position of the last stored event.
const POSITION_FILE: &str = "position.json";
/// Written before each flush, to find out whether the disk has space.
const PROBE_FILE: &str = "probe";
const PROBE_BYTES: usize = 64 << 10;

/// The owner of a series and a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// A rename keeps both values, and no other app ever has the same pair.
    App {
        created_ms: u64,
        number: u16,
    },
    Node(u128),
    /// For the events that belong to no app. Its series has the time for which this server was recording.
    Cluster,
    /// A [`Gauge`] of an app. It has no journal.
    Gauge {
        created_ms: u64,
        number: u16,
        id: u64,
    },
}

/// A value that the leader measures for an app or a database.
#[derive(Clone, Copy, Debug)]
pub enum Gauge<'a> {
    Connections,
    ConnectionLimit,
    /// Its size in bytes.
    Volume(&'a VolumeKey),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Query {
    pub subject: Subject,
    /// Both bounds are inclusive.
    pub from_ms: u64,
    pub until_ms: u64,
    /// `None` reads no points.
    pub resolution: Option<Resolution>,
    pub has_entries: bool,
}

/// The result of a [`Query`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "details::SentExcerpt", into = "details::SentExcerpt")]
pub struct Excerpt {
    /// By the start of their step.
    pub points: BTreeMap<u64, Point>,
    /// Oldest first.
    pub entries: Vec<Entry>,
    /// Set if the journal's size limit has removed entries of the range: the time of the last one.
    pub truncated_ms: Option<u64>,
}

#[derive(Debug)]
pub struct Store {
    dir: PathBuf,
    /// Never held during I/O.
    recorder: Mutex<Recorder>,
    /// The stored position. Its lock also keeps readers out while data moves from the recorder to the files.
    written: RwLock<Position>,
    is_failing: AtomicBool,
}

impl Subject {
    pub fn of(app: &App) -> Self {
        Self::App { created_ms: app.created_at.unix_ms, number: app.number }
    }

    fn directory(self) -> String {
        match self {
            Self::App { created_ms, number } => format!("app-{created_ms}-{number}"),
            Self::Node(id) => format!("node-{}", NodeId(id)),
            Self::Cluster => "cluster".to_owned(),
            Self::Gauge { created_ms, number, id } => {
                format!("{}/gauge-{id:016x}", Self::App { created_ms, number }.directory())
            }
        }
    }
}

impl Gauge<'_> {
    pub fn of(self, app: &App) -> Subject {
        let name = match self {
            Self::Connections => "connections".to_owned(),
            Self::ConnectionLimit => "connection-limit".to_owned(),
            Self::Volume(key) => format!("volume {}.{}", key.name, key.slot),
        };
        let hash = blake3::hash(name.as_bytes());
        let id = u64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]));
        Subject::Gauge { created_ms: app.created_at.unix_ms, number: app.number, id }
    }
}

impl Store {
    /// Cannot fail: a node must also start on a full disk.
    pub fn new(dir: PathBuf) -> Self {
        // Without a position, the events in memory are stored again, and reading drops the duplicates.
        let stored = fs::read(dir.join(POSITION_FILE)).ok();
        let position: Position =
            stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
        Self {
            dir,
            recorder: Mutex::new(Recorder::after(position)),
            written: RwLock::new(position),
            is_failing: AtomicBool::new(false),
        }
    }

    pub fn record(&self, state: &ClusterState, node: NodeId, report: &v1::UsageReport) {
        self.recorder().record(state, node, report);
    }

    pub fn record_gauge(&self, subject: Subject, value: u64) {
        self.recorder().record_gauge(subject, value);
    }

    /// The disk space that the instance's node last reported for its layer and its volumes.
    pub fn disk_bytes(&self, instance: InstanceId) -> Option<u64> {
        self.recorder().disk_bytes(instance)
    }

    /// The counters that the instance's node has reported within the last few seconds.
    pub(crate) fn latest_sample(&self, instance: InstanceId) -> Option<v1::InstanceSample> {
        self.recorder().latest_sample(instance)
    }

    /// `connections` is their number, if the database is running out of them.
    pub fn record_activity(&self, subject: Subject, activity: &Activity, connections: Option<u32>) {
        self.recorder().record_activity(subject, activity, connections);
    }

    /// Call every second. Returns whether a step has ended, which is the time to [flush](Self::flush).
    pub fn tick(&self, state: &ClusterState, events: &EventRing, now: Timestamp) -> bool {
        self.recorder().tick(state, events, now.unix_ms)
    }

    /// Writes everything that was recorded. Continues after an error, and returns the last.
    /// A full disk is itself an incident, so up to an hour of data waits in memory until there is space.
    pub fn flush(&self) -> io::Result<()> {
        let mut written = self.written.write().unwrap_or_else(PoisonError::into_inner);
        if let Err(error) = self.probe_disk()
            && self.recorder().unwritten_ms() < HOUR_MS
        {
            self.is_failing.store(true, Ordering::Relaxed);
            return Err(error);
        }
        let (unwritten, position) = self.recorder().take();

        let mut result = Ok(());
        for (subject, excerpt) in unwritten {
            result = write(&self.dir.join(subject.directory()), &excerpt).and(result);
        }
        if result.is_ok() && position != *written {
            *written = position;
            result = fs::write(self.dir.join(POSITION_FILE), serde_json::to_vec(&position)?);
        }

        self.is_failing.store(result.is_err(), Ordering::Relaxed);
        result
    }

    /// Whether the last flush failed, as on a full disk.
    pub fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    /// Blocks. Includes the data that is not written yet.
    pub fn read(&self, query: &Query) -> io::Result<Excerpt> {
        let _written = self.written.read().unwrap_or_else(PoisonError::into_inner);
        let dir = self.dir.join(query.subject.directory());
        let (points, entries) = self.recorder().unwritten_of(query.subject);
        let mut excerpt = Excerpt::default();

        if let Some(resolution) = query.resolution {
            excerpt.points = self.read_points(query, resolution, points)?;
            if let Subject::App { created_ms, .. } = query.subject {
                let (points, _) = self.recorder().unwritten_of(Subject::Cluster);
                let recorded =
                    self.read_points(&Query { subject: Subject::Cluster, ..*query }, resolution, points)?;
                excerpt.add_idle_time(&recorded, created_ms);
            }
        }

        if query.has_entries {
            let (stored, truncated_ms) = journal::read(&dir)?;
            let is_selected = |entry: &Entry| (query.from_ms..=query.until_ms).contains(&entry.at_ms);
            excerpt.add_entries(stored.into_iter().chain(entries).filter(is_selected));
            excerpt.truncated_ms = truncated_ms.filter(|at_ms| *at_ms >= query.from_ms);
        }
        Ok(excerpt)
    }

    /// Frees the space of the points that are older than `span_ms`. Events stay.
    pub fn keep_last(&self, span_ms: u64, now: Timestamp) -> io::Result<()> {
        let mut directories = vec![self.dir.clone()];
        while let Some(dir) = directories.pop() {
            for entry in fs::read_dir(&dir)? {
                directories.extend(Some(entry?.path()).filter(|path| path.is_dir()));
            }
            let _written = self.written.write().unwrap_or_else(PoisonError::into_inner);
            series::keep_last(&dir, span_ms, now.unix_ms)?;
        }
        Ok(())
    }

    /// Deletes the files of removed apps and nodes.
    pub fn remove_orphans(&self, state: &ClusterState) -> io::Result<()> {
        if state.nodes.is_empty() || !self.dir.exists() {
            return Ok(());
        }

        let apps = state.apps.values().map(|app| Subject::of(app));
        let nodes = state.nodes.keys().map(|id| Subject::Node(id.0));
        let subjects = apps.chain(nodes).chain([Subject::Cluster]);
        let kept: BTreeSet<PathBuf> = subjects.map(|subject| self.dir.join(subject.directory())).collect();

        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path.is_dir() && !kept.contains(&path) {
                fs::remove_dir_all(&path)?;
                tracing::info!(path = %path.display(), "deleted the history of a removed app or node");
            }
        }
        Ok(())
    }

    fn read_points(
        &self,
        query: &Query,
        resolution: Resolution,
        unwritten: BTreeMap<u64, Point>,
    ) -> io::Result<BTreeMap<u64, Point>> {
        let dir = self.dir.join(query.subject.directory());
        let mut points = series::read(&dir, resolution, query.from_ms, query.until_ms)?;
        for (at_ms, point) in unwritten {
            let start_ms = resolution.start_of(at_ms);
            if (resolution.start_of(query.from_ms)..=query.until_ms).contains(&start_ms) {
                points.entry(start_ms).or_default().add(&point.classified());
            }
        }
        Ok(points)
    }

    fn probe_disk(&self) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let path = self.dir.join(PROBE_FILE);
        fs::write(&path, vec![0; PROBE_BYTES]).and(fs::remove_file(&path))
    }

    /// Continues after a panic elsewhere: a fault in the history must not stop usage reports.
    fn recorder(&self) -> MutexGuard<'_, Recorder> {
        self.recorder.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Excerpt {
    /// Takes from another server's excerpt the steps of which it observed more, and the missing entries.
    pub fn fill_from(&mut self, other: Excerpt, step_ms: u64) {
        for (at_ms, point) in other.points {
            let own = self.points.entry(at_ms).or_default();
            // Servers do not tick together. Mixing their complete steps would count some requests twice.
            let is_partial = u64::from(own.observed_ms) + 1500 < step_ms;
            if is_partial && (point.requests(), point.observed_ms) > (own.requests(), own.observed_ms) {
                *own = point;
            }
        }

        let mut entries = other.entries;
        entries.retain(|entry| !entry.is_observed_in(&self.entries));
        self.add_entries(entries);
    }

    pub fn total(&self) -> Point {
        Point::sum(self.points.values())
    }

    /// The points of a chart. `step_ms` is a multiple of the excerpt's step.
    pub fn chart(&self, step_ms: u64) -> Vec<v1::UsagePoint> {
        let mut merged = BTreeMap::<u64, Point>::new();
        for (at_ms, point) in &self.points {
            merged.entry(at_ms - at_ms % step_ms).or_default().add(point);
        }
        merged
            .into_iter()
            .map(|(at_ms, point)| v1::UsagePoint { at_ms, figures: Some(point.metrics()) })
            .collect()
    }

    /// The highest value of a gauge in each step that has one. `step_ms` is a multiple of the excerpt's step.
    pub fn gauge_values(&self, step_ms: u64) -> BTreeMap<u64, u64> {
        let mut values = BTreeMap::<u64, u64>::new();
        for (at_ms, point) in self.points.iter().filter(|(_, point)| point.observed_ms > 0) {
            let value = values.entry(at_ms - at_ms % step_ms).or_default();
            *value = point.gauge().max(*value);
        }
        values
    }

    /// Completes the steps of an app that did not run for all of the time in which the server `recorded`.
    fn add_idle_time(&mut self, recorded: &BTreeMap<u64, Point>, created_ms: u64) {
        for (at_ms, point) in recorded {
            let before_creation_ms = u32::try_from(created_ms.saturating_sub(*at_ms)).unwrap_or(u32::MAX);
            let own_ms = self.points.get(at_ms).map_or(0, |own| own.observed_ms);
            let idle_ms = point.observed_ms.saturating_sub(before_creation_ms).saturating_sub(own_ms);
            if idle_ms > 0 {
                self.points.entry(*at_ms).or_default().add(&Point::idle(idle_ms));
            }
        }
    }

    fn add_entries(&mut self, entries: impl IntoIterator<Item = Entry>) {
        self.entries.extend(entries);
        self.entries.sort();
        self.entries.dedup_by(|later, earlier| later.is_same(earlier));
    }
}

fn write(dir: &Path, excerpt: &Excerpt) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    for (at_ms, point) in &excerpt.points {
        series::add(dir, *at_ms, &point.classified())?;
    }
    journal::append(dir, &excerpt.entries)
}
