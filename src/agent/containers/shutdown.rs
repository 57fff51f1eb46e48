//! Stops the instances of a host that is shutting down.

use super::{Host, WatchedContainer};
use crate::Gate;
use std::time::Duration;

impl Host {
    /// Takes every running instance out of routing, waits for its requests, and stops it by its own policy.
    /// The agent must have ended, or it would restart them.
    pub async fn drain_and_stop(&self, gate: &impl Gate, drain: Duration) {
        let stops = self.watched().into_iter().map(|watched| async move {
            let container = &watched.container;
            gate.close(container.instance(), container.attempt(), drain.max(container.stop_grace())).await;
            self.run_pre_stop(&watched, None).await;
            watched.stop(None, None).await;
        });
        futures_util::future::join_all(stops).await;
        self.stop_all_groups().await;
    }

    fn watched(&self) -> Vec<WatchedContainer> {
        self.running.lock().expect("no panic while it is held").values().cloned().collect()
    }
}
