//! The delays that the node imposes on a container: CPU throttling, and pauses for backups.

use super::Host;
use nodectl_model::ids::InstanceId;
use std::time::Instant;

#[doc(hidden)]
impl Host {
    /// The time for which the CPU limit has held back a running container.
    pub fn throttled_us(&self, instance: InstanceId, attempt: u32) -> Option<u64> {
        let running = self.running.lock().expect("no panic while it is held");
        let container = running.get(&(instance, attempt))?.container.clone();
        drop(running);
        container.throttled_us()
    }

    pub fn was_paused_since(&self, instance: InstanceId, since: Instant) -> bool {
        self.pauses.end(instance).is_some_and(|end| end > since)
    }
}
