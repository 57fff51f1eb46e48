//! The image of a release, after its name has moved on to another image or was removed.

use crate::public::images::ImageScope;
use crate::public::registry::PullPolicy;
use crate::public::workloads::rollout::viewer_plan;
use crate::public::workloads::target;
use crate::{Api, Fault, Progress};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::variants::Variants;
use nodectl_model::command::ImageRecord;
use nodectl_model::ids::{Digest, TenantName};
use std::sync::Arc;

/// An image's record, with the name by which it is known.
type Image = (String, Arc<ImageRecord>);

impl Api {
    /// The `image` of an exported manifest: the release's name for it, with the digest if that alone is not enough.
    pub(super) fn image_reference(&self, state: &ClusterState, release: &Release) -> String {
        let scope = ImageScope::of_caller(release.app.tenant.clone());
        match self.find_image(state, &scope, &release.image_name) {
            Ok((_, record)) if record.digest == release.image => release.image_name.clone(),
            _ => pinned_name(release),
        }
    }

    /// Finds or pulls an image, after a linearizable read.
    pub(crate) async fn image_to_deploy(&self, tenant: &TenantName, reference: &str) -> Result<Image, Fault> {
        match self.release_with_image(tenant, reference).await? {
            Some(release) if viewer_plan::is_active() => self.image_of_release(&release).await,
            Some(release) => {
                let _pins = Box::pin(self.restore_images(&release)).await?;
                self.image_of_release(&release).await
            }
            None => self.ensure_image(tenant, reference, PullPolicy::IfMissing, &Progress::new().0).await,
        }
    }

    /// The release that a digest or an exported `reference` stands for, if no named image has that digest.
    pub(crate) async fn release_with_image(
        &self,
        tenant: &TenantName,
        reference: &str,
    ) -> Result<Option<Arc<Release>>, Fault> {
        let digest = reference.split_once('@').map_or(reference, |(_, digest)| digest);
        if Digest::new(digest).is_err() {
            return Ok(None);
        }
        let state = self.view(false).await?.state;
        let scope = ImageScope::of_caller(tenant.clone());
        if self.find_image(&state, &scope, reference).is_ok() {
            return Ok(None);
        }
        if digest == reference {
            return Ok(scope.release_of_digest(&state, digest).cloned());
        }

        let mut releases = target::visible_apps(&state, tenant).flat_map(|app| state.releases_of(&app.key));
        let found =
            releases.find(|release| release.image.as_str() == digest && pinned_name(release) == reference);
        Ok(found.cloned())
    }

    pub(crate) async fn image_of_release(&self, release: &Release) -> Result<Image, Fault> {
        let platform = self.host.image(&release.image).await?.platform;
        let mut images = release.spec.images.clone();
        images.retain(|_, image| *image != release.image);

        let record = ImageRecord {
            digest: release.image.clone(),
            size_bytes: 0,
            platform,
            loaded_at: release.created_at,
            provenance: release.spec.provenance.clone(),
            variants: Variants { images, ..Variants::default() },
        };
        Ok((release.image_name.clone(), Arc::new(record)))
    }
}

pub(super) fn pinned_name(release: &Release) -> String {
    let name = release.image_name.split('@').next().unwrap_or_default();
    format!("{name}@{}", release.image)
}
