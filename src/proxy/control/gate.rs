//! Closes an instance's gate on all workers.
//!
//! A browser requests a page's assets after it has received the page, and another release may lack them. So the gate
//! closes in two stages, with a grace period for assets between them.

use super::wire::{self, EndlessStreams};
use crate::worker::{GateStage, Handle, ToWorker};
use futures_util::future::join_all;
use nodectl_model::ids::InstanceId;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::{sleep_until, timeout};

/// Several round trips of a slow mobile connection. Each step of a deploy under traffic may take this much longer.
const ASSET_GRACE: Duration = Duration::from_secs(3);

/// Refuses new requests at once. The future ends when nothing is in flight, or the drain times out.
pub fn close(workers: Vec<Handle>, gate: wire::CloseGate) -> impl Future<Output = wire::GateClosed> {
    let is_urgent = gate.drain_ms == 0 || gate.streams() != EndlessStreams::Await;
    let first_stage =
        close_stage(&workers, &gate, if is_urgent { GateStage::All } else { GateStage::AllButAssets });

    async move {
        let drained = timeout(Duration::from_millis(gate.drain_ms), async {
            if let Some(last_page) = first_stage.await.filter(|_| !is_urgent) {
                sleep_until((last_page + ASSET_GRACE).into()).await;
            }
            close_stage(&workers, &gate, GateStage::All).await;
        });

        let mut in_flight = 0;
        if drained.await.is_err() {
            drop(close_stage(&workers, &gate, GateStage::All));
            for worker in &workers {
                let (reply, count) = oneshot::channel();
                let instance = InstanceId(gate.instance);
                worker.send(ToWorker::InFlight { instance, attempt: gate.attempt, reply });
                in_flight += count.await.unwrap_or(0);
            }
        }
        wire::GateClosed { request: gate.request, in_flight }
    }
}

/// Tells the workers at once. The future waits for their requests, and returns the end of the last page.
fn close_stage(
    workers: &[Handle],
    gate: &wire::CloseGate,
    stage: GateStage,
) -> impl Future<Output = Option<Instant>> + use<> {
    let key = (InstanceId(gate.instance), gate.attempt);
    let mut replies = Vec::new();
    for worker in workers {
        let (closed, reply) = oneshot::channel();
        worker.send(ToWorker::CloseGate { key, stage, streams: gate.streams(), closed });
        replies.push(reply);
    }
    async { join_all(replies).await.into_iter().flatten().flatten().max() }
}
