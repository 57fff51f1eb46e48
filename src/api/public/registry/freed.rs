//! Brings back the image of an old release after the nodes have deleted it to free disk space.

use crate::public::images::{ImageScope, variants};
use crate::{Api, Fault, Progress};
use nodectl_images::name::ImageName;
use nodectl_images::{Pin, Platform};
use nodectl_model::app::Release;
use nodectl_model::ids::Digest;

impl Api {
    /// Pulls the release's image by its digest if no node has it. The pins keep this server's copies until the
    /// release is in use again.
    pub(crate) async fn restore_images(&self, release: &Release) -> Result<Vec<Pin>, Fault> {
        let mut pins = Vec::new();
        for image in release.runtime_images() {
            pins.extend(self.pin_if_local(image).await);
            let Err(missing) = self.host.image(image).await else { continue };

            let Release { number, image_name, .. } = release;
            if release.spec.stored_files.as_ref() == Some(image) {
                return Err(Fault::Conflict(format!(
                    "the mounted files of v{number} are on no node that is up; deploy them again from their source"
                )));
            }

            tracing::info!(app = %release.app, %image, %missing, "the image of an old release is missing");
            match self.pull_again(release, image).await {
                Ok(pin) => pins.push(pin),
                // The nodes of that platform may have left the cluster.
                Err(cause) if *image != release.image => {
                    tracing::warn!(%image, %cause, "could not pull a variant of an image")
                }
                Err(cause) => {
                    return Err(Fault::Conflict(format!(
                        "the image of v{number} ({image_name}, {image}) is unavailable: it was deleted to free \
                         disk space or its nodes are down, and it could not be pulled: {cause}; load it again, \
                         or deploy another"
                    )));
                }
            }
        }
        Ok(pins)
    }

    /// Keeps this server from deleting its copy of the image. `None` if it has no intact copy.
    pub(crate) async fn pin_if_local(&self, image: &Digest) -> Option<Pin> {
        let store = self.host.image_store()?;
        let image = image.clone();
        tokio::task::spawn_blocking(move || store.pin(&image)).await.ok()?.ok()
    }

    async fn pull_again(&self, release: &Release, image: &Digest) -> Result<Pin, Fault> {
        if [":nodectl-", ":source-"].iter().any(|tag| release.image_name.contains(tag)) {
            return Err(Fault::NotFound(
                "it was built here, so only a deploy of its source brings it back".into(),
            ));
        }

        let invalid = |error: nodectl_images::name::NameError| Fault::Invalid(error.to_string());
        let name = ImageName::parse(&release.image_name).map_err(invalid)?;
        let pinned = ImageName::parse(&format!("{}@{image}", name.repository())).map_err(invalid)?;
        let listed = release.spec.images.iter().find(|(_, variant)| *variant == image);
        let platform = listed.and_then(|(platform, _)| variants::parse(platform));
        let platform = platform.unwrap_or_else(Platform::of_this_machine);

        let scope = ImageScope::of_caller(release.app.tenant.clone());
        let progress = Progress::new().0;
        let pulled = self.pull_variant(&scope, &pinned, platform, &progress).await?;
        let (_, pin) = pulled.ok_or_else(|| Fault::NotFound(format!("{pinned} is for another platform")))?;

        let secured = self.host.secure(image, &progress).await;
        self.record_holders(&[(image.clone(), secured)]).await?;
        tracing::info!(name = %pinned, "pulled the image of an old release again");
        Ok(pin)
    }
}
