//! Decides which images a node may delete when it needs disk space, and in which order.
//!
//! A name that a user gave protects its image. A *cache name* does not: it only saves a pull or a build. Such a
//! name is removed before its image is deleted, so every name that is listed has an image.

use super::Effects;
use crate::cluster::Maintenance;
use crate::cluster::features::LEVEL_6;
use crate::cluster::settings::SettingChange;
use crate::command::{Action, HolderChange, ImageRecord, Reply};
use crate::event::EventKind;
use crate::ids::{AppKey, Digest, NodeId, TenantName};
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A project pulls and builds all of its images before it deploys the first.
const AWAITS_DEPLOY_FOR: Duration = Duration::from_secs(30 * 60);
/// Followed by the digest of a new image whose app was removed, and which therefore awaits no deploy.
const REMOVED: &str = "scheduler/removed-image/";

impl ClusterState {
    /// The images that only old releases and cache names refer to, the least recently deployed first. Images
    /// without a release come last, because builds may use them as their base.
    pub fn evictable_images(&self, now: Timestamp) -> Vec<Digest> {
        let mut released_at: BTreeMap<&Digest, Timestamp> = BTreeMap::new();
        for release in self.releases.values() {
            for image in release.all_images() {
                let latest = released_at.entry(image).or_default();
                *latest = release.created_at.max(*latest);
            }
        }

        let mut kept = self.images_in_recent_use();
        for ((_, name), record) in &self.images {
            let removal = self.setting(&format!("{REMOVED}{}", record.digest));
            let awaits_deploy = now.since(record.loaded_at) < AWAITS_DEPLOY_FOR
                && released_at.get(&record.digest).is_none_or(|at| *at < record.loaded_at)
                && removal.is_none_or(|removal| removal.updated_at < record.loaded_at);
            if !is_cache_name(name, record) || awaits_deploy || kept.contains(&record.digest) {
                kept.extend(record.all_images().cloned());
            }
        }

        let mut images: Vec<Digest> = self.needed_images().difference(&kept).cloned().collect();
        images.sort_by_key(|image| released_at.get(image).map_or(u64::MAX, |at| at.unix_ms));
        images
    }

    /// The images that another registry can supply again.
    pub fn pulled_images(&self) -> BTreeSet<&Digest> {
        let pulled = self.images.values().filter(|record| record.variants.is_pulled);
        pulled.flat_map(|record| record.all_images()).collect()
    }

    /// Whether a release has the image under the name that a deploy gives to a build or a static site.
    pub fn was_built(&self, image: &Digest) -> bool {
        self.releases.values().filter(|release| release.image == *image).any(|release| {
            let tag = release.image_name.strip_prefix(release.app.app.as_str());
            matches!(tag, Some("" | ":latest" | ":nodectl-build"))
        })
    }

    /// The commands to commit before `node` deletes `images`, which must be evictable.
    pub fn plan_image_eviction(&self, node: NodeId, images: &[Digest]) -> Vec<Action> {
        let mut actions = Vec::new();
        if !self.cache_names_of(images).is_empty() {
            actions.push(Action::Maintain(Maintenance::ForgetImages(images.to_vec())));
        }

        let held = images.iter().filter(|image| self.holders_of(image).any(|holder| holder.id == node));
        let changes: Vec<HolderChange> = held
            .map(|image| HolderChange { image: image.clone(), add: BTreeSet::new(), remove: [node].into() })
            .collect();
        if !changes.is_empty() {
            actions.push(Action::SetHolders { changes });
        }
        actions
    }

    pub(crate) fn forget_images(&mut self, fx: &mut Effects<'_>, images: &[Digest]) -> Reply {
        let names = self.cache_names_of(images);
        if names.is_empty() {
            return Reply::Unchanged;
        }

        // The default tenant sees this event, so it must not name other tenants' images.
        let message = format!("removed {} of the unused image names to free disk space", names.len());
        fx.event(EventKind::ImageChanged, None, "images".to_owned(), message);
        fx.touched.images = true;

        for (tenant, name) in names {
            self.note_unnamed_image(&tenant, &name);
            self.images.remove(&(tenant, name));
        }
        Reply::Done
    }

    pub(crate) fn forget_releases(&mut self, fx: &mut Effects<'_>, images: &[Digest]) -> Reply {
        let mut expendable = self.expendable_images();
        expendable.retain(|image| images.contains(image));
        let releases = self.releases.values().filter(|release| expendable.contains(&release.image));
        let releases: Vec<_> = releases.cloned().collect();

        for release in &releases {
            let app = &release.app;
            self.releases.remove(&(app.clone(), release.number));
            let secrets = release.spec.all_secrets().into_iter().map(|secret| secret.name.clone());
            self.drop_versions(&app.tenant, secrets.collect::<BTreeSet<_>>());

            let ended =
                self.deployments_of(app).filter(|it| it.release == release.number && it.status.is_over());
            for id in ended.map(|it| it.id).collect::<Vec<_>>() {
                self.deployments.remove(&(app.clone(), id));
            }
            fx.touch(app);
        }
        if releases.is_empty() { Reply::Unchanged } else { Reply::Done }
    }

    /// Records that the app's new images have been deployed, before its releases are forgotten.
    pub(crate) fn note_removed_releases(&mut self, app: &AppKey) {
        if self.feature_level < LEVEL_6 {
            return;
        }
        let is_recent = |at: Timestamp| self.now.since(at) < AWAITS_DEPLOY_FOR;
        let expired = self.settings_under(REMOVED).filter(|(_, it)| !is_recent(it.updated_at));
        let mut changes: Vec<SettingChange> =
            expired.map(|(image, _)| SettingChange::remove(format!("{REMOVED}{image}"))).collect();

        let released: BTreeSet<&Digest> = self.releases_of(app).map(|release| &release.image).collect();
        for ((_, name), record) in &self.images {
            if released.contains(&record.digest) && is_cache_name(name, record) && is_recent(record.loaded_at)
            {
                changes.push(SettingChange::set(format!("{REMOVED}{}", record.digest), ""));
            }
        }
        if !changes.is_empty() {
            // Removing an app must work even if the settings are full.
            let _ = self.change_settings(&changes);
        }
    }

    fn cache_names_of(&self, images: &[Digest]) -> Vec<(TenantName, String)> {
        let found = self.images.iter().filter(|((_, name), record)| {
            is_cache_name(name, record) && record.all_images().any(|image| images.contains(image))
        });
        found.map(|(key, _)| key.clone()).collect()
    }
}

/// `APP:source-HASH` is the name by which `apply` and Compose projects skip a build below feature level 7.
fn is_cache_name(name: &str, record: &ImageRecord) -> bool {
    let is_hash = |text: &str| text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    record.variants.is_pulled || name.rsplit_once(":source-").is_some_and(|(_, hash)| is_hash(hash))
}
