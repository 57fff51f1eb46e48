//! Connects the agent to the proxy's gate, so that an instance leaves routing before it is stopped.

use nodectl_agent::Gate;
use nodectl_model::ids::InstanceId;
use nodectl_proxy::Supervisor;
use std::sync::Arc;
use std::time::Duration;

pub struct ProxyGate(pub Arc<Supervisor>);

impl Gate for ProxyGate {
    async fn close(&self, instance: InstanceId, attempt: u32, drain: Duration) {
        // Without a proxy, no requests are in flight.
        if let Err(error) = self.0.close_gate(instance, attempt, drain).await {
            tracing::debug!(%error, %instance, "could not close the traffic gate");
        }
    }

    async fn has_requests(&self, instance: InstanceId, attempt: u32) -> Option<bool> {
        let stats = self.0.stats().await.ok()?;
        Some(stats.instances.get(&(instance, attempt))?.in_flight > 0)
    }

    async fn has_streamed(&self, instance: InstanceId, attempt: u32, period: Duration) -> bool {
        // Without a proxy, no response is in flight.
        self.0.has_streamed(instance, attempt, period).await.unwrap_or(false)
    }
}
