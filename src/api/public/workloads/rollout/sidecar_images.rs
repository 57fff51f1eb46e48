//! Pins the images of a spec's sidecars to their digests, as a deploy does with the app's own.

use super::viewer_plan;
use crate::{Api, Fault};
use nodectl_model::app::AppSpec;
use nodectl_model::ids::TenantName;

impl Api {
    /// Pulls the images that the cluster lacks. A name that `kept` has too keeps its digest from there.
    pub(super) async fn pin_sidecar_images(
        &self,
        tenant: &TenantName,
        spec: &mut AppSpec,
        kept: Option<&AppSpec>,
    ) -> Result<(), Fault> {
        if let Some(kept) = kept {
            spec.keep_sidecar_images(kept);
        }

        for name in spec.unpinned_sidecar_images() {
            match self.image_to_deploy(tenant, &name).await {
                Ok((_, record)) => spec.pin_sidecar_image(&name, &record),
                // It pulls nothing.
                Err(Fault::NotFound(_)) if viewer_plan::is_active() => {}
                Err(Fault::NotFound(cause)) => {
                    return Err(Fault::NotFound(format!("could not get the sidecar image {name}: {cause}")));
                }
                Err(other) => return Err(other),
            }
        }
        Ok(())
    }
}
