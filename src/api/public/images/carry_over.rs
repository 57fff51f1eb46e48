//! Gives a newly built image the parts of the serving release that must outlast it: the hashed files of a static
//! site, and the generated key of a Rails app.

use crate::host::{Loaded, Progress};
use crate::public::registry::blocking;
use crate::{Api, Fault};
use futures_util::future::BoxFuture;
use nodectl_build::buildpack::rails_key;
use nodectl_build::executor::Failure;
use nodectl_build::mirror::Mirror;
use nodectl_build::retained;
use nodectl_images::{Fetched, Imported, Pin};
use nodectl_model::ids::{AppKey, AppName, Digest, TenantName};
use std::path::PathBuf;
use std::time::Duration;

/// A deploy must also work when the nodes that hold the previous image are down.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);

impl Api {
    /// Builds the site in an uploaded archive. The pins keep the image until it has its `name`.
    pub(super) async fn build_site(
        &self,
        tenant: &TenantName,
        name: &str,
        archive: PathBuf,
        mirror: Option<Mirror>,
        downloads: Vec<String>,
        progress: Progress,
    ) -> Result<(Loaded, Vec<Pin>), Fault> {
        let site = self.host.build_static(archive, mirror, downloads, progress).await?;
        let owner = name.split(':').next().unwrap_or(name);
        Ok(match self.carry_over(tenant, owner, &site.digest).await {
            Some(image) => {
                (Loaded { digest: image.manifest, size_bytes: image.size_bytes, ..site }, vec![image.pin])
            }
            None => (site, Vec::new()),
        })
    }

    /// Returns the image to use in place of `image`, if the app named `owner` has anything to pass on.
    pub(crate) async fn carry_over(
        &self,
        tenant: &TenantName,
        owner: &str,
        image: &Digest,
    ) -> Option<Imported> {
        let key = AppKey { tenant: tenant.clone(), app: AppName::new(owner).ok()? };
        let state = self.store.view().state;
        let previous = state.release(&key, state.app(&key)?.serving?)?.image.clone();

        self.extend_from(image.clone(), previous).await.unwrap_or_else(|error| {
            tracing::warn!(app = %key, %error, "could not carry files over from the previous release");
            None
        })
    }

    /// Makes the image that an app serves available on this server, for the buildpacks in it.
    pub(crate) fn serving_image(
        &self,
        app: Option<&AppKey>,
    ) -> BoxFuture<'static, Result<Option<(Digest, Pin)>, Failure>> {
        let state = self.store.view().state;
        let image = app.and_then(|key| Some(state.release(key, state.app(key)?.serving?)?.image.clone()));
        let api = self.clone();
        Box::pin(async move {
            let Some(image) = image else { return Ok(None) };
            let fetched = api.fetch_previous(&image).await.map_err(|fault| Failure::of(&fault))?;
            Ok(Some((fetched.image.manifest, fetched.pin)))
        })
    }

    async fn fetch_previous(&self, image: &Digest) -> Result<Fetched, Fault> {
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.host.fetch_image(image)).await;
        Ok(fetched.map_err(|_| Fault::Unavailable(format!("image {image} did not arrive in time")))??)
    }

    async fn extend_from(&self, image: Digest, previous: Digest) -> Result<Option<Imported>, Fault> {
        let Some(store) = self.host.image_store() else { return Ok(None) };
        let local = store.clone();
        let digest = image.clone();
        let (is_site, has_key) = on_disk(move || {
            Ok((retained::is_site(&local.image(&digest)?), rails_key::read(&local, &digest)?.is_some()))
        })
        .await?;
        if !is_site && !has_key {
            return Ok(None);
        }

        let fetched = self.fetch_previous(&previous).await?;
        let now_s = self.store.now().unix_ms / 1000;
        if has_key {
            on_disk(move || rails_key::keep(&store, &image, &previous)).await
        } else if retained::is_site(&fetched.image) {
            on_disk(move || retained::add(&store, &image, &previous, now_s)).await
        } else {
            Ok(None)
        }
    }
}

pub(crate) async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Fault> {
    blocking(move || work().map_err(|failure| Fault::Internal(failure.0))).await
}
