//! Keeps a volume from being mounted by two containers at once, whatever the scheduler has decided.
//! A volume that is marked as shared is exempt, and so is a task that is a guest.
//!
//! A container has a volume while its configuration in the run directory mounts it and its cgroup has a
//! process. Both outlive the node process and the shim, and every version has written them. A lock file
//! held by the shim would be released by the shim's death, which the container can survive.

use crate::cgroup::CgroupPath;
use crate::launch::{Mount, MountSource, Options};
use crate::rootfs::mounts::SHARED;
use crate::shim;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Long enough for a killed container to exit, and well within the life of an exclusive lease.
const PATIENCE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The volumes of containers that are being created and have no process yet, with the containers' names.
#[derive(Clone, Default)]
pub(super) struct VolumeLocks(Arc<Mutex<BTreeMap<PathBuf, String>>>);

/// Holds volumes until their container has a process.
pub(super) struct Guard {
    locks: VolumeLocks,
    volumes: Vec<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "its volume {volume} is still mounted by {holder}, and two writers would corrupt it; it can start once \
     that container has stopped"
)]
pub(super) struct InUse {
    volume: String,
    holder: String,
}

/// The part of a container's configuration that is read here.
#[derive(Deserialize)]
struct Existing {
    name: String,
    cgroup: CgroupPath,
    #[serde(default)]
    mounts: Vec<Mount>,
    #[serde(default)]
    options: Options,
}

impl VolumeLocks {
    /// Claims the volumes in `mounts` for the container `name`, waiting briefly for a holder to exit.
    ///
    /// # Errors
    /// Another container still has one of them.
    pub async fn acquire(&self, run_dir: &Path, name: &str, mounts: &[Mount]) -> Result<Guard, InUse> {
        let mut volumes = volumes_of(mounts);
        volumes.retain(|volume| !volume.join(SHARED).exists());
        if volumes.is_empty() {
            return Ok(Guard { locks: self.clone(), volumes });
        }

        let deadline = Instant::now() + PATIENCE;
        loop {
            match self.try_acquire(run_dir, name, &volumes).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    async fn try_acquire(&self, run_dir: &Path, name: &str, volumes: &[PathBuf]) -> Result<Guard, InUse> {
        // Claim before the search: a concurrent start releases its claim only once the search would find it.
        let guard = self.claim(name, volumes)?;

        let run_dir = run_dir.to_owned();
        let search = move || find_holder(&run_dir, &guard.volumes).map_or(Ok(guard), Err);
        tokio::task::spawn_blocking(search)
            .await
            .unwrap_or_else(|_| Err(InUse::new(&volumes[0], "another container")))
    }

    fn claim(&self, name: &str, volumes: &[PathBuf]) -> Result<Guard, InUse> {
        let mut starting = self.0.lock().expect("no panic while it is held");
        if let Some((volume, holder)) = volumes.iter().find_map(|volume| starting.get_key_value(volume)) {
            return Err(InUse::new(volume, holder));
        }

        starting.extend(volumes.iter().map(|volume| (volume.clone(), name.to_owned())));
        Ok(Guard { locks: self.clone(), volumes: volumes.to_vec() })
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut starting = self.locks.0.lock().expect("no panic while it is held");
        for volume in &self.volumes {
            starting.remove(volume);
        }
    }
}

impl InUse {
    fn new(volume: &Path, holder: &str) -> Self {
        let volume = volume.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Self { volume, holder: holder.to_owned() }
    }
}

/// Finds a container with a process that mounts one of `volumes`. Blocking.
fn find_holder(run_dir: &Path, volumes: &[PathBuf]) -> Option<InUse> {
    fs::read_dir(run_dir).ok()?.flatten().find_map(|entry| {
        let existing: Existing =
            serde_json::from_slice(&fs::read(entry.path().join(shim::ORDER)).ok()?).ok()?;
        let shared = volumes_of(&existing.mounts).into_iter().find(|volume| volumes.contains(volume))?;
        (!existing.options.is_guest && !existing.cgroup.pids().is_empty())
            .then(|| InUse::new(&shared, &existing.name))
    })
}

/// The volumes' real paths, since an earlier node process may have reached the data directory by a symlink.
fn volumes_of(mounts: &[Mount]) -> Vec<PathBuf> {
    let dirs = mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::Volume { folder: dir } => Some(dir),
        _ => None,
    });
    dirs.map(|dir| fs::canonicalize(dir).unwrap_or_else(|_| dir.clone())).collect()
}
