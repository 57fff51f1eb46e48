//! Recognizes an update that lacks only the room to run its old and new instances side by side.

use super::refusal::{Refusal, Remedy};
use nodectl_model::ClusterState;
use nodectl_model::cluster::features::LEVEL_5;
use nodectl_model::ids::{AppKey, ProcessName, ReleaseNumber};
use nodectl_model::instance::Desired;
use nodectl_model::resources::Resources;

/// The advice for an update of which [`Refusal::fits_in_place`] is true.
pub const RECREATE_ADVICE: &str =
    "strategy = \"recreate\" under [deploy] makes room by stopping the old instances first";

impl Refusal {
    /// Whether an instance of `release` would fit once the process's instances of other releases have stopped.
    pub fn fits_in_place(
        &self,
        state: &ClusterState,
        app: &AppKey,
        process: &ProcessName,
        release: ReleaseNumber,
    ) -> bool {
        let Remedy::Free { on, more } = &self.remedy else { return false };
        let freed = state
            .instances_of(app)
            .filter(|i| i.process == *process && i.release != release && i.desired == Desired::Run)
            .filter(|i| state.nodes.get(&i.node).is_some_and(|node| node.name == *on))
            .fold(Resources::default(), |sum, i| sum.saturating_add(state.need_of(i)));
        // From level 5, a rolling update stops an old instance by itself wherever that helps.
        state.feature_level < LEVEL_5 && !self.bound && more.saturating_sub(freed) == Resources::default()
    }
}
