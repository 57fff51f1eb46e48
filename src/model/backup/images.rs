//! The images that the cluster's backups hold beside those of current releases.
//!
//! A project's backup needs its images. They stay on the nodes until a backup of the cluster has them. That backup
//! is then kept for as long as a project's backup names one of them.

use super::Subject;
use crate::ClusterState;
use crate::cluster::settings::SettingChange;
use crate::ids::Digest;
use crate::operation::Plan;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Followed by a digest. The value is the id of the newest backup of the cluster that has the image.
const STORED: &str = "backup/image/";
/// The leader must hold the images that it backs up, and a registry's content may be far larger than its disk.
const BASE_IMAGES_BYTES_MAX: u64 = 2_000_000_000;

/// The base images that a backup of the cluster takes and leaves out.
#[derive(Debug, Default)]
pub struct BaseImages {
    pub included: BTreeSet<Digest>,
    /// The names of those beyond the size limit.
    pub omitted: Vec<String>,
}

impl ClusterState {
    /// The images of projects' backups that the nodes must keep: the store lacks them, or an operation uses them.
    pub fn images_kept_for_backups(&self) -> BTreeSet<Digest> {
        let mut images = self.project_backup_images();
        if self.settings_under(STORED).next().is_none() {
            return images;
        }

        let mut in_use = BTreeSet::new();
        for operation in self.active_operations() {
            if let Plan::ProjectData(plan) = &operation.plan {
                in_use.extend(plan.backup.digests.iter().cloned());
            }
        }
        let missing = self.images_missing_from_store();
        images.retain(|image| in_use.contains(image.as_str()) || missing.contains(image));
        images
    }

    /// The images of projects' backups that no intact backup of the cluster is known to have.
    pub fn images_missing_from_store(&self) -> BTreeSet<Digest> {
        let mut images = self.project_backup_images();
        let Some(store) = self.backup_store() else { return images };
        let backups = self.catalogue(&self.repository(&store, &Subject::Cluster));
        let is_intact = |id: &str| backups.iter().any(|backup| backup.id == id && !backup.is_damaged);
        images.retain(|image| self.setting(&key(image)).is_none_or(|stored| !is_intact(&stored.value)));
        images
    }

    /// The changes after the cluster's backup `id` was made with the images `saved`.
    pub fn stored_image_changes(&self, id: &str, saved: &BTreeSet<Digest>) -> Vec<SettingChange> {
        let wanted = self.project_backup_images();
        let mut changes: Vec<SettingChange> =
            wanted.intersection(saved).map(|image| SettingChange::set(key(image), id)).collect();
        for (image, _) in self.settings_under(STORED) {
            if !Digest::new(image).is_ok_and(|image| wanted.contains(&image)) {
                changes.push(SettingChange::remove(format!("{STORED}{image}")));
            }
        }
        changes
    }

    /// The ids of the cluster's backups that must not expire, because projects' backups need their images.
    pub fn backups_with_needed_images(&self) -> BTreeSet<&str> {
        self.settings_under(STORED).map(|(_, stored)| stored.value.as_str()).collect()
    }

    /// The newest images that no registry can supply and that are no version of an app, such as the loaded base of
    /// a Dockerfile.
    pub fn base_images_to_back_up(&self) -> BaseImages {
        let mut repositories = BTreeSet::new();
        let mut versions = BTreeSet::new();
        for release in self.releases.values() {
            let source = (&release.app.tenant, repository(&release.image_name));
            repositories.insert(source);
            versions.insert((source, &release.image));
        }

        let mut candidates = Vec::new();
        for ((tenant, name), record) in &self.images {
            let source = (tenant, repository(name));
            let is_of_app = versions.contains(&(source, &record.digest))
                || name.contains(":nodectl-")
                || name.contains(":source-");
            if !record.variants.is_pulled && !is_of_app {
                candidates.push((repositories.contains(&source), name, record));
            }
        }
        // Other tags of an app's repository come last, since most are versions that were never deployed.
        candidates
            .sort_by_key(|(shares_repository, _, record)| (*shares_repository, Reverse(record.loaded_at)));

        let mut images = BaseImages::default();
        let mut remaining_bytes = BASE_IMAGES_BYTES_MAX;
        for (_, name, record) in candidates {
            if images.included.contains(&record.digest) {
                continue;
            }
            if let Some(rest_bytes) = remaining_bytes.checked_sub(record.size_bytes) {
                remaining_bytes = rest_bytes;
                images.included.insert(record.digest.clone());
            } else {
                images.omitted.push(name.clone());
            }
        }
        images
    }
}

fn key(image: &Digest) -> String {
    format!("{STORED}{image}")
}

fn repository(name: &str) -> &str {
    name.rsplit_once(':').map_or(name, |(repository, _)| repository)
}
