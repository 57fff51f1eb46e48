//! The inputs of the node's usage report: the containers, and their pauses for backups.

use super::Host;
use nodectl_model::ids::InstanceId;
use std::time::Instant;

impl Host {
    /// The running containers, by instance and attempt, for a caller that reads only some of their counters.
    pub fn running_containers(&self) -> Vec<((InstanceId, u32), nodectl_runtime::Container)> {
        let running = self.running.lock().expect("no panic while it is held");
        running.iter().map(|(key, watched)| (*key, watched.container.clone())).collect()
    }

    pub fn was_paused_since(&self, instance: InstanceId, since: Instant) -> bool {
        self.pauses.end(instance).is_some_and(|end| end > since)
    }
}
