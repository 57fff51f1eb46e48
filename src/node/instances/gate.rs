//! Connects the agent to the proxy's gate, so that an instance leaves routing before it is stopped.

use crate::network::direct::DirectPaths;
use crate::run::Context;
use nodectl_agent::Gate;
use nodectl_model::ids::{InstanceId, ProcessKey};
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::counted::Unanswered;
use nodectl_proxy::{EndlessStreams, Supervisor};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// All instances share one query of the proxy for this long.
const UNANSWERED_FRESH: Duration = Duration::from_secs(2);

#[derive(Default)]
struct UnansweredCache {
    read_at: Option<Instant>,
    attempts: BTreeMap<(InstanceId, u32), Unanswered>,
}

pub(crate) struct ProxyGate {
    proxy: Arc<Supervisor>,
    direct: Option<Arc<DirectPaths>>,
    /// Locked during a query, so that other callers wait for its result.
    unanswered: Mutex<UnansweredCache>,
}

impl ProxyGate {
    pub fn new(context: &Context) -> Self {
        Self {
            proxy: context.supervisor.clone(),
            direct: context.direct.clone(),
            unanswered: Mutex::default(),
        }
    }

    async fn close_with(&self, instance: InstanceId, attempt: u32, drain: Duration, streams: EndlessStreams) {
        let key = format!("{instance}.{attempt}");
        // A task, because the agent may cancel this call, and updates of the paths must stay in order.
        let direct = self.direct.clone();
        let steering = nodectl_base::background::spawn(async move {
            if let Some(direct) = direct {
                direct.drain(&key, drain).await;
            }
        });
        let (closed, _) =
            tokio::join!(self.proxy.close_gate_with(instance, attempt, drain, streams), steering);
        // Without a proxy, no requests are in flight.
        if let Err(error) = closed {
            tracing::debug!(%error, %instance, "could not close the traffic gate");
        }
    }
}

impl Gate for ProxyGate {
    async fn close(&self, instance: InstanceId, attempt: u32, drain: Duration) {
        self.close_with(instance, attempt, drain, EndlessStreams::Await).await;
    }

    async fn close_ignoring_streams(&self, instance: InstanceId, attempt: u32, drain: Duration) {
        self.close_with(instance, attempt, drain, EndlessStreams::Ignore).await;
    }

    async fn end_streams(&self, instance: InstanceId, attempt: u32) {
        self.close_with(instance, attempt, Duration::ZERO, EndlessStreams::End).await;
    }

    async fn until_unserved(&self, process: &ProcessKey) {
        let is_unserved = |table: &RoutingTable| {
            !table.internal.contains_key(&process.app)
                || table.services.get(process).is_some_and(|it| it.leaving)
        };
        // The supervisor holds the sender, so the channel stays open.
        let _ = self.proxy.tables().wait_for(|table| table.as_deref().is_some_and(is_unserved)).await;
    }

    async fn has_requests(&self, instance: InstanceId, attempt: u32) -> Option<bool> {
        let stats = self.proxy.stats().await.ok()?;
        Some(stats.instances.get(&(instance, attempt))?.in_flight > 0)
    }

    async fn unanswered(&self, instance: InstanceId, attempt: u32) -> Option<Unanswered> {
        let mut cache = self.unanswered.lock().await;
        if cache.read_at.is_none_or(|at| at.elapsed() >= UNANSWERED_FRESH) {
            // Without a proxy, no request waits.
            cache.attempts = self.proxy.unanswered().await.unwrap_or_default().into_iter().collect();
            cache.read_at = Some(Instant::now());
        }
        cache.attempts.get(&(instance, attempt)).copied()
    }

    async fn has_streamed(&self, instance: InstanceId, attempt: u32, period: Duration) -> bool {
        // Without a proxy, no response is in flight.
        self.proxy.has_streamed(instance, attempt, period).await.unwrap_or(false)
    }
}
