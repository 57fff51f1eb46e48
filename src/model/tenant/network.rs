//! Network policy between apps.

use crate::model::ClusterState;
use crate::model::apply::Effects;
use crate::model::cluster::settings::SettingChange;

impl ClusterState {
    /// Marks the apps whose callers or egress depend on the settings in `changes`.
    pub(in crate::model) fn touch_policy_users(&self, _fx: &mut Effects<'_>, _changes: &[SettingChange]) {}
}
