//! The replicated records of scheduled backups, all of them cluster settings. `controller::backups` makes the
//! decisions.
//!
//! ```text
//! backup/store                the store and the defaults; its secret is the credentials
//! backup/password             its secret is the restic password
//! backup/built-in/…           the store on the cluster's own disks (`built_in.rs`, `handover.rs`)
//! backup/lineage              the clusters that this one was restored from (`lineage.rs`)
//! backup/empty-start/PATH     the time at which a volume last started empty
//! backup/image/DIGEST         the cluster's backup that has an image (`images.rs`)
//! backup/repository/PATH      a repository's status (`repository.rs`)
//! backup/catalogue/PATH/PAGE  its backups, a copy of the list in the store
//! ```

pub mod built_in;
pub mod earlier;
pub mod handover;
mod images;
pub mod job;
mod lineage;
pub(crate) mod opt_outs;
pub mod project;
mod repository;
pub mod restore_point;
pub mod source;
mod store;

pub(crate) use lineage::LINEAGE_KEY;
pub use lineage::{Lineage, Provenance};
pub use repository::{Backup, Consistency, Failure, Repository, Shrinkage};
pub(crate) use repository::{CATALOGUES, REPOSITORIES};
pub use store::{Credentials, PASSWORD_KEY, STORE_KEY, Store};

use crate::app::ProcessSpec;
use crate::app::backup::BackupSpec;
use crate::app::job::schedule::{Schedule, find_zone};
use crate::app::volume::VolumeKey;
use crate::cluster::records::BACKUP_STORE;
use crate::cluster::settings::SettingChange;
use crate::ids::{AppKey, AppName, TenantName};
use crate::state::ClusterState;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// Followed by `TENANT/APP`: the app's directory in the store, if a rename has made that differ from its name.
pub(crate) const DIRECTORIES: &str = "volume/backup-directory/";

/// The content of one repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// The cluster's state and images.
    #[default]
    Cluster,
    Volume(VolumeKey),
}

impl Subject {
    pub fn volume(&self) -> Option<&VolumeKey> {
        match self {
            Subject::Cluster => None,
            Subject::Volume(key) => Some(key),
        }
    }

    pub fn app(&self) -> Option<&AppKey> {
        self.volume().map(|key| &key.app)
    }

    /// The name that is unique in the cluster: `billing/shop/data.1` outside the default tenant.
    pub fn qualified(&self) -> String {
        match self {
            Subject::Cluster => self.to_string(),
            Subject::Volume(key) => format!("{}/{}.{}", key.app.qualified(), key.name, key.slot),
        }
    }
}

/// `cluster` or `shop/data.1`.
impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Cluster => f.write_str("cluster"),
            Subject::Volume(key) => write!(f, "{key}"),
        }
    }
}

/// The settings that apply to a subject: its manifest's, or else the cluster's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    pub schedule: String,
    pub retention: Duration,
    /// The manifest's own keys.
    pub spec: BackupSpec,
}

impl Policy {
    /// Whether the user has ruled out pauses, and so expects copies of changing files.
    pub fn accepts_torn(&self) -> bool {
        self.spec.max_pause == Some(Duration::ZERO)
    }

    /// The first time after `ms` at which a backup is due.
    pub fn due_after(&self, ms: u64) -> Option<u64> {
        let zone = self.spec.timezone.as_deref().and_then(|name| find_zone(name).ok());
        Schedule::new(&self.schedule, zone.unwrap_or(TimeZone::UTC)).ok()?.after(ms)
    }
}

impl ClusterState {
    /// The store, whether backups are on or off. A rehearsal can only read it.
    pub fn backup_store(&self) -> Option<Store> {
        let (store, is_read_only) = (self.readable(&BACKUP_STORE, STORE_KEY)?, self.is_rehearsal());
        Some(Store { is_on: store.is_on && !is_read_only, is_read_only, ..store })
    }

    pub fn backup_policy(&self, store: &Store, subject: &Subject) -> Policy {
        let mut spec = subject.volume().and_then(|key| self.backup_spec(key)).unwrap_or_default();
        spec.is_opted_out |= subject.volume().is_some_and(|key| self.is_valkey_standby(key));
        Policy {
            schedule: spec.schedule.clone().unwrap_or_else(|| store.schedule.clone()),
            retention: spec.retention.unwrap_or(Duration::from_millis(store.retention_ms)),
            spec,
        }
    }

    /// A shared volume has the settings of the first app that gives it any, starting with its owner.
    pub fn backup_spec(&self, key: &VolumeKey) -> Option<BackupSpec> {
        if let Some(process) = self.only_writer(key) {
            return process.backups.get(&key.name).cloned();
        }

        let mut sharers = self.sharers_of(key);
        if sharers.is_empty() && self.app(&key.app).is_none() && self.was_opted_out(key) {
            return Some(BackupSpec { is_opted_out: true, ..BackupSpec::default() });
        }
        sharers.sort_by_key(|app| app.key != key.app);
        let mut releases =
            sharers.into_iter().filter_map(|app| self.release(&app.key, app.serving.or(app.target)?));
        releases.find_map(|release| {
            let sharing = release.spec.processes.values().filter(|it| it.shares_volume(&release.app, key));
            sharing.filter_map(|process| process.backups.get(&key.name)).next().cloned()
        })
    }

    /// From the release that serves, or else the newest one that mounts the volume. `None` if that shares it.
    fn only_writer<'a>(&'a self, key: &'a VolumeKey) -> Option<&'a ProcessSpec> {
        let app = self.app(&key.app)?;
        let mut releases: Vec<_> = self.releases_of(&key.app).collect();
        releases.extend(app.serving.and_then(|number| self.release(&key.app, number)));

        let mut processes = releases.into_iter().rev().flat_map(|release| release.spec.processes.values());
        let process = processes.find(|process| process.mounts_volume(&key.app, key.slot, key))?;
        Some(process).filter(|process| !process.shares_volume(&key.app, key))
    }

    /// The path of the subject's repository in the store. It has a tenant's creation time, so that a later
    /// tenant of the same name cannot reach these backups.
    pub fn repository_path(&self, subject: &Subject) -> String {
        let Some(VolumeKey { app, name, slot }) = subject.volume() else { return "cluster".into() };
        format!("{}{name}.{slot}", self.repositories_prefix(app))
    }

    /// Whether the catalogue of any of the app's volumes lists a backup.
    pub(crate) fn has_backups(&self, app: &AppKey) -> bool {
        self.settings_under(&format!("{CATALOGUES}{}", self.repositories_prefix(app))).next().is_some()
    }

    fn repositories_prefix(&self, app: &AppKey) -> String {
        let created = self.tenant_data_since(&app.tenant).map(|at| format!(".{}", at.unix_ms));
        format!("volumes/{}{}/{}/", app.tenant, created.unwrap_or_default(), self.backup_directory(app))
    }

    pub(crate) fn backup_directory<'a>(&'a self, app: &'a AppKey) -> &'a str {
        let setting = self.setting(&format!("{DIRECTORIES}{}/{}", app.tenant, app.app));
        setting.map_or(app.app.as_str(), |setting| setting.value.as_str())
    }

    pub(crate) fn set_backup_directory(app: &AppKey, directory: &str) -> SettingChange {
        let key = format!("{DIRECTORIES}{}/{}", app.tenant, app.app);
        if directory == app.app.as_str() {
            SettingChange::remove(key)
        } else {
            SettingChange::set(key, directory)
        }
    }

    /// The recorded repositories of the app's volumes, also of those that no longer exist.
    pub fn repositories_of(&self, app: &AppKey) -> Vec<Repository> {
        let Some(store) = self.backup_store() else { return Vec::new() };
        let subjects = self.repository_paths().filter_map(|path| self.repository_subject(path));
        subjects.filter(|it| it.app() == Some(app)).map(|subject| self.repository(&store, &subject)).collect()
    }

    /// The inverse of [`Self::repository_path`]; `None` also for the repositories of a removed tenant.
    pub fn repository_subject(&self, path: &str) -> Option<Subject> {
        let subject = self.subject_named_in(path)?;
        let has_tenant = subject.app().is_none_or(|app| self.has_tenant(&app.tenant));
        (has_tenant && self.repository_path(&subject) == path).then_some(subject)
    }

    /// Like [`Self::repository_subject`], also for the repositories of a removed tenant.
    pub(crate) fn subject_named_in(&self, path: &str) -> Option<Subject> {
        let subject = match path.split('/').collect::<Vec<_>>()[..] {
            ["volumes", tenant, directory, volume] => {
                let tenant = TenantName::new(tenant.split('.').next()?).ok()?;
                let (name, slot) = volume.rsplit_once('.')?;
                let mut renamed = self.settings_under(&format!("{DIRECTORIES}{tenant}/"));
                let app = renamed.find(|(_, it)| it.value == directory).map_or(directory, |(app, _)| app);
                let app = AppKey { tenant, app: AppName::new(app).ok()? };
                Subject::Volume(VolumeKey { app, name: name.to_owned(), slot: slot.parse().ok()? })
            }
            _ => Subject::Cluster,
        };
        Some(subject)
    }
}
