//! The progress of a Postgres database's continuous backup. The store itself says what can be restored. The record of
//! an archive in the built-in store outlives its use, so that the inventory knows which node has it.
//!
//! An archive holds one history. A database begins another when that may no longer hold: in another store, and
//! in a cluster that was recovered or restored.

use super::{Database, Engine, VOLUME};
use crate::app::job::schedule::format_time;
use crate::app::volume::VolumeRecord;
use crate::backup::{Failure, Store, built_in};
use crate::cluster::features::LEVEL_9;
use crate::cluster::node::NodeStatus;
use crate::cluster::records::DATABASE_ARCHIVE;
use crate::cluster::settings::SettingChange;
use crate::ids::{AppKey, AppName, TenantName};
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The directory of all archives in the store.
pub const ROOT: &str = "databases";
/// Followed by a database's id or, since level 9, by the path of an earlier archive in the built-in store.
pub const PREFIX: &str = "backup/database/";
/// Followed by an archive's path. The record's time is when the archive was found without an owner.
pub const ORPHANS: &str = "backup/orphaned-archive/";
/// A gap counts as a problem for this long, so that its alert is delivered even if a base backup follows at once.
const GAP_REPORTED_MS: u64 = 3_600_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Archive {
    /// Its path in the store.
    pub path: String,
    /// The [`ClusterState::archive_scope`] in which it began.
    pub scope: String,
    /// The timeline and position up to which it has the WAL. Members keep the rest.
    pub end: Option<(u32, u64)>,
    /// Rises whenever the WAL begins anew, which makes a base backup due.
    pub run: u32,

    /// The times that it can be restored to, but for gaps.
    pub earliest_ms: Option<u64>,
    pub latest_ms: Option<u64>,
    pub base: Option<BaseBackup>,

    pub wal_failure: Option<Failure>,
    pub base_failure: Option<Failure>,
    /// The last time before the newest gap, and the time at which the gap was found.
    pub gap_ms: Option<(u64, u64)>,
    /// The newest loss of files that the store once had.
    pub damage: Option<Failure>,
    /// The last time before each hole that has been reported.
    pub known_holes_ms: BTreeSet<u64>,
}

/// The newest base backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BaseBackup {
    pub started_ms: u64,
    pub finished_ms: u64,
    pub size_bytes: u64,
    /// The archive's `run` when it started, and the position of its end when it finished.
    pub run: u32,
    pub lsn: u64,
}

impl Archive {
    pub fn key(database: &Database) -> String {
        format!("{PREFIX}{}", database.id)
    }

    /// Stores the record, unless it has changed since `state`.
    pub fn write(&self, state: &ClusterState, database: &Database) -> SettingChange {
        let key = Self::key(database);
        let version = state.setting_version(&key);
        DATABASE_ARCHIVE.set(key, self).if_version(version)
    }

    /// Whether the WAL that is being archived has no base backup to start from.
    pub fn lacks_base(&self) -> bool {
        self.base.is_none_or(|base| base.run != self.run)
    }

    /// The current failure, as a sentence.
    pub fn problem(&self, now_ms: u64) -> Option<String> {
        if let Some(failure) = &self.wal_failure {
            return Some(format!("could not archive WAL: {}", failure.message));
        }
        if let Some(failure) = &self.base_failure {
            return Some(format!("could not make a base backup: {}", failure.message));
        }

        let is_current = |found_ms: u64| self.lacks_base() || now_ms < found_ms + GAP_REPORTED_MS;
        let gap_found_ms = self.gap_ms.map_or(0, |(_, found_ms)| found_ms);
        if let Some(damage) = self.damage.as_ref().filter(|damage| damage.at_ms > gap_found_ms) {
            return is_current(damage.at_ms).then(|| damage.message.clone());
        }

        let (from_ms, found_ms) = self.gap_ms?;
        is_current(found_ms).then(|| {
            format!(
                "the archive has a gap, because WAL was removed before it was uploaded: the time from {} until \
                 the next base backup cannot be restored",
                format_time(from_ms, "UTC")
            )
        })
    }
}

impl Database {
    /// Whether it has an archive while backups are on.
    pub fn is_archived(&self) -> bool {
        self.engine == Engine::Postgres && !self.is_temporary()
    }
}

impl ClusterState {
    /// The archive that the database writes to, or would if backups were on.
    pub fn database_archive(&self, database: &Database) -> Option<Archive> {
        let archive: Archive = self.readable(&DATABASE_ARCHIVE, &Archive::key(database))?;
        (archive.scope == self.archive_scope(&self.backup_store()?)).then_some(archive)
    }

    /// Every archive that has a record, with the rest of that record's key.
    pub fn recorded_archives(&self) -> impl Iterator<Item = (&str, Archive)> {
        let settings = self.settings_under(PREFIX);
        settings.filter_map(|(id, setting)| Some((id, setting.readable(&DATABASE_ARCHIVE)?)))
    }

    /// The change that keeps the record of the database's archive, before that is replaced or removed.
    pub fn keep_archive_record(&self, database: &Database) -> Option<SettingChange> {
        let archive: Archive = self.readable(&DATABASE_ARCHIVE, &Archive::key(database))?;
        let key = format!("{PREFIX}{}", archive.path);
        self.outlives_its_use(&archive).then(|| DATABASE_ARCHIVE.set(key, &archive))
    }

    /// The time by which the built-in store has deleted an archive that nothing writes to any more.
    pub fn archive_kept_until_ms(&self, archive: &Archive) -> u64 {
        let end_ms = archive.latest_ms.or(archive.earliest_ms).unwrap_or(0);
        end_ms.saturating_add(self.built_in_lifetime_ms())
    }

    /// Whether the record of an archive that no database writes to must stay.
    pub fn outlives_its_use(&self, archive: &Archive) -> bool {
        self.feature_level >= LEVEL_9
            && built_in::holder_in(&archive.path).is_some()
            && self.now.unix_ms < self.archive_kept_until_ms(archive)
    }

    /// The changes after base backups were deleted from an archive that no database writes to. `earliest_ms` is the
    /// time of the first that remains.
    pub fn note_shortened_archive(&self, path: &str, earliest_ms: Option<u64>) -> Vec<SettingChange> {
        let mut changes = Vec::new();
        for (id, archive) in self.recorded_archives() {
            if archive.path == path && archive.earliest_ms != earliest_ms {
                changes
                    .push(DATABASE_ARCHIVE.set(format!("{PREFIX}{id}"), &Archive { earliest_ms, ..archive }));
            }
        }
        changes
    }

    /// The volume of a database's primary, while that runs on its final timeline.
    pub fn primary_volume(&self, database: &Database) -> Option<&VolumeRecord> {
        let is_current = database.roles.is_writable() && database.roles.incarnation == self.incarnation;
        let primary = database.roles.primary.filter(|_| is_current)?;
        let record = self.volume(&database.key, VOLUME, primary.slot)?;

        let is_up = self.nodes.get(&record.node).is_some_and(|node| node.status == NodeStatus::Up);
        let runs = self.user_of(record).is_some_and(|instance| instance.is_ready());
        (is_up && runs).then_some(&**record)
    }

    pub fn archive_scope(&self, store: &Store) -> String {
        format!("{}.{}", store.id(), self.incarnation)
    }

    /// The directory with the archives of every database that has had this name.
    pub fn archive_directory(&self, key: &AppKey) -> String {
        format!("{}/{}", self.tenant_archives(&key.tenant), key.app)
    }

    /// It has the tenant's creation time, so that a later tenant of the same name cannot reach the archives.
    pub fn tenant_archives(&self, tenant: &TenantName) -> String {
        let created = self.tenant_data_since(tenant).map(|at| format!(".{}", at.unix_ms));
        format!("{ROOT}/{tenant}{}", created.unwrap_or_default())
    }

    /// The name of the database that wrote the archive at `path`; `None` also for those of a removed tenant.
    pub fn archive_owner(&self, path: &str) -> Option<AppKey> {
        let key = database_named_in(path)?;
        let is_own = path.rsplit_once('/')?.0 == self.archive_directory(&key);
        (is_own && self.has_tenant(&key.tenant)).then_some(key)
    }
}

/// Like [`ClusterState::archive_owner`], also for the archives of a removed tenant.
pub(crate) fn database_named_in(path: &str) -> Option<AppKey> {
    let [ROOT, tenant, name, _] = path.split('/').collect::<Vec<_>>()[..] else { return None };
    let tenant = TenantName::new(tenant.split('.').next()?).ok()?;
    Some(AppKey { tenant, app: AppName::new(name).ok()? })
}
