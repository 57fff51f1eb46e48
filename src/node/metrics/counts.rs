//! Sends per-release proxy counters with heartbeats and records them in the leader's ledger.

use nodectl_base::background::{Policy, Tasks};
use nodectl_base::rest;
use nodectl_controller::counts::Ledger;
use nodectl_controller::nodes::{Heartbeats, record_counts};
use nodectl_model::ids::NodeId;
use nodectl_model::routes::counted::Sums;
use nodectl_proxy::Supervisor;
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
    server: Option<(nodectl_raft::Handle, Heartbeats, Ledger)>,
) {
    let work = async move {
        loop {
            rest::poll(EVERY).await;
            // Keep the previous counters if the proxy does not respond.
            if let Ok(sums) = supervisor.counted().await {
                own.send_if_modified(|held| std::mem::replace(held, sums) != *held);
            }
            if let Some((raft, heartbeats, ledger)) = &server {
                record_counts(raft, heartbeats, ledger, node, &own.borrow());
            }
        }
    };
    tasks.spawn_until_shutdown("counts", Policy::Essential, work);
}
