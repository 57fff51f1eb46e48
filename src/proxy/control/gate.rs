//! Closes an instance's gate on all workers.
//!
//! A browser requests a page's assets after it has received the page, and another release may lack them. So the gate
//! closes in two stages, with a grace period for assets between them.

use super::wire::{self, EndlessStreams};
use crate::worker::{GateStage, Handle, ToWorker};
use futures_util::future::join_all;
use nodectl_model::ids::InstanceId;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Refuses new requests at once. The future ends when nothing is in flight, or the drain times out.
pub fn close(workers: Vec<Handle>, gate: wire::CloseGate) -> impl Future<Output = wire::GateClosed> {
    let is_urgent = gate.drain_ms == 0 || gate.streams() != EndlessStreams::Await;
    let first_stage =
        close_stage(&workers, &gate, if is_urgent { GateStage::All } else { GateStage::AllButAssets });

    async move {
        let drained = timeout(Duration::from_millis(gate.drain_ms), async {
            first_stage.await;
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

/// Tells the workers at once. The future waits for the end of the stage.
fn close_stage(
    workers: &[Handle],
    gate: &wire::CloseGate,
    stage: GateStage,
) -> impl Future<Output = ()> + use<> {
    let key = (InstanceId(gate.instance), gate.attempt);
    let mut replies = Vec::new();
    for worker in workers {
        let (closed, reply) = oneshot::channel();
        worker.send(ToWorker::CloseGate { key, stage, streams: gate.streams(), closed });
        replies.push(reply);
    }
    async {
        join_all(replies).await;
    }
}
