//! Measures the disk space that sized volumes may reserve: the free space, and what they already use.
//!
//! Copies for standbys and moves, the trash and the volumes of stopped apps count as capacity too, since they may
//! hold a sized volume's data. The figure falls only when the node restarts, so a deploy that fits keeps fitting.

use super::ledger::written_volumes;
use super::walk;
use crate::containers::Host;
use nodectl_base::clock;
use nodectl_model::project::Assignments;
use nodectl_runtime::volumes::{DiskSpace, Volumes};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The volumes are measured again when the free space has grown by this fraction of the capacity.
const GROWTH_DIVISOR: u64 = 20;
/// A measurement visits every file, so the next one waits this many times as long as it took.
const REST_FACTOR: u32 = 20;

pub(super) async fn keep(host: Host, mut views: watch::Receiver<Assignments>) {
    if views.wait_for(|view| view.version.incarnation > 0).await.is_err() {
        return;
    }

    let mut capacity_bytes = 0;
    let mut least_free_bytes: Option<u64> = None;
    loop {
        let volumes = host.volumes().clone();
        let free = free_bytes(volumes.data_dir()).saturating_add(free_bytes(volumes.directory()));
        if least_free_bytes.is_none_or(|least| free.saturating_sub(least) > capacity_bytes / GROWTH_DIVISOR) {
            let started = Instant::now();
            let mounted = mounted_volumes(&volumes, &views.borrow());
            let Ok(bytes) = tokio::task::spawn_blocking(move || measure(&volumes, &mounted)).await else {
                return;
            };

            capacity_bytes = capacity_bytes.max(bytes);
            host.disk().lock().capacity_bytes = Some(capacity_bytes);
            least_free_bytes = Some(free);
            tokio::time::sleep(started.elapsed() * REST_FACTOR).await;
        }
        least_free_bytes = least_free_bytes.min(Some(free));
        clock::tick(CHECK_INTERVAL).await;
    }
}

/// The directory of each volume that an instance writes to, with its `size`.
fn mounted_volumes(volumes: &Volumes, view: &Assignments) -> BTreeMap<PathBuf, Option<u64>> {
    view.instances.iter().flat_map(written_volumes).map(|(key, size)| (volumes.folder(key), size)).collect()
}

fn measure(volumes: &Volumes, mounted: &BTreeMap<PathBuf, Option<u64>>) -> u64 {
    let used_bytes =
        |directory: &Path, skipped: &[PathBuf]| walk::measure(directory, skipped, usize::MAX).0.bytes;
    let mut bytes = used_bytes(volumes.directory(), &mounted.keys().cloned().collect::<Vec<_>>());
    let mut reserved_bytes: u64 = 0;
    for (directory, size_bytes) in mounted {
        let Some(size_bytes) = *size_bytes else { continue };
        bytes += used_bytes(directory, &[]).min(size_bytes);
        reserved_bytes = reserved_bytes.saturating_add(size_bytes);
    }

    // The volumes may have a disk of their own.
    (bytes + free_bytes(volumes.directory())).max(free_bytes(volumes.data_dir())).max(reserved_bytes)
}

/// Zero for the directory of the volumes, until the first one is created.
fn free_bytes(path: &Path) -> u64 {
    DiskSpace::of(path).map_or(0, |space| space.free_bytes)
}
