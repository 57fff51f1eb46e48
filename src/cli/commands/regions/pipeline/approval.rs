//! Reads and records approvals, which are image tags in the cluster of the deploy before them.

use super::Pipeline;
use super::image::Image;
use super::target::Target;
use nodectl_project::pipeline::tags::ApprovalTag;

pub struct Approval<'a> {
    record: ApprovalTag<'a, Target>,
    digest: &'a str,
}

impl<'a> Approval<'a> {
    /// The approval at `position`, for this image.
    pub fn new(pipeline: &'a Pipeline, position: usize, image: &'a Image) -> Self {
        let record = ApprovalTag::new(&pipeline.steps, position, &image.digest, pipeline.tenant.as_deref());
        Self { record, digest: &image.digest }
    }

    /// The deploy step whose cluster holds the record.
    pub fn holder(&self) -> &'a Target {
        self.record.holder
    }

    pub async fn is_passed(&self) -> anyhow::Result<bool> {
        let ApprovalTag { holder, tag, .. } = &self.record;
        Ok(holder.find_image(&holder.image_name(tag)).await?.is_some())
    }

    /// Replaces the step's earlier approval, so that going back to an old version needs a new one.
    pub async fn record(&self) -> anyhow::Result<()> {
        let ApprovalTag { holder, prefix, tag } = &self.record;
        holder.prune_tags(prefix, tag, 0).await?;
        holder.tag(self.digest, tag).await
    }
}
