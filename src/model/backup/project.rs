//! Backups of whole projects. Each names one backup of every volume, and has the project's releases and secrets
//! in encrypted settings, which reach the store with the cluster's state.

use super::Subject;
use crate::ClusterState;
use crate::cluster::records::{PROJECT_BACKUP, Record};
use crate::cluster::settings::SettingChange;
use crate::ids::{AppKey, Digest, TenantName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Both continue with `TENANT/PROJECT/ID`.
pub const INDEX: &str = "project/backup/";
pub const CONTENT: &str = "project/backup-content/";
/// For each project and [`Kind`].
pub const KEPT_MAX: usize = 20;

/// The one field of a backup that image collection needs, so that a fault in another does not cost the images.
#[derive(Deserialize)]
struct ImageUse {
    digests: BTreeSet<String>,
}

static IMAGE_USE: Record<ImageUse> = Record::new(INDEX);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectBackup {
    pub id: String,
    pub at_ms: u64,
    /// It stays beyond this time while the store has all its volumes.
    pub expires_at_ms: u64,
    pub is_consistent: bool,
    /// `NAME@DIGEST` by service.
    pub images: BTreeMap<String, String>,
    /// Those of the images, their variants and the uploaded files.
    pub digests: BTreeSet<String>,
    pub volumes: Vec<Volume>,
    #[serde(default)]
    pub kind: Kind,
    /// The time from the first volume's copy to `at_ms`, which in a scheduled backup is that of the last.
    #[serde(default)]
    pub span_ms: u64,
    /// The project's volumes that could not be included, as `APP/NAME.SLOT`.
    #[serde(default)]
    pub omitted_volumes: Vec<String>,
}

/// The occasion of a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// `project backup`, or an update.
    #[default]
    Manual,
    /// Each volume was backed up by itself. Since level 6.
    Scheduled,
    /// A restore has replaced this data. Since level 6.
    Undo,
}

impl Kind {
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Manual => "manual",
            Kind::Scheduled => "scheduled",
            Kind::Undo => "undo",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// A service that mounts it.
    pub service: String,
    pub name: String,
    pub slot: u32,
    /// The path in the store, which a rename of the app keeps.
    pub repository: String,
    /// Empty until it is backed up.
    pub backup_id: String,
}

/// The part of a backup's keys after [`INDEX`] or [`CONTENT`].
pub fn path(project: &AppKey, id: &str) -> String {
    format!("{}/{}/{id}", project.tenant, project.app)
}

impl ClusterState {
    /// The names of the tenant's projects that have backups, including removed ones.
    pub fn projects_with_backups(&self, tenant: &TenantName) -> BTreeSet<String> {
        let paths = self.settings_under(&format!("{INDEX}{tenant}/")).map(|(path, _)| path);
        paths.filter_map(|path| path.rsplit('/').nth(1)).map(str::to_owned).collect()
    }

    /// The newest first.
    pub fn project_backups(&self, project: &AppKey) -> Vec<ProjectBackup> {
        let settings = self.settings_under(&format!("{INDEX}{}", path(project, "")));
        let mut backups: Vec<ProjectBackup> =
            settings.filter_map(|(_, it)| it.readable(&PROJECT_BACKUP)).collect();
        backups.sort_by_key(|backup| std::cmp::Reverse(backup.at_ms));
        backups
    }

    /// The volume whose repository has this backup, unless the backup is gone or damaged.
    pub fn source_of_backup(&self, volume: &Volume) -> Option<Subject> {
        let subject = self.repository_subject(&volume.repository)?;
        let backups = self.catalogue(&self.repository(&self.backup_store()?, &subject));
        backups.iter().any(|it| it.id == volume.backup_id && !it.is_damaged).then_some(subject)
    }

    /// Whether an operation reads the repository at `path`, which must not be pruned meanwhile.
    pub fn is_restoring_project_from(&self, path: &str) -> bool {
        self.active_operations().any(|operation| {
            let backup = operation.plan.restored_backup();
            backup.is_some_and(|backup| backup.volumes.iter().any(|it| it.repository == path))
        })
    }

    pub fn project_backup_removal<S>(&self, path: &str) -> Vec<SettingChange<S>> {
        let prefix = format!("{CONTENT}{path}/");
        let parts = self.settings_under(&prefix).map(|(part, _)| format!("{prefix}{part}"));
        parts.chain([format!("{INDEX}{path}")]).map(SettingChange::remove).collect()
    }

    pub fn expired_project_backups(&self, now_ms: u64) -> Vec<SettingChange> {
        let is_expired = |it: ProjectBackup| {
            it.expires_at_ms < now_ms
                && (it.volumes.is_empty()
                    || it.volumes.iter().any(|volume| self.source_of_backup(volume).is_none()))
        };
        let expired =
            self.settings_under(INDEX).filter(|(_, it)| it.readable(&PROJECT_BACKUP).is_some_and(is_expired));
        expired.flat_map(|(path, _)| self.project_backup_removal(path)).collect()
    }

    pub fn project_backup_images(&self) -> BTreeSet<Digest> {
        let backups = self.settings_under(INDEX).filter_map(|(_, it)| it.readable(&IMAGE_USE));
        backups.flat_map(|backup| backup.digests).filter_map(|digest| Digest::new(&digest).ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_backup_keeps_its_images_until_it_expires() {
        let digest = format!("sha256:{:064}", 1);
        let backup =
            ProjectBackup { expires_at_ms: 10, digests: [digest.clone()].into(), ..ProjectBackup::default() };
        let mut state = ClusterState::default();
        state
            .change_settings(&[
                PROJECT_BACKUP.set("project/backup/default/shop/a", &backup),
                SettingChange::set("project/backup-content/default/shop/a/0000", ""),
            ])
            .unwrap();
        assert!(state.is_image_needed(&Digest::new(&digest).unwrap()));
        assert!(state.expired_project_backups(9).is_empty());

        state.change_settings(&state.expired_project_backups(11)).unwrap();
        assert!(state.settings.is_empty());
    }

    #[test]
    fn unreadable_project_backup_keeps_its_images_and_is_listed() {
        let digest = format!("sha256:{:064}", 1);
        let value = format!(r#"{{"id":"a","volumes":"of a newer version","digests":["{digest}"]}}"#);
        let mut state = ClusterState::default();
        state.change_settings(&[SettingChange::set("project/backup/default/shop/a", value)]).unwrap();

        assert!(state.is_image_needed(&Digest::new(&digest).unwrap()));
        assert!(state.expired_project_backups(u64::MAX).is_empty());
        let unreadable = state.unreadable_records(crate::cluster::records::KEPT, "");
        assert_eq!(unreadable.len(), 1);
        assert_eq!(unreadable[0].key, "project/backup/default/shop/a");
    }
}
