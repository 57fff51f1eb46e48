//! A subject's events on disk, as lines of JSON.
//!
//! Each topic has its own pair of files, so that a crash loop or a frequent job cannot evict the deploys. A full
//! file replaces the older one of its pair.

use super::activity::Sampled;
use super::prose;
use nodectl_model::event::{Event, EventKind, Fact};
use nodectl_model::ids::{AppKey, InstanceId, NodeId, TenantName};
use nodectl_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// The kinds of observations: facts that a server notices, and that are not events of the cluster.
pub(super) const OOM_KILL: &str = "oom-kill";
pub(super) const CRASH: &str = "crash";
pub(super) const BACKUP_PAUSE: &str = "backup-pause";
pub(super) const NODE_LOST: &str = "node-lost";
/// A server found at its start that a process had lost all its instances. It has the time of that start.
pub(super) const NODE_RESTART: &str = "node-restart";
/// Requests for a host that the app has lost, in one step. The target is that host.
pub(super) const UNROUTED: &str = "unrouted";
/// In the cluster's journal, because the app's own is deleted with it.
pub(super) const APP_REMOVED: &str = "app-removed";
/// Stands for the entries that were deleted, and has the time of the last one.
const TRUNCATED: &str = "truncated";

const TOPICS: [&str; 5] = ["changes", "instances", "crashes", "routine", "activity"];
/// About 1,500 entries.
const FILE_BYTES: u64 = 256_000;
/// Servers make the same observation within this time.
const SAME_OBSERVATION_MS: u64 = 5000;

/// An event, or an observation. Ordered by time.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    pub(super) at_ms: u64,
    /// Zero for an observation.
    index: u64,
    sub: u32,
    pub(super) kind: String,
    pub(super) target: String,
    pub(super) message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) instance: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) node: Option<u128>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tenant: Option<TenantName>,
    /// The output before a crash.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) last_lines: Vec<String>,
    /// The number of [`UNROUTED`] requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) requests: Option<u64>,
    /// Set for a sample of a database's activity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sampled: Option<Sampled>,
    /// `None` only until [`Self::typed`] has run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fact: Option<Fact>,
}

impl Entry {
    pub(super) fn of(event: &Event) -> Self {
        Self {
            at_ms: event.at.unix_ms,
            index: event.index,
            sub: event.sub,
            kind: event.kind.as_str().to_owned(),
            target: event.target.clone(),
            message: event.message.clone(),
            instance: event.instance.map(|id| id.0),
            node: event.node.map(|id| id.0),
            tenant: event.tenant.clone(),
            last_lines: Vec::new(),
            requests: None,
            sampled: None,
            fact: event.fact.clone(),
        }
        .typed()
    }

    /// Gives a fact to an entry that has only its text.
    pub(super) fn typed(mut self) -> Self {
        self.fact.get_or_insert_with(|| prose::fact_of(&self.kind, &self.target, &self.message));
        self
    }

    pub(super) fn fact(&self) -> &Fact {
        self.fact.as_ref().unwrap_or(&Fact::Other)
    }

    /// Whether both are one event or observation, although only one of them may have been stored with its fact.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let position = |entry: &Self| (entry.at_ms, entry.index, entry.sub);
        self == other || (self.index > 0 && position(self) == position(other) && self.kind == other.kind)
    }

    /// The observation that outlives an app's name, if `event` begins the app's removal or renames it. A rename has
    /// an event for the new name too, which does not count because that name is in use.
    pub(super) fn of_removal(event: &Event) -> Option<Self> {
        let message = match event.kind {
            EventKind::Removed if *Self::of(event).fact() == Fact::RemovalBegan => "app removed",
            EventKind::ConfigChanged if *Self::of(event).fact() == Fact::Renamed => event.message.as_str(),
            _ => return None,
        };
        let key = event.app.as_ref()?;
        let entry = Self::observation(event.at.unix_ms, APP_REMOVED, key.to_string(), message.into());
        Some(Self { tenant: Some(key.tenant.clone()), ..entry })
    }

    pub(super) fn is_removal_of(&self, key: &AppKey) -> bool {
        self.kind == APP_REMOVED
            && self.target == key.app.as_str()
            && self.tenant.as_ref() == Some(&key.tenant)
    }

    pub(super) fn is(&self, kind: EventKind) -> bool {
        self.kind == kind.as_str()
    }

    pub(super) fn observation(at_ms: u64, kind: &str, target: String, message: String) -> Self {
        Self { at_ms, kind: kind.to_owned(), target, message, ..Self::default() }.typed()
    }

    /// `app` is the subject's current name. Returns `None` for an observation.
    pub fn into_event(self, app: Option<AppKey>) -> Option<Event> {
        Some(Event {
            index: self.index,
            sub: self.sub,
            at: Timestamp::from_unix_ms(self.at_ms),
            kind: EventKind::from_name(&self.kind)?,
            app,
            instance: self.instance.map(InstanceId),
            target: self.target,
            node: self.node.map(NodeId),
            message: self.message,
            tenant: self.tenant,
            fact: self.fact,
        })
    }

    /// Whether this is an observation that another server's sorted `entries` have too.
    pub(super) fn is_observed_in(&self, entries: &[Entry]) -> bool {
        let first =
            entries.partition_point(|other| other.at_ms < self.at_ms.saturating_sub(SAME_OBSERVATION_MS));
        let mut near = entries[first..]
            .iter()
            .take_while(|other| other.at_ms.abs_diff(self.at_ms) <= SAME_OBSERVATION_MS);
        self.index == 0 && near.any(|other| other.kind == self.kind && other.target == self.target)
    }

    fn topic(&self) -> &'static str {
        match self.kind.as_str() {
            _ if self.sampled.is_some() => "activity",
            OOM_KILL | CRASH => "crashes",
            BACKUP_PAUSE | UNROUTED | "job" | "scaled" | "uptest" | "alert" | "volume-changed" => "routine",
            kind if kind.starts_with("instance-") => "instances",
            _ => "changes",
        }
    }
}

pub(super) fn append(dir: &Path, entries: &[Entry]) -> io::Result<()> {
    for entry in entries {
        let path = dir.join(entry.topic()).with_extension("jsonl");
        if append_line(&path, entry)? < FILE_BYTES {
            continue;
        }

        let older = path.with_extension("1.jsonl");
        let deleted_ms = read_file(&older)?.iter().map(|entry| entry.at_ms).max();
        fs::rename(&path, &older)?;
        if let Some(at_ms) = deleted_ms {
            append_line(&path, &Entry { at_ms, kind: TRUNCATED.to_owned(), ..Entry::default() })?;
        }
    }
    Ok(())
}

/// Returns all entries, unordered, and the time of the last one that was deleted.
pub(super) fn read(dir: &Path) -> io::Result<(Vec<Entry>, Option<u64>)> {
    let mut entries = Vec::new();
    for topic in TOPICS {
        for extension in ["1.jsonl", "jsonl"] {
            entries.extend(read_file(&dir.join(topic).with_extension(extension))?);
        }
    }

    let truncated_ms = entries.extract_if(.., |entry| entry.kind == TRUNCATED).map(|entry| entry.at_ms).max();
    Ok((entries, truncated_ms))
}

/// Returns the new size of the file.
fn append_line(path: &Path, entry: &Entry) -> io::Result<u64> {
    // The newline comes first, so that a line that was cut short does not spoil the next.
    let line = format!("\n{}", serde_json::to_string(entry)?);
    let mut file = File::options().append(true).create(true).open(path)?;
    file.write_all(line.as_bytes())?;
    Ok(file.metadata()?.len())
}

/// Skips the lines that a full disk or a power cut has damaged.
fn read_file(path: &Path) -> io::Result<Vec<Entry>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => bytes?,
    };
    let lines = bytes.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(|line| serde_json::from_slice(line).ok()).map(Entry::typed).collect())
}
