//! Connects a node to `upgrade`: its health check, and the arguments that restart it.

use super::{Options, Part};
use crate::state::source::StateSource;
use crate::upgrade;
use nodectl_model::ids::NodeId;
use nodectl_proxy::Supervisor;
use std::ffi::OsString;
use std::time::Duration;

/// Two seconds of consecutive successes, so that a crash just after start is caught.
const HEALTHY_CHECKS: u32 = 8;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Completes once the node steadily reaches a quorum and its proxy serves a routing table.
///
/// # Errors
/// Other nodes keep the cluster below the feature floor.
pub(super) async fn healthy(
    state_source: &StateSource,
    node: NodeId,
    proxy: &Supervisor,
) -> anyhow::Result<()> {
    let mut successes = 0;
    while successes < HEALTHY_CHECKS {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let has_table = proxy.served().borrow().is_some();
        let is_healthy = has_table && proxy.stats().await.is_ok() && state_source.confirm(node).await.is_ok();
        successes = if is_healthy { successes + 1 } else { 0 };
    }

    let is_below_floor = match state_source {
        StateSource::Server(raft) => raft.view().state.is_below_floor(),
        StateSource::Worker(link) => link.is_below_floor().await,
    };
    anyhow::ensure!(!is_below_floor, upgrade::BelowFloor);
    Ok(())
}

/// Completes when the node should stop for an upgrade. A leader first waits for its successor.
pub(super) async fn restart_requested(state_source: &StateSource) {
    upgrade::wait_for_restart_request().await;
    if let Some(raft) = state_source.store() {
        let mut leadership = raft.leadership();
        let _ =
            tokio::time::timeout(LEADER_TRANSFER_TIMEOUT, leadership.wait_for(|now| !now.is_leader)).await;
    }
}

/// Replaces this process with the upgrade supervisor. Returns only on failure.
pub(super) fn exec_supervisor(options: &Options) -> anyhow::Error {
    anyhow::Error::new(upgrade::exec_supervisor(&options.data_dir, &arguments(options)))
        .context("could not start the upgrade")
}

/// Replaces this process with a new node on the same binary. Returns only on failure.
pub(super) fn restart(options: &Options) -> anyhow::Error {
    anyhow::Error::new(upgrade::exec_node(&arguments(options))).context("could not restart the node")
}

fn arguments(options: &Options) -> Vec<OsString> {
    match options.part {
        Part::Alone { .. } => std::env::args_os().skip(1).collect(),
        // The original command may be `join` or `restore`, which must not run twice.
        Part::Member => ["node".into(), "run".into(), "--data-dir".into(), options.data_dir.clone().into()]
            .into_iter()
            .chain(options.leave_running.then(|| "--leave-running".into()))
            .collect(),
    }
}
