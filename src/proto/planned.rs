//! Carries the choices of a plan into its deploy.

use crate::v1::{DeployRequest, PlanReply, TagPolicy};

impl DeployRequest {
    /// Deploys the image of `plan`, without asking its registry again.
    pub fn use_planned_image(&mut self, plan: &PlanReply) {
        self.set_tag_policy(TagPolicy::Stored);
        self.keeps_digest |= plan.keeps_digest;
    }
}
