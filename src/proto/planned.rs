//! Carries the choices of a plan into its deploy.

use crate::v1::deploy_request::Source;
use crate::v1::{DeployRequest, PlanReply, TagPolicy};

impl DeployRequest {
    /// Deploys the image of `plan`, without asking its registry again.
    pub fn use_planned_image(&mut self, plan: &PlanReply) {
        self.set_tag_policy(TagPolicy::Stored);
        self.keeps_digest |= plan.keeps_digest;
    }

    /// Whether it plans source that was not built.
    pub fn is_unbuilt(&self) -> bool {
        self.image_override.as_deref() == Some(crate::UNBUILT_IMAGE)
            || matches!(&self.source, Some(Source::Image(it)) if it.image == crate::UNBUILT_IMAGE)
    }
}
