//! The images that count against a tenant's quota: those with a name, and those that lost their name while
//! an app's current release has them. Older releases count for nothing, so a rollback is never refused.
//! The tenant's stacks count too.

use super::reservation::Reservation;
use crate::ClusterState;
use crate::cluster::records::UNNAMED_IMAGE;
use crate::cluster::settings::SettingChange;
use crate::command::{ImageRecord, Rejection};
use crate::ids::{Digest, TenantName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Followed by `TENANT/DIGEST`: an [`Unnamed`] image. Only tenants with an image quota have these.
pub(crate) const UNNAMED: &str = "tenancy/unnamed-image/";

/// Releases do not record the size of their image.
#[derive(Serialize, Deserialize)]
pub(crate) struct Unnamed {
    former_name: String,
    bytes: u64,
}

impl ImageRecord {
    /// The image and its kept source, with their sizes. Those of other platforms' variants are not recorded, so
    /// each counts like this one.
    fn counted_parts(&self) -> impl Iterator<Item = (&Digest, u64)> {
        let image = (&self.digest, self.size_bytes.saturating_mul(self.variants.images.len() as u64 + 1));
        let source = self.provenance.as_ref().and_then(|it| Some((it.source.as_ref()?, it.source_bytes)));
        std::iter::once(image).chain(source)
    }

    fn counted_bytes(&self) -> u64 {
        self.counted_parts().map(|(_, bytes)| bytes).fold(0, u64::saturating_add)
    }
}

impl ClusterState {
    /// The bytes of the tenant's images. With `replaced`, the image that has or had that name is left out.
    pub fn image_usage(&self, tenant: &TenantName, replaced: Option<&str>) -> u64 {
        self.counted_images(tenant, replaced)
            .into_values()
            .fold(self.stack_bytes(tenant), u64::saturating_add)
    }

    /// The tenant's image names in order, without visiting other tenants.
    pub fn images_of<'a>(
        &'a self,
        tenant: &TenantName,
    ) -> impl Iterator<Item = (&'a str, &'a ImageRecord)> + use<'a> {
        let tenant = tenant.clone();
        let from_first = self.images.range((tenant.clone(), String::new())..);
        from_first
            .map_while(move |((owner, name), image)| (*owner == tenant).then_some((name.as_str(), &**image)))
    }

    /// Checks that `image` fits in place of the one that is called `name`. `registry_bytes` is the tenant's
    /// pushed content that is part of no image. An image that counts already always fits.
    pub fn check_image_quota(
        &self,
        tenant: &TenantName,
        (name, image): (&str, &ImageRecord),
        registry_bytes: u64,
    ) -> Result<(), Rejection> {
        if !self.has_image_quota(tenant) {
            return Ok(());
        }
        let counted = self.counted_images(tenant, None);
        if image.counted_parts().all(|(digest, _)| counted.contains_key(digest)) {
            return Ok(());
        }

        // The image of a stack's rebuild has a name of its own until it replaces that of the first build.
        let first_build = name.strip_suffix(":nodectl-rebuild").map(|app| format!("{app}:nodectl-build"));
        let replaced = Some(first_build.as_deref().unwrap_or(name));
        let kept = self.counted_images(tenant, replaced);
        let new = image.counted_parts().filter(|(digest, _)| !kept.contains_key(*digest));

        let used = self.image_usage(tenant, replaced).saturating_add(registry_bytes);
        let requested = new.map(|(_, bytes)| bytes).fold(0, u64::saturating_add);
        self.check_image_bytes(tenant, &format!("image {name}"), used, requested)
    }

    /// Checks that the tenant may store `bytes` more for `subject`, such as `stack node`.
    pub fn check_image_room(&self, tenant: &TenantName, subject: &str, bytes: u64) -> Result<(), Rejection> {
        self.check_image_bytes(tenant, subject, self.image_usage(tenant, None), bytes)
    }

    /// Checks `requested` bytes on top of `used` against the tenant's image quota.
    pub fn check_image_bytes(
        &self,
        tenant: &TenantName,
        subject: &str,
        used: u64,
        requested: u64,
    ) -> Result<(), Rejection> {
        let amount = |image_bytes| Reservation { image_bytes, ..Reservation::default() };
        self.tenant(tenant).quota.check(tenant, subject, amount(used), amount(requested))
    }

    /// Call before `name` is removed or moved. Its image goes on counting while a current release has it.
    pub(crate) fn note_unnamed_image(&mut self, tenant: &TenantName, name: &str) {
        let Some(image) = self.images.get(&(tenant.clone(), name.to_owned())) else { return };
        if !self.has_image_quota(tenant) {
            return;
        }

        let (current, prefix) = (self.current_images(tenant), format!("{UNNAMED}{tenant}/"));
        let unused = self.unnamed_images(tenant).filter(|(digest, _)| !current.contains(digest));
        let mut changes: Vec<SettingChange> =
            unused.map(|(digest, _)| SettingChange::remove(format!("{prefix}{digest}"))).collect();
        if current.contains(&image.digest) {
            let unnamed = Unnamed { former_name: name.to_owned(), bytes: image.counted_bytes() };
            changes.push(UNNAMED_IMAGE.set(format!("{prefix}{}", image.digest), &unnamed));
        }

        // Removing an image must work even if the settings are full.
        let _ = self.change_settings(&changes);
    }

    fn has_image_quota(&self, tenant: &TenantName) -> bool {
        self.tenant(tenant).quota.image_bytes.is_some()
    }

    fn counted_images(&self, tenant: &TenantName, replaced: Option<&str>) -> BTreeMap<Digest, u64> {
        let mut counted = BTreeMap::new();
        let mut unnamed: BTreeMap<Digest, Unnamed> = self.unnamed_images(tenant).collect();
        for (name, image) in self.images_of(tenant) {
            if Some(name) == replaced {
                let bytes = image.counted_bytes();
                unnamed.insert(image.digest.clone(), Unnamed { former_name: name.to_owned(), bytes });
                continue;
            }
            for (digest, bytes) in image.counted_parts() {
                let known: &mut u64 = counted.entry(digest.clone()).or_default();
                *known = bytes.max(*known);
            }
        }
        if unnamed.is_empty() {
            return counted;
        }

        let current = self.current_images(tenant);
        unnamed.retain(|digest, _| current.contains(digest) && !counted.contains_key(digest));

        // The next deploy frees one predecessor. Leaving out all would let many apps share one name's room.
        let predecessors = unnamed.iter().filter(|(_, image)| Some(image.former_name.as_str()) == replaced);
        let freed = predecessors.max_by_key(|(_, image)| image.bytes).map(|(digest, _)| digest.clone());
        unnamed.retain(|digest, _| Some(digest) != freed.as_ref());

        counted.extend(unnamed.into_iter().map(|(digest, image)| (digest, image.bytes)));
        counted
    }

    fn unnamed_images<'a>(
        &'a self,
        tenant: &TenantName,
    ) -> impl Iterator<Item = (Digest, Unnamed)> + use<'a> {
        let records = self.settings_under(&format!("{UNNAMED}{tenant}/"));
        records.filter_map(|(digest, record)| {
            Some((Digest::new(digest).ok()?, record.readable(&UNNAMED_IMAGE)?))
        })
    }

    fn current_images(&self, tenant: &TenantName) -> BTreeSet<Digest> {
        let apps = self.apps_of(tenant).filter(|app| !app.removing);
        let releases = apps.flat_map(|app| self.current_releases(app));
        releases.flat_map(|release| release.all_images()).cloned().collect()
    }
}
