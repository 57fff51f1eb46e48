//! Snapshots, and the restic tags in which they describe themselves.

use crate::error::{Error, Result};
use crate::repository::Repository;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{FileType, Id};
use std::collections::BTreeMap;
use std::time::Duration;

/// The names in a snapshot's root: the volume's files, and the output of its dump command.
pub(crate) const DATA: &str = "data";
pub(crate) const DUMP: &str = "dump";

const CONSISTENCY_TAG: &str = "consistency";
const PAUSE_TAG: &str = "pause-ms";
/// The digest of the volume's listing: see `capture/parent.rs`.
pub(crate) const LISTING_TAG: &str = "listing";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// No writer was running.
    Stopped,
    /// No file changed during the copy.
    Idle,
    /// The changing files were cloned or copied while the writers were paused.
    Paused,
    /// The files are not as of one moment, but there is a dump.
    Dump,
    /// The files are not as of one moment.
    Live,
}

impl Consistency {
    const ALL: [Self; 5] = [Self::Stopped, Self::Idle, Self::Paused, Self::Dump, Self::Live];

    /// Whether the files are as a power cut could have left them.
    pub fn is_of_one_moment(self) -> bool {
        matches!(self, Self::Stopped | Self::Idle | Self::Paused)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Idle => "idle",
            Self::Paused => "paused",
            Self::Dump => "dump",
            Self::Live => "live",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// 64 hex digits.
    pub id: String,
    pub time_ms: u64,
    /// `None` for a snapshot that another program made.
    pub consistency: Option<Consistency>,
    pub labels: BTreeMap<String, String>,
    pub files: u64,
    pub size_bytes: u64,
    /// Known only when it was just made.
    pub uploaded_bytes: u64,
    pub pause: Duration,
    pub has_dump: bool,
    /// The reason that it is not as of one moment.
    pub warning: Option<String>,
    /// The reason that it cannot be restored, as far as that was checked.
    pub damage: Option<String>,
}

impl Snapshot {
    pub(crate) fn of(file: &SnapshotFile) -> Self {
        let split = |tag: &String| {
            let (key, value) = tag.split_once('=').unwrap_or((tag, ""));
            (key.to_owned(), value.to_owned())
        };
        let mut labels: BTreeMap<_, _> = file.tags.iter().map(split).collect();
        let consistency = labels.remove(CONSISTENCY_TAG).unwrap_or_default();
        let pause_ms = labels.remove(PAUSE_TAG).and_then(|text| text.parse().ok());
        labels.remove(LISTING_TAG);

        Self {
            id: file.id.to_hex().to_string(),
            time_ms: file.time.timestamp().as_millisecond().try_into().unwrap_or(0),
            consistency: Consistency::ALL.into_iter().find(|known| known.name() == consistency),
            labels,
            files: file.summary.as_ref().map_or(0, |summary| summary.total_files_processed),
            size_bytes: file.summary.as_ref().map_or(0, |summary| summary.total_bytes_processed),
            pause: Duration::from_millis(pause_ms.unwrap_or(0)),
            has_dump: file.paths.contains(&format!("/{DUMP}")),
            warning: file.description.clone(),
            ..Self::default()
        }
    }

    pub(crate) fn unreadable(id: &Id) -> Self {
        let damage = Some("its snapshot file is damaged".into());
        Self { id: id.to_hex().to_string(), damage, ..Self::default() }
    }
}

/// Writes the tags that [`Snapshot::of`] reads.
pub(crate) fn tag(
    file: &mut SnapshotFile,
    labels: &BTreeMap<String, String>,
    consistency: Consistency,
    pause: Duration,
) {
    let mut tags = labels.clone();
    tags.insert(CONSISTENCY_TAG.into(), consistency.name().into());
    if !pause.is_zero() {
        tags.insert(PAUSE_TAG.into(), pause.as_millis().to_string());
    }
    tags.iter().for_each(|(key, value)| file.tags.add(format!("{key}={value}")));
}

/// A repository's snapshot files.
#[derive(Default)]
pub(crate) struct SnapshotFiles {
    /// Oldest first.
    pub readable: Vec<SnapshotFile>,
    pub damaged: Vec<Id>,
}

impl Repository {
    /// The snapshots whose files are readable, oldest first. Takes no lock.
    ///
    /// # Errors
    /// The store fails, or the key is wrong.
    pub fn snapshots(&self) -> Result<Vec<Snapshot>> {
        Ok(self.list()?.0)
    }

    /// Like [`Repository::snapshots`], with a warning for each snapshot that is left out.
    ///
    /// # Errors
    /// The store fails, or the key is wrong.
    pub fn list(&self) -> Result<(Vec<Snapshot>, Vec<String>)> {
        let files = if self.exists()? { self.snapshot_files()? } else { SnapshotFiles::default() };
        let warn = |id: &Id| format!("backup {id} in {} is left out: its file is damaged", self.url());
        Ok((files.readable.iter().map(Snapshot::of).collect(), files.damaged.iter().map(warn).collect()))
    }

    pub(crate) fn snapshot_files(&self) -> Result<SnapshotFiles> {
        let mut files = SnapshotFiles::default();
        for (id, _) in self.files(FileType::Snapshot)? {
            match self.read_json::<SnapshotFile>(FileType::Snapshot, &id)? {
                Some(file) => files.readable.push(SnapshotFile { id: id.into(), ..file }),
                None => files.damaged.push(id),
            }
        }

        files.readable.sort_by_key(|file| file.time.timestamp());
        Ok(files)
    }

    /// Finds a snapshot by its id, a prefix of it, or `latest`.
    pub(crate) fn find_snapshot(&self, wanted: &str) -> Result<SnapshotFile> {
        let absent = || Error::NotFound(format!("there is no backup {wanted} in {}", self.url()));
        if wanted.is_empty() || !self.exists()? {
            return Err(absent());
        }
        if wanted == "latest" {
            return self.snapshot_files()?.readable.pop().ok_or_else(absent);
        }

        let mut ids = self.files(FileType::Snapshot)?;
        ids.retain(|(id, _)| id.to_hex().starts_with(wanted));
        match ids[..] {
            [] => Err(absent()),
            [(id, _)] => self
                .read_json(FileType::Snapshot, &id)?
                .map(|file| SnapshotFile { id: id.into(), ..file })
                .ok_or_else(|| self.corrupt(format!("the file of snapshot {id} is damaged"))),
            _ => Err(Error::Invalid(format!("several backups in {} start with {wanted}", self.url()))),
        }
    }
}
