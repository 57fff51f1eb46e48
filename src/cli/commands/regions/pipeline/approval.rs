//! Approvals. A passed one is recorded as an image tag in the cluster of the deploy before it,
//! which is known to be reachable at that moment, unlike the cluster after it.

use super::image::Image;
use super::target::Target;
use super::{Pipeline, Step, fingerprint};

pub struct Approval<'a> {
    /// The deploy step whose cluster holds the record.
    pub holder: &'a Target,
    /// The start of the tags of this step, for any version.
    prefix: String,
    tag: String,
    digest: &'a str,
}

impl<'a> Approval<'a> {
    /// The approval at `position`. It covers this image and the manifests of all later steps.
    pub fn new(pipeline: &'a Pipeline, position: usize, image: &'a Image) -> Self {
        let (before, after) = pipeline.steps.split_at(position);
        let holder = before.iter().rev().find_map(Step::target).unwrap_or_else(|| pipeline.first());
        let mut hasher = blake3::Hasher::new();
        hasher.update(image.digest.as_bytes());
        for target in after.iter().filter_map(Step::target) {
            let tenant = target.destination.tenant.as_deref().or(target.client.given_tenant());
            for part in [&*target.destination.context, tenant.unwrap_or_default(), &*target.flat_manifest()] {
                hasher.update(blake3::hash(part.as_bytes()).as_bytes());
            }
        }
        // Sorts after the image's own tag: a release is named after the first name of its digest.
        let prefix = format!("pipeline.approved.{}.", pipeline.steps[position].name());
        let tag = format!("{prefix}{}", fingerprint::shorten(hasher.finalize()));
        Self { holder, prefix, tag, digest: &image.digest }
    }

    pub async fn is_passed(&self) -> anyhow::Result<bool> {
        Ok(self.holder.find_image(&self.holder.image_name(&self.tag)).await?.is_some())
    }

    /// Replaces the step's earlier approval, so that going back to an old version needs a new one.
    pub async fn record(&self) -> anyhow::Result<()> {
        self.holder.prune_tags(&self.prefix, &self.tag, 0).await?;
        self.holder.tag(self.digest, &self.tag).await
    }
}
