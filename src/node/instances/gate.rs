//! Connects the agent to the proxy's gate, so that an instance leaves routing before it is stopped.

use crate::network::direct::DirectPaths;
use crate::run::Context;
use nodectl_agent::Gate;
use nodectl_model::ids::InstanceId;
use nodectl_proxy::Supervisor;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct ProxyGate {
    proxy: Arc<Supervisor>,
    direct: Arc<DirectPaths>,
}

impl ProxyGate {
    pub fn new(context: &Context) -> Self {
        Self { proxy: context.supervisor.clone(), direct: context.direct.clone() }
    }
}

impl Gate for ProxyGate {
    async fn close(&self, instance: InstanceId, attempt: u32, drain: Duration) {
        let key = format!("{instance}.{attempt}");
        let (closed, ()) =
            tokio::join!(self.proxy.close_gate(instance, attempt, drain), self.direct.drain(&key, drain));
        // Without a proxy, no requests are in flight.
        if let Err(error) = closed {
            tracing::debug!(%error, %instance, "could not close the traffic gate");
        }
    }

    async fn has_requests(&self, instance: InstanceId, attempt: u32) -> Option<bool> {
        let stats = self.proxy.stats().await.ok()?;
        Some(stats.instances.get(&(instance, attempt))?.in_flight > 0)
    }

    async fn has_streamed(&self, instance: InstanceId, attempt: u32, period: Duration) -> bool {
        // Without a proxy, no response is in flight.
        self.proxy.has_streamed(instance, attempt, period).await.unwrap_or(false)
    }
}
