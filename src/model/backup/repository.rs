//! The status of a repository, and the catalogue of its backups.
//!
//! The status repeats the few facts of the catalogue that are read often, so that the schedule, alerts and
//! metrics never parse the whole list.

use super::lineage::EMPTY_STARTS;
use super::{Provenance, Store, Subject};
use crate::app::volume::VolumeKey;
use crate::cluster::records::{BACKUP_CATALOGUE, BACKUP_REPOSITORY};
use crate::cluster::settings::SettingChange;
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};

pub(crate) const REPOSITORIES: &str = "backup/repository/";
pub(crate) const CATALOGUES: &str = "backup/catalogue/";
/// About 45 kB, below the limit for a setting.
const BACKUPS_PER_PAGE: usize = 100;

/// How a copy was taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// No instance was running.
    Stopped,
    /// No file changed during the copy.
    Idle,
    /// The changing files were copied while the instance was paused.
    Paused,
    /// The files changed during the copy, but the dump command succeeded.
    Dump,
    /// The files changed during the copy.
    #[default]
    #[serde(other)]
    Live,
}

impl Consistency {
    pub fn as_str(self) -> &'static str {
        match self {
            Consistency::Stopped => "stopped",
            Consistency::Idle => "idle",
            Consistency::Paused => "paused",
            Consistency::Dump => "dump",
            Consistency::Live => "live",
        }
    }

    /// Whether the files are as of one moment.
    pub fn is_consistent(self) -> bool {
        matches!(self, Consistency::Stopped | Consistency::Idle | Consistency::Paused)
    }
}

/// A snapshot that was read back from the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backup {
    /// The id in restic.
    pub id: String,
    pub at_ms: u64,
    /// Fixed when the backup is made, so that no later change of the retention can shorten its life.
    pub expires_at_ms: u64,
    pub duration_ms: u64,
    pub size_bytes: u64,
    pub added_bytes: u64,
    pub consistency: Consistency,
    pub release: Option<u64>,
    pub has_dump: bool,
    pub is_manual: bool,
    pub is_damaged: bool,
    pub provenance: Provenance,
    /// Another copy of the cluster made it; see [`super::Lineage`].
    pub is_foreign: bool,
    /// The automatic first backup of a volume that has just started empty under a name with backups.
    pub is_blank: bool,
    /// The id of the earlier store that has it; empty for its repository's own. Since level 8.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub store: String,
}

impl Backup {
    /// The id as restic shows it.
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }

    /// Whether it can stand for the cluster's data.
    pub fn is_good(&self) -> bool {
        !self.is_damaged && !self.is_foreign
    }

    /// Whether its files changed while they were read, and it has no dump. A database in it may be corrupt.
    pub fn is_torn(&self) -> bool {
        self.consistency == Consistency::Live
    }

    /// Whether it is from before its volume started empty at `empty_start_ms`.
    pub fn is_of_earlier_volume(&self, empty_start_ms: u64) -> bool {
        self.at_ms.max(self.provenance.generation.unwrap_or(0)) < empty_start_ms
    }
}

/// A sudden loss of almost all of a volume's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shrinkage {
    /// The last backup with the data.
    pub before: Backup,
    /// The time of the first backup without it.
    pub at_ms: u64,
}

/// The last of a run of failures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failure {
    /// Empty if the volume has no data yet, which is only a reason to try again later.
    pub message: String,
    pub at_ms: u64,
    pub count: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Repository {
    /// The version of its setting; 0 if it is not stored.
    #[serde(skip)]
    pub version: u64,
    #[serde(skip)]
    pub subject: Subject,
    /// Its path in the store.
    #[serde(skip)]
    pub path: String,
    /// The store that this record describes.
    pub store_id: String,
    /// The store for which the catalogue was written, if that is an earlier one. Since level 8.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub catalogue_store_id: String,
    /// When it changed its store. Since level 8.
    #[serde(skip_serializing_if = "is_zero")]
    pub moved_at_ms: u64,
    /// When it last gave up backups because its holder was full. Since level 8.
    #[serde(skip_serializing_if = "is_zero")]
    pub trimmed_at_ms: u64,
    /// The [`ClusterState::backup_epoch`] in which the catalogue was last read from the store. Empty if the
    /// store may have changed since.
    pub listed_in: String,
    /// A leader has begun a job on it.
    pub is_running: bool,

    pub count: u32,
    /// The newest backup in its own store that [is good](Backup::is_good).
    pub latest: Option<Backup>,
    /// Of the backup that was made last. Clocks cannot confuse it with another.
    pub last_made: Option<Provenance>,
    /// Until the data returns, or the backup from before is deleted.
    pub shrinkage: Option<Shrinkage>,
    /// Why the newest backup is not consistent.
    pub warning: String,
    /// The time from which a backup can be deleted.
    pub prune_at_ms: Option<u64>,
    /// When the last successful scheduled backup began, in cluster time.
    pub scheduled_at_ms: u64,
    /// Of the cluster's state in its newest backup.
    pub fingerprint: String,
    pub verified_at_ms: Option<u64>,

    pub backup_failure: Option<Failure>,
    /// Of listing or pruning.
    pub upkeep_failure: Option<Failure>,
    /// Describes backups that are damaged or have vanished, until a verification passes.
    pub damage: String,
    /// When its tenant was found to be removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub orphaned_at_ms: Option<u64>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Repository {
    /// Stores the status, unless it has changed since it was read.
    pub fn write(&self) -> SettingChange {
        BACKUP_REPOSITORY.set(format!("{REPOSITORIES}{}", self.path), self).if_version(self.version)
    }
}

impl ClusterState {
    /// Changes when the store may hold other backups than the catalogues list.
    pub fn backup_epoch(&self, store: &Store) -> String {
        format!("{}.{}.{}", store.id(), store.set_at_ms, self.incarnation)
    }

    /// An empty status if the subject has no repository in this store.
    pub fn repository(&self, store: &Store, subject: &Subject) -> Repository {
        Repository { subject: subject.clone(), ..self.repository_at(store, &self.repository_path(subject)) }
    }

    /// As [`Self::repository`], but without a subject, which the repositories of a removed tenant lack.
    pub fn repository_at(&self, store: &Store, path: &str) -> Repository {
        let key = format!("{REPOSITORIES}{path}");
        let stored = self.readable(&BACKUP_REPOSITORY, &key);
        let store_id = self.store_id_for(store, path, stored.as_ref());
        let stored = match stored {
            Some(stored) if stored.store_id == store_id => stored,
            Some(stored) => self.after_change_of_store(stored, path),
            None => Repository::default(),
        };
        Repository { version: self.setting_version(&key), path: path.to_owned(), store_id, ..stored }
    }

    pub(super) fn has_repository(&self, path: &str) -> bool {
        self.setting(&format!("{REPOSITORIES}{path}")).is_some()
    }

    /// The paths of the repositories that have a record.
    pub fn repository_paths(&self) -> impl Iterator<Item = &str> {
        self.settings_under(REPOSITORIES).map(|(path, _)| path)
    }

    /// Oldest first.
    pub fn catalogue(&self, repository: &Repository) -> Vec<Backup> {
        // Pages of a forgotten store remain until the next write.
        if repository.count == 0 {
            return Vec::new();
        }
        let pages = self.settings_under(&format!("{CATALOGUES}{}/", repository.path));
        let mut backups: Vec<Backup> =
            pages.filter_map(|(_, page)| page.readable(&BACKUP_CATALOGUE)).flatten().collect();

        for backup in &mut backups {
            if backup.store.is_empty() {
                backup.store.clone_from(&repository.catalogue_store_id);
            }
            if backup.store == repository.store_id {
                backup.store.clear();
            }
        }
        backups.retain(|backup| backup.store.is_empty() || self.can_read_store(&backup.store));
        backups
    }

    /// The newest backup of the volume that is not known to be damaged. A torn backup is the last resort.
    pub fn latest_backup(&self, key: &VolumeKey) -> Option<Backup> {
        let store = self.backup_store()?;
        let repository = self.repository(&store, &Subject::Volume(key.clone()));
        let earlier = || self.catalogue(&repository).into_iter().rfind(Backup::is_good);
        let latest = repository.latest.clone().or_else(earlier)?;
        Some(self.substitute_for_torn(&store, &repository, &latest).unwrap_or(latest))
    }

    /// The older backup that a restore prefers if `backup` is torn. An empty volume, or an earlier volume of the
    /// same name, is no substitute.
    pub fn substitute_for_torn(
        &self,
        store: &Store,
        repository: &Repository,
        backup: &Backup,
    ) -> Option<Backup> {
        if !backup.is_torn() || self.backup_policy(store, &repository.subject).accepts_torn() {
            return None;
        }

        let empty_start_ms = self.empty_start_ms(repository.subject.volume()?).unwrap_or(0);
        self.catalogue(repository).into_iter().rfind(|other| {
            other.at_ms <= backup.at_ms
                && other.is_good()
                && !other.is_torn()
                && !other.is_blank
                && other.is_of_earlier_volume(empty_start_ms) == backup.is_of_earlier_volume(empty_start_ms)
        })
    }

    /// The changes that make `backups` the catalogue of the repository at `path`.
    pub fn catalogue_changes(&self, path: &str, backups: &[Backup]) -> Vec<SettingChange> {
        let prefix = format!("{CATALOGUES}{path}/");
        let key = |number: usize| format!("{prefix}{number:04}");

        let mut changes = Vec::new();
        for (number, page) in backups.chunks(BACKUPS_PER_PAGE).enumerate() {
            let stored = self.readable(&BACKUP_CATALOGUE, &key(number));
            if stored.as_deref() != Some(page) {
                changes.push(BACKUP_CATALOGUE.set(key(number), &page.to_vec()));
            }
        }

        let unused = backups.len().div_ceil(BACKUPS_PER_PAGE)..self.settings_under(&prefix).count();
        changes.extend(unused.map(|number| SettingChange::remove(key(number))));
        changes
    }

    /// The changes that forget the repository at `path`. The store keeps it.
    pub fn repository_removal(&self, path: &str) -> Vec<SettingChange> {
        let key = format!("{REPOSITORIES}{path}");
        let version = self.setting_version(&key);
        let mut changes = self.catalogue_changes(path, &[]);
        changes.push(SettingChange::remove(key).if_version(version));
        changes.push(SettingChange::remove(format!("{EMPTY_STARTS}{path}")));
        changes
    }
}
