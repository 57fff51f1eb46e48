//! Replaces a running node's binary, and returns to the old one if the new one is unhealthy.
//!
//! ```text
//! old node ──exec──▶ supervisor (old binary) ──healthy: install, exec──▶ new node
//!                      │ spawns              └─otherwise: exec─────────▶ old node
//!                      ▼
//!                    test run of the new binary, which exits once it is healthy
//! ```
//!
//! The process id never changes, so a service manager notices nothing. The installed file changes
//! only after a successful test run, so a crash at any point leaves a binary that works.
//! `service` takes the requests, `candidate` checks the file, and `supervisor` does the restart.
//! `reboot` restarts the whole machine instead.

mod candidate;
mod reboot;
mod service;
mod supervisor;

pub(crate) use reboot::uncordon_after_reboot;
pub(crate) use service::Service;
pub use supervisor::{SUPERVISOR_VERB, supervisor_main};
pub(crate) use supervisor::{exec_node, exec_supervisor, prepare_process};

use nodectl_model::cluster::features::{self, FLOOR, FLOOR_ADVICE};
use nodectl_runtime::SealedExe;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use tokio::sync::watch;

// These variables and files are the interface between an old and a new binary: never rename them.
/// Set in a test run, to the version being replaced.
const TEST_RUN: &str = "NODECTL_UPGRADE_FROM";
/// Set in the node that follows the supervisor: the reason for a rollback, or empty.
const FAILURE: &str = "NODECTL_UPGRADE_FAILURE";

fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("upgrade")
}

fn healthy_marker(data_dir: &Path) -> PathBuf {
    directory(data_dir).join("healthy")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting,
    Running,
    Restarting,
}

/// Global because it describes the process, which has one binary.
static PHASE: LazyLock<watch::Sender<Phase>> = LazyLock::new(|| watch::Sender::new(Phase::Starting));

/// Marks the node as started, and completes when it is asked to restart on the staged binary.
pub(crate) async fn wait_for_restart_request() {
    PHASE.send_replace(Phase::Running);
    let _ = PHASE.subscribe().wait_for(|phase| *phase == Phase::Restarting).await;
}

/// Whether this process only tests a new binary.
pub(crate) fn is_test_run() -> bool {
    std::env::var_os(TEST_RUN).is_some()
}

/// The failure of a test run on a cluster below the feature floor. The old binary then returns.
#[derive(Debug, thiserror::Error)]
#[error("the cluster is below feature level {FLOOR}, and {FLOOR_ADVICE}")]
pub(crate) struct BelowFloor;

/// Fails a test run that would replace a version below the floor. That needs no look at the cluster, so it can come
/// before the node has touched its data or its proxy.
pub(crate) fn check_replaced_version() -> Result<(), BelowFloor> {
    if features::supported_by(&reported_version()) < FLOOR { Err(BelowFloor) } else { Ok(()) }
}

/// The program for the proxy and the shims. A test run is a copy in memory, which the proxy that it starts would
/// pin until the next upgrade, so it gives them the staged file.
pub(crate) fn program_for_children(data_dir: &Path) -> std::io::Result<SealedExe> {
    if is_test_run() {
        let staged = candidate::activated(data_dir);
        let executable = std::fs::set_permissions(&staged, std::fs::Permissions::from_mode(0o755));
        match executable.and_then(|()| SealedExe::mount_of_twin(&staged)) {
            Ok(program) => return Ok(program),
            Err(error) => tracing::info!(%error, "the new proxy runs from a copy in memory"),
        }
    }
    SealedExe::of_self()
}

/// Tells the supervisor that the test run succeeded.
pub(crate) fn report_healthy(data_dir: &Path) -> std::io::Result<()> {
    std::fs::write(healthy_marker(data_dir), "")
}

/// The version to register. A test run reports the old one, so that the feature level cannot rise
/// while this node may still roll back.
pub(crate) fn reported_version() -> String {
    std::env::var(TEST_RUN).unwrap_or_else(|_| env!("CARGO_PKG_VERSION").to_owned())
}
