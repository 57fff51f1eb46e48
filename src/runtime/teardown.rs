//! Stops and removes the containers that a node process has left running.

use crate::cgroup::{self, CgroupPath};
use crate::host::ids::Pool;
use crate::launch::ContainerConfig;
use crate::manager::{Config, Error, io_error};
use crate::rootfs::remove::remove_all;
use crate::shim::protocol::{self, Request, Verb};
use crate::shim::{self, spawn};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;

/// The time for killed processes to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Stops all containers at once, and then all sidecars, each with its own signal and grace period. Then kills every
/// process that remains in the node's cgroups, and removes the cgroups, writable layers and id ranges. Idempotent.
///
/// The caller must hold the lock of the data directory.
///
/// # Errors
/// A process cannot be killed, or a directory cannot be removed.
pub async fn remove_containers(config: &Config) -> Result<(), Error> {
    let entries = fs::read_dir(&config.run_dir).into_iter().flatten().flatten();
    let (sidecars, others): (Vec<_>, Vec<_>) =
        entries.map(|entry| entry.path()).partition(|dir| is_sidecar(dir));
    for dirs in [others, sidecars] {
        let stops: JoinSet<_> = dirs.into_iter().map(stop).collect();
        stops.join_all().await;
    }

    let layout = cgroup::layout().map_err(Error::NoControlGroups)?;
    let base = CgroupPath { layout, path: config.cgroup_path() };
    base.destroy_tree(KILL_TIMEOUT).map_err(io_error("remove the control group", Path::new(&base.path)))?;

    let ids = Pool::open(config.id_pool_dir.clone(), config.id_base, &config.tag);
    ids.map_err(io_error("open", &config.id_pool_dir))?.sweep(|_| false);
    for dir in [&config.data_dir.join("scratch"), &config.run_dir] {
        remove_all(dir).map_err(io_error("remove", dir))?;
    }
    Ok(())
}

/// A run directory is named `instance.attempt`.
fn is_sidecar(dir: &Path) -> bool {
    let attempt = dir.extension().and_then(|attempt| attempt.to_str()?.parse::<u32>().ok());
    attempt.is_some_and(|attempt| attempt >= crate::group::FIRST_SIDECAR_ATTEMPT)
}

/// Returns when the shim has exited; `None` if it does not respond.
async fn stop(dir: PathBuf) -> Option<()> {
    let config: ContainerConfig = serde_json::from_slice(&fs::read(dir.join(shim::ORDER)).ok()?).ok()?;
    let (mut socket, ..) = spawn::connect(&dir).await?;

    // A held container could not handle its stop signal.
    config.cgroup.thaw();
    let stop = protocol::Stop { signal: config.stop_signal, grace_ms: config.stop_grace_ms };
    socket.write_all(&protocol::frame(&Request { id: 2, verb: Some(Verb::Stop(stop)) })).await.ok()?;

    let timeout = Duration::from_millis(config.stop_grace_ms) + KILL_TIMEOUT;
    let mut replies = tokio::io::sink();
    tokio::time::timeout(timeout, tokio::io::copy(&mut socket, &mut replies)).await.ok().map(drop)
}
