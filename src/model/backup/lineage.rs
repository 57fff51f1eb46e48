//! Tells which data a backup holds. A repository is named after a volume, so it also has the backups of the
//! volume's earlier content, and of other copies of the cluster. Each snapshot therefore names two things:
//!
//! - its *writer*, the [`Store::owner`] of the cluster. Every restored cluster gets a new one.
//! - the *generation* of its volume: the time at which that was created, or its content replaced or moved.
//!
//! Snapshots of version 0.3 have neither. They count as this cluster's, and their time gives their generation.

use super::{Store, Subject};
use crate::app::volume::{VolumeKey, VolumeRecord};
use crate::cluster::features::LEVEL_4;
use crate::cluster::records::BACKUP_LINEAGE;
use crate::cluster::settings::SettingChange;
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(crate) const LINEAGE_KEY: &str = "backup/lineage";
/// Followed by a repository's path. The value is the last generation that started without data.
pub(super) const EMPTY_STARTS: &str = "backup/empty-start/";
const WRITER_LABEL: &str = "writer";
const GENERATION_LABEL: &str = "generation";
/// Keeps the record far below the size limit of a setting.
const ANCESTORS_MAX: usize = 100;

/// The source of a backup's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Provenance {
    /// Empty if it is unknown.
    pub writer: String,
    /// `None` if it is unknown, and for the cluster's state.
    pub generation: Option<u64>,
}

impl Provenance {
    /// Of a backup that is made now.
    pub fn new(store: &Store, volume: Option<&VolumeRecord>) -> Self {
        Self { writer: store.owner.clone(), generation: volume.map(|record| record.created_at.unix_ms) }
    }

    pub fn from_labels(labels: &BTreeMap<String, String>) -> Self {
        Self {
            writer: labels.get(WRITER_LABEL).cloned().unwrap_or_default(),
            generation: labels.get(GENERATION_LABEL).and_then(|text| text.parse().ok()),
        }
    }

    pub fn labels(&self) -> BTreeMap<String, String> {
        let generation = self.generation.map(|number| (GENERATION_LABEL.to_owned(), number.to_string()));
        generation.into_iter().chain([(WRITER_LABEL.to_owned(), self.writer.clone())]).collect()
    }

    /// Whether a backup that was made at `at_ms` is of the volume's current content.
    pub fn is_of(&self, record: &VolumeRecord, at_ms: u64) -> bool {
        let current = record.created_at.unix_ms;
        self.generation.map_or(at_ms >= current, |generation| generation == current)
    }
}

/// A cluster and those that it was restored from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    #[serde(skip)]
    owner: String,
    /// Each with the time after which its backups are no part of this cluster's history. Oldest first.
    ancestors: Vec<(String, u64)>,
}

impl Lineage {
    /// Whether a backup that was made at `at_ms` belongs to this cluster's history.
    pub fn includes(&self, provenance: &Provenance, at_ms: u64) -> bool {
        let writer = &provenance.writer;
        writer.is_empty()
            || *writer == self.owner
            || self.ancestors.iter().any(|(ancestor, until_ms)| ancestor == writer && at_ms <= *until_ms)
    }

    /// The lineage of a cluster that is restored from this one, and shares its history until `until_ms`.
    pub fn descendant(mut self, until_ms: u64) -> Self {
        self.ancestors.push((std::mem::take(&mut self.owner), until_ms));
        self.ancestors.drain(..self.ancestors.len().saturating_sub(ANCESTORS_MAX));
        self
    }

    /// The lineage once the cluster has taken the store at `now_ms`.
    pub fn with_store_taken(mut self, now_ms: u64) -> Self {
        self.ancestors.iter_mut().for_each(|(_, until_ms)| *until_ms = now_ms.min(*until_ms));
        self
    }

    pub fn write<S>(&self) -> SettingChange<S> {
        BACKUP_LINEAGE.set(LINEAGE_KEY, self)
    }
}

impl ClusterState {
    pub fn lineage(&self) -> Lineage {
        let stored: Lineage = self.readable(&BACKUP_LINEAGE, LINEAGE_KEY).unwrap_or_default();
        Lineage { owner: self.backup_store().map(|store| store.owner).unwrap_or_default(), ..stored }
    }

    /// Without the lineage, the backups from before a restore look foreign, and lose their protection.
    pub fn is_lineage_readable(&self) -> bool {
        self.read(&BACKUP_LINEAGE, LINEAGE_KEY).is_ok()
    }

    /// The time at which a volume last started empty under a name that had backups. Those from before it hold
    /// the data of another volume, such as that of a removed app.
    pub fn empty_start_ms(&self, key: &VolumeKey) -> Option<u64> {
        let path = self.repository_path(&Subject::Volume(key.clone()));
        self.setting(&format!("{EMPTY_STARTS}{path}"))?.value.parse().ok()
    }

    /// Call when a volume is created or reset.
    pub(crate) fn note_empty_start(&mut self, record: &VolumeRecord) {
        let path = self.repository_path(&Subject::Volume(record.key.clone()));
        if self.feature_level >= LEVEL_4 && self.has_repository(&path) {
            let change =
                SettingChange::set(format!("{EMPTY_STARTS}{path}"), record.created_at.unix_ms.to_string());
            // A full table of settings must not keep the volume from being created.
            let _ = self.change_settings(&[change]);
        }
    }
}
