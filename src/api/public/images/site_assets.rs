//! Gives a newly built static site the hashed files of the release that it will replace.

use crate::host::{Loaded, Progress};
use crate::public::registry::blocking;
use crate::{Api, Fault};
use nodectl_build::retained;
use nodectl_images::{Imported, Pin};
use nodectl_model::ids::{AppKey, AppName, Digest, TenantName};
use std::path::PathBuf;
use std::time::Duration;

/// A deploy must also work when the nodes that hold the previous image are down.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

impl Api {
    /// Builds the site in an uploaded archive. The pins keep the image until it has its `name`.
    pub(super) async fn build_site(
        &self,
        tenant: &TenantName,
        name: &str,
        archive: PathBuf,
        progress: Progress,
    ) -> Result<(Loaded, Vec<Pin>), Fault> {
        let site = self.host.build_static(archive, progress).await?;
        let owner = name.split(':').next().unwrap_or(name);
        Ok(match self.with_earlier_assets(tenant, owner, &site.digest).await {
            Some(image) => {
                (Loaded { digest: image.manifest, size_bytes: image.size_bytes, ..site }, vec![image.pin])
            }
            None => (site, Vec::new()),
        })
    }

    /// Returns the image to use in place of `image`, if both it and the app named `owner` are static sites.
    pub(crate) async fn with_earlier_assets(
        &self,
        tenant: &TenantName,
        owner: &str,
        image: &Digest,
    ) -> Option<Imported> {
        let key = AppKey { tenant: tenant.clone(), app: AppName::new(owner).ok()? };
        let state = self.store.view().state;
        let previous = state.release(&key, state.app(&key)?.serving?)?.image.clone();

        self.retain_assets(image.clone(), previous).await.unwrap_or_else(|error| {
            tracing::warn!(app = %key, %error, "could not keep the assets of the previous release");
            None
        })
    }

    async fn retain_assets(&self, image: Digest, previous: Digest) -> Result<Option<Imported>, Fault> {
        let Some(store) = self.host.image_store() else { return Ok(None) };
        let local = store.clone();
        let digest = image.clone();
        if !retained::is_site(&blocking(move || local.image(&digest)).await?) {
            return Ok(None);
        }

        let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.host.fetch_image(&previous)).await;
        let fetched =
            fetched.map_err(|_| Fault::Unavailable(format!("image {previous} did not arrive in time")))??;
        if !retained::is_site(&fetched.image) {
            return Ok(None);
        }

        let now_s = self.store.now().unix_ms / 1000;
        blocking(move || {
            retained::add(&store, &image, &previous, now_s).map_err(|error| Fault::Internal(error.0))
        })
        .await
    }
}
