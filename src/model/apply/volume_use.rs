//! Protects a volume that has no instance at the moment, but whose app will start one by itself: because it is
//! asleep, is scheduled to zero, or is between two instances. `volumes.rs` finds the instances that exist.

use crate::app::volume::{SHARED_SLOT, VolumeKey};
use crate::app::{App, ProcessSpec};
use crate::cluster::features::LEVEL_8;
use crate::cluster::node::Node;
use crate::command::Rejection;
use crate::ids::{AppKey, ProcessName};
use crate::instance::Desired;
use crate::state::ClusterState;

impl ClusterState {
    /// Call before deleting or replacing a volume. A stranded one passes, because its app cannot start on it.
    ///
    /// # Errors
    /// An app that is not stopped mounts the volume.
    pub fn check_no_app_mounts(&self, key: &VolumeKey) -> Result<(), Rejection> {
        let user = self.possible_user(key).filter(|_| self.feature_level >= LEVEL_8);
        let Some((app, process)) = user else { return Ok(()) };
        Err(Rejection::Conflict(format!(
            "volume {key} is in use by {app}/{process}.{}, which may start at any time: run `nodectl app stop {app}` first",
            key.slot
        )))
    }

    /// A process that mounts the volume, and that can get an instance at any time.
    pub fn possible_user(&self, key: &VolumeKey) -> Option<(AppKey, ProcessName)> {
        let node = self.nodes.get(&self.volumes.get(key)?.node)?;
        self.apps_of(&key.app.tenant).filter(|app| !app.stopped).find_map(|app| {
            let mut processes = self.current_releases(app).flat_map(|release| &release.spec.processes);
            let (name, _) = processes.find(|(name, process)| {
                process.mounts_volume(&app.key, key.slot, key)
                    && self.may_start(app, name, process, key.slot, node)
            })?;
            Some((app.key.clone(), name.clone()))
        })
    }

    /// Whether the process can get an instance in `slot`, whose volume is on `node`, without a user's command.
    fn may_start(
        &self,
        app: &App,
        name: &ProcessName,
        process: &ProcessSpec,
        slot: u32,
        node: &Node,
    ) -> bool {
        if process.once {
            return slot == SHARED_SLOT;
        }
        if !process.placement.extent.follows_nodes() {
            return slot <= app.scale.get(name).copied().unwrap_or_else(|| highest_count(process));
        }

        let has_other_slot = self.instances_on(node.id).any(|it| {
            it.app == app.key && it.process == *name && it.slot != slot && it.desired == Desired::Run
        });
        !node.draining && !has_other_slot
    }
}

/// The most instances that autoscaling or a schedule can bring about.
fn highest_count(process: &ProcessSpec) -> u32 {
    let scheduled = process.schedule.iter().map(|window| process.limits_in(Some(window)).max);
    scheduled.fold(process.limits_in(None).max, u32::max)
}
