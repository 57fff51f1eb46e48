//! Keeps the hashed files of the serving release through the rollback of a static site, for pages that are open.

use super::deploy::content_hash;
use crate::host::{Progress, Secured};
use crate::public::images::carry_over::on_disk;
use crate::{Api, Fault};
use nodectl_build::retained;
use nodectl_images::Pin;
use nodectl_model::ClusterState;
use nodectl_model::app::edit::Metadata;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::ids::Digest;
use std::sync::Arc;
use std::time::Duration;

/// A rollback is urgent, so it proceeds without the files after this time.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The time is rounded up to this, so that a repeated rollback gets the same image and joins the running one.
const TIME_STEP_S: u64 = 3600;

/// The target of a rollback, with an image that also has the serving release's hashed files.
pub(in crate::public::workloads) struct ExtendedSite {
    pub release: Arc<Release>,
    /// Can be recorded only once a release refers to the image.
    pub replicas: [(Digest, Secured); 1],
    _pin: Pin,
}

impl Api {
    /// `edited` is `old` with the app's present edits. `None` if it is no site, lacks no file, or cannot be extended.
    pub(in crate::public::workloads) async fn extend_site(
        &self,
        state: &ClusterState,
        old: &Arc<Release>,
        edited: &Arc<Release>,
    ) -> Option<ExtendedSite> {
        let serving = state.release(&old.app, state.app(&old.app)?.serving?)?;
        if serving.image == old.image || old.spec.images.len() > 1 {
            return None;
        }

        let extended = tokio::time::timeout(TIMEOUT, self.add_assets(&old.image, &serving.image)).await;
        let (image, secured, pin) = extended
            .unwrap_or_else(|_| Err(Fault::Unavailable("the images did not arrive in time".into())))
            .unwrap_or_else(|error| {
                tracing::warn!(app = %old.app, %error, "could not carry files over into a rollback");
                None
            })?;

        let mut spec = AppSpec::clone(&edited.spec);
        for variant in spec.images.values_mut() {
            variant.clone_from(&image);
        }
        if Arc::ptr_eq(old, edited) {
            spec.metadata = Arc::new(Metadata { edits: state.edits_of(old), ..state.metadata_for_copy(old) });
        }

        let hash = content_hash(&image, &spec);
        let release = Release { hash, image: image.clone(), spec: Arc::new(spec), ..Release::clone(edited) };
        Some(ExtendedSite { release: Arc::new(release), replicas: [(image, secured)], _pin: pin })
    }

    async fn add_assets(
        &self,
        target: &Digest,
        serving: &Digest,
    ) -> Result<Option<(Digest, Secured, Pin)>, Fault> {
        let Some(store) = self.host.image_store() else { return Ok(None) };
        for image in [target, serving] {
            if !retained::is_file_server(&self.host.image(image).await?.entrypoint) {
                return Ok(None);
            }
        }

        let target = self.host.fetch_image(target).await?;
        let serving = self.host.fetch_image(serving).await?;
        let now_s = (self.store.now().unix_ms / 1000).next_multiple_of(TIME_STEP_S);
        let site = target.image.manifest.clone();
        let previous = serving.image.manifest.clone();
        let added = on_disk(move || retained::add(&store, &site, &previous, now_s)).await?;
        let Some(image) = added else { return Ok(None) };

        let secured = self.host.secure(&image.manifest, &Progress::new().0).await;
        Ok(Some((image.manifest, secured, image.pin)))
    }
}
