//! Finds the content of an image whose digest is known, such as one that was deleted to free disk space.
//!
//! ```text
//! this node ─► a peer ─► its registry ─► the backup store
//! ```

use super::blocking;
use crate::public::images::{ImageScope, variants};
use crate::{Api, Fault, Progress};
use futures_util::future::BoxFuture;
use nodectl_base::fair_queue::TRANSFERS;
use nodectl_images::name::ImageName;
use nodectl_images::{Pin, Platform};
use nodectl_model::app::Release;
use nodectl_model::app::sidecar::SidecarImage;
use nodectl_model::command::ImageRecord;
use nodectl_model::ids::Digest;
use nodectl_proto::backup::layout::CLUSTER_REPOSITORY;
use nodectl_proto::v1::RestoreDirectoryJob;
use nodectl_proto::v1::backup_job::Operation;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::Path;

/// The blobs that a manifest names.
#[derive(Deserialize)]
struct Manifest {
    config: Descriptor,
    layers: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
}

impl Api {
    /// Resolves everything that a release runs.
    pub(crate) async fn restore_images(&self, release: &Release) -> Result<Vec<Pin>, Fault> {
        let Release { number, image_name, image, spec, .. } = release;
        let scope = ImageScope::of_caller(release.app.tenant.clone());
        let mut pins = self.resolve_image(&scope, Some(image_name), image, &spec.images).await.map_err(|cause| {
            Fault::Conflict(format!(
                "the image of v{number} ({image_name}, {image}) is unavailable: {cause}; load it again, or \
                 deploy another"
            ))
        })?;

        if let Some(files) = &spec.stored_files {
            let resolved = self.resolve_image(&scope, None, files, &BTreeMap::new()).await;
            pins.extend(resolved.map_err(|cause| {
                Fault::Conflict(format!(
                    "the archive of the mounted files of v{number} is unavailable: {cause}; deploy them again \
                     from their source"
                ))
            })?);
        }

        for SidecarImage { name, digest, platforms } in Vec::from_iter(spec.sidecar_images()) {
            let Some(digest) = digest else { continue };
            let resolved = self.resolve_image(&scope, Some(name), digest, platforms).await;
            pins.extend(resolved.map_err(|cause| {
                Fault::Conflict(format!(
                    "a sidecar image of v{number} ({name}, {digest}) is unavailable: {cause}; load it again, or \
                     deploy another"
                ))
            })?);
        }
        Ok(pins)
    }

    /// Resolves a named image. The name then keeps it.
    pub(crate) async fn restore_named_image(
        &self,
        scope: &ImageScope,
        name: &str,
        record: &ImageRecord,
    ) -> Result<(), Fault> {
        if self.host.image_store().is_none() {
            return Ok(());
        }
        let resolved = self.resolve_image(scope, Some(name), &record.digest, &record.by_platform()).await;
        resolved.map(drop).map_err(|cause| {
            Fault::Conflict(format!("image {name} is unavailable: {cause}; load or build it again"))
        })
    }

    /// Ensures that a node has `image`, and if possible its variants for other `platforms`. `name` says where to
    /// pull it. The pins keep this server's copies until something refers to them.
    ///
    /// The backup store has the images of all tenants, so the digest must not come from a request.
    pub(crate) fn resolve_image<'a>(
        &'a self,
        scope: &'a ImageScope,
        name: Option<&'a str>,
        image: &'a Digest,
        platforms: &'a BTreeMap<String, Digest>,
    ) -> BoxFuture<'a, Result<Vec<Pin>, Fault>> {
        Box::pin(async move {
            let mut pins = Vec::new();
            pins.extend(self.resolve_manifest(scope, name, image, platform_of(image, platforms)).await?);
            for variant in platforms.values() {
                if variant == image {
                    continue;
                }
                match self.resolve_manifest(scope, name, variant, platform_of(variant, platforms)).await {
                    Ok(pin) => pins.extend(pin),
                    // The nodes of that platform may have left the cluster.
                    Err(cause) => tracing::warn!(%variant, %cause, "could not find a variant of an image"),
                }
            }
            Ok(pins)
        })
    }

    /// Keeps this server from deleting its copy of the image. `None` if it has no intact copy.
    pub(crate) async fn pin_if_local(&self, image: &Digest) -> Option<Pin> {
        let store = self.host.image_store()?;
        let image = image.clone();
        tokio::task::spawn_blocking(move || store.pin(&image)).await.ok()?.ok()
    }

    /// Returns `None` if only a peer has the image.
    async fn resolve_manifest(
        &self,
        scope: &ImageScope,
        name: Option<&str>,
        image: &Digest,
        platform: Platform,
    ) -> Result<Option<Pin>, Fault> {
        let local = self.pin_if_local(image).await;
        let Err(missing) = self.host.image(image).await else { return Ok(local) };
        tracing::info!(name, %image, %missing, "no node has an image; trying its registry and the backups");

        let pin = match self.pull_again(scope, name, image, platform).await {
            Ok(pin) => pin,
            Err(disk_full @ Fault::TooLarge(_)) => return Err(disk_full),
            Err(not_pulled) => self.fetch_from_backups(scope, image).await.map_err(|not_restored| {
                Fault::Conflict(format!(
                    "it was deleted to free disk space or its nodes are down, and it could not be pulled \
                     ({not_pulled}) or restored ({not_restored})"
                ))
            })?,
        };

        let secured = self.host.secure(image, &Progress::new().0).await;
        self.record_holders(&[(image.clone(), secured)]).await?;
        tracing::info!(name, %image, "brought back a missing image");
        Ok(Some(pin))
    }

    async fn pull_again(
        &self,
        scope: &ImageScope,
        name: Option<&str>,
        image: &Digest,
        platform: Platform,
    ) -> Result<Pin, Fault> {
        let name = name.filter(|name| !name.contains(":nodectl-") && !name.contains(":source-"));
        let name = name.ok_or_else(|| Fault::NotFound("it was built here".into()))?;

        let invalid = |error: nodectl_images::name::NameError| Fault::Invalid(error.to_string());
        let name = ImageName::parse(name).map_err(invalid)?;
        let pinned = ImageName::parse(&format!("{}@{image}", name.repository())).map_err(invalid)?;
        let pulled = self.pull_variant(scope, &pinned, platform, &Progress::new().0).await?;
        let (_, pin) = pulled.ok_or_else(|| Fault::NotFound(format!("{pinned} is for another platform")))?;
        Ok(pin)
    }

    async fn fetch_from_backups(&self, scope: &ImageScope, image: &Digest) -> Result<Pin, Fault> {
        let store = self.image_store()?;
        let _slot = TRANSFERS.acquire((&scope.tenant).into()).await;
        let directory = tempfile::tempdir_in(store.temporary_dir()).map_err(staging_fault)?;

        self.download_blobs(vec![image.hex().to_owned()], directory.path()).await?;
        let bytes = tokio::fs::read(directory.path().join(image.hex())).await.map_err(staging_fault)?;
        let manifest: Manifest = serde_json::from_slice(&bytes).map_err(staging_fault)?;
        let mut blobs = Vec::new();
        for blob in manifest.layers.into_iter().chain([manifest.config]) {
            blobs.push(Digest::new(&blob.digest).map_err(staging_fault)?.hex().to_owned());
        }
        self.download_blobs(blobs, directory.path()).await?;

        let image = image.clone();
        Ok(blocking(move || store.fetch_from_directory(&image, directory.path())).await?.pin)
    }

    /// An earlier store may be the last place that has the image of a project's backup.
    async fn download_blobs(&self, blobs: Vec<String>, directory: &Path) -> Result<(), Fault> {
        let state = self.store.view().state;
        let mut stores = vec![self.open_backup_store(&state)?];
        stores.extend(self.open_earlier_stores(&state).into_iter().map(|(_, access)| access));
        stores.retain(|access| !access.store.is_built_in());
        let download = Operation::RestoreDirectory(RestoreDirectoryJob {
            repository: CLUSTER_REPOSITORY.into(),
            snapshot: String::new(),
            directory: directory.to_string_lossy().into_owned(),
            blobs,
        });

        let mut first_failure = None;
        for access in stores {
            match self.host.run_backup_job(None, access.unchecked_job(download.clone())).await {
                Ok(_) => return Ok(()),
                Err(failure) => first_failure = first_failure.or(Some(failure.message)),
            }
        }
        Err(Fault::Conflict(first_failure.unwrap_or_else(|| "the built-in store has no images".into())))
    }
}

fn platform_of(image: &Digest, platforms: &BTreeMap<String, Digest>) -> Platform {
    let listed = platforms.iter().find(|(_, variant)| *variant == image);
    listed.and_then(|(platform, _)| variants::parse(platform)).unwrap_or_else(Platform::of_this_machine)
}

fn staging_fault(error: impl std::fmt::Display) -> Fault {
    Fault::Internal(format!("could not stage the image: {error}"))
}
