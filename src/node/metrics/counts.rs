//! Sends per-release proxy counters with heartbeats and records them in the leader's ledger.

use crate::api::Heartbeats;
use crate::background::{Policy, Tasks};
use crate::controller::counts::Ledger;
use crate::model::ids::NodeId;
use crate::model::routes::counted::Sums;
use crate::proxy::Supervisor;
use crate::raft;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Matches the heartbeat interval on a LAN.
const EVERY: Duration = Duration::from_millis(500);

/// The latest counters of this node's proxy.
pub type LocalCounters = watch::Sender<Sums>;

/// Keeps `own` up to date and, on the leader, also the ledger.
pub fn spawn(
    tasks: &mut Tasks,
    node: NodeId,
    supervisor: Arc<Supervisor>,
    own: Arc<LocalCounters>,
    server: Option<(raft::Handle, Heartbeats, Ledger)>,
) {
    let stop = tasks.shutdown.clone();
    let work = async move {
        loop {
            tokio::time::sleep(EVERY).await;
            // Keep the previous counters if the proxy does not respond.
            if let Ok(sums) = supervisor.counted().await {
                own.send_if_modified(|held| std::mem::replace(held, sums) != *held);
            }
            let Some((raft, heartbeats, ledger)) = &server else { continue };
            let heard = heartbeats.take_counted();
            if raft.leadership().borrow().is_leader {
                let now = raft.now();
                heard.iter().for_each(|(node, sums)| ledger.record(*node, sums, now));
                ledger.record(node, &own.borrow(), now);
            } else {
                ledger.clear();
            }
        }
    };
    tasks.spawn("counts", Policy::Essential, async move {
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            () = work => Ok(()),
        }
    });
}
