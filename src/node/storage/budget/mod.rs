//! Keeps space free on the disk of the data directory. Start at [`Budget::free_tiers`].
//!
//! `policy` decides when to delete which kind of data, `images` deletes images in agreement with the cluster, and
//! `usage` measures the disk for `node show`. Space is freed periodically, and before each large write.

mod images;
mod policy;
mod usage;

use crate::run::Context;
use crate::serve::local_host::RecentImages;
use images::Collector;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_build::cache::LazyCache;
use nodectl_controller::history;
use nodectl_images::{Reclaim, Store};
use nodectl_logs::Archive;
use nodectl_model::resources::Bytes;
use nodectl_proto::v1::{BackupJob, backup_job::Operation, database_job::Work};
use nodectl_runtime::volumes::Volumes;
use policy::{Disk, Tier};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a pass that could not free enough, since each pass reads every image's manifest.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// An image is deleted once it has been unneeded for this long.
const SWEEP_INTERVAL: Duration = Duration::from_mins(2);
const DEV_SWEEP_INTERVAL: Duration = Duration::from_secs(15);
/// A tier is deleted in about this many steps, so that little more goes than is necessary.
const STEPS: usize = 8;
const SHRUNK_HISTORY_MS: u64 = 7 * 24 * history::HOUR_MS;
/// Shrinking the history rewrites every series, and gains little until more of it has aged.
const HISTORY_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The stores that share the disk with the images and the build cache.
pub(crate) struct Stores {
    pub volumes: Volumes,
    pub logs: Arc<Archive>,
    pub history: Option<Arc<history::Store>>,
}

pub struct Budget {
    pub cache: Arc<LazyCache>,
    data_dir: PathBuf,
    images: Collector,
    stores: Stores,
    history_shrunk_at: Mutex<Option<Instant>>,
    /// Held during a pass. Concurrent passes would each free the same amount.
    freeing: Mutex<()>,
    last_usage: Mutex<Option<usage::Measurement>>,
}

impl Budget {
    /// Creates the budget, and has `store` consult it before it writes.
    pub(crate) fn new(context: &Context, store: &Store, fresh: RecentImages, stores: Stores) -> Arc<Self> {
        let budget = Arc::new(Self {
            cache: Arc::new(LazyCache::in_data_dir(&context.data_dir)),
            data_dir: context.data_dir.clone(),
            images: Collector::new(context, store.clone(), fresh),
            stores,
            history_shrunk_at: Mutex::default(),
            freeing: Mutex::default(),
            last_usage: Mutex::default(),
        });
        store.set_reclaimer(Arc::<Self>::downgrade(&budget));
        budget
    }

    /// Under `dev`, every save is a release.
    pub(crate) fn spawn(self: Arc<Self>, tasks: &mut Tasks, is_dev: bool) {
        tasks.spawn_until_shutdown("image sweep", Policy::Essential, self.clone().sweep_images(is_dev));
        tasks.spawn_until_shutdown("disk budget", Policy::Essential, self.run());
    }

    /// Makes room for a write whose size is not known in advance.
    pub(crate) async fn make_room_for_restore(self: &Arc<Self>) {
        if let Ok(disk) = self.disk() {
            self.free_in_background(disk.unknown_write_bytes()).await;
        }
    }

    async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        let volumes = &self.stores.volumes;
        let mut retry_at = Instant::now();
        loop {
            let is_low = volumes.is_low_on_space(false);
            if Instant::now() >= retry_at || (is_low && !volumes.may_empty_trash()) {
                self.free_in_background(0).await;
                if self.is_short(0) {
                    retry_at = Instant::now() + RETRY_INTERVAL;
                }
            }
            // The agent deletes from the trash, since it knows which volumes only a person may delete.
            volumes.allow_emptying_trash(is_low && volumes.is_low_on_space(false));
            clock::tick(CHECK_INTERVAL).await;
        }
    }

    async fn sweep_images(self: Arc<Self>, is_dev: bool) -> anyhow::Result<()> {
        let mut suspects = BTreeSet::new();
        loop {
            clock::tick(if is_dev { DEV_SWEEP_INTERVAL } else { SWEEP_INTERVAL }).await;
            let budget = self.clone();
            let sweep = move || {
                let _freeing = budget.freeing.lock().unwrap_or_else(PoisonError::into_inner);
                let old = if is_dev { budget.images.delete_old_builds() } else { Ok(0) };
                match old.and_then(|bytes| Ok(bytes + budget.images.sweep(&mut suspects)?)) {
                    Ok(0) => {}
                    Ok(bytes) => tracing::debug!("freed {} of unneeded images", Bytes(bytes)),
                    Err(error) => tracing::info!("could not delete unneeded images yet: {error:#}"),
                }
                suspects
            };
            suspects = tokio::task::spawn_blocking(sweep).await?;
        }
    }

    async fn free_in_background(self: &Arc<Self>, write_bytes: u64) {
        let budget = self.clone();
        if self.is_short(write_bytes)
            && let Err(error) = tokio::task::spawn_blocking(move || budget.free_space(write_bytes)).await
        {
            tracing::warn!(%error, "could not free disk space");
        }
    }

    /// Makes room for a file of the built-in store, but only from data that can be made again. Blocks.
    pub(super) fn make_room_for_backup(&self, bytes: u64) {
        self.free_tiers(&Tier::REPRODUCIBLE, bytes);
    }

    fn free_space(&self, write_bytes: u64) {
        self.free_tiers(&Tier::ORDER, write_bytes);
    }

    /// Deletes one tier after the other, until the policy is satisfied. Blocks.
    fn free_tiers(&self, tiers: &[Tier], write_bytes: u64) {
        let _freeing = self.freeing.lock().unwrap_or_else(PoisonError::into_inner);
        for &tier in tiers {
            let must_free = || self.must_free(tier, write_bytes);
            if !must_free() {
                continue;
            }

            let (subject, freed) = match tier {
                Tier::UnneededImages => ("unneeded images", self.images.delete_unneeded()),
                Tier::PulledImages => ("old pulled images", self.images.delete_old(tier, &must_free)),
                Tier::BuildCache => ("build cache", self.shrink_cache(&must_free)),
                Tier::Staging => ("partial copies of volumes", self.sweep_staging()),
                Tier::Logs => ("old logs", self.shrink_logs(write_bytes)),
                Tier::History => ("old metrics", self.shrink_history()),
                Tier::OldReleases => ("old releases' images", self.images.delete_old(tier, &must_free)),
            };
            match freed {
                Ok(0) => {}
                Ok(bytes) => tracing::info!("freed {} of {subject}", Bytes(bytes)),
                Err(error) => tracing::warn!("could not delete {subject}: {error:#}"),
            }
        }
    }

    fn shrink_cache(&self, must_free: &dyn Fn() -> bool) -> anyhow::Result<u64> {
        let Some(cache) = self.cache.open_existing()? else { return Ok(0) };
        let step_bytes = cache.size_bytes() / STEPS as u64;
        let steps_left = (0..STEPS as u64).rev().take_while(|_| must_free());
        Ok(steps_left.map(|left| cache.evict(left * step_bytes)).sum())
    }

    /// Reports no size, because the sweep logs each copy that it deletes.
    fn sweep_staging(&self) -> anyhow::Result<u64> {
        self.stores.volumes.sweep_staged(&[])?;
        Ok(0)
    }

    fn shrink_logs(&self, write_bytes: u64) -> anyhow::Result<u64> {
        let logs = &self.stores.logs;
        let used_bytes = logs.size_bytes();
        let allowed_bytes = self.disk()?.shrunk_log_bytes(used_bytes, write_bytes);
        if allowed_bytes < used_bytes {
            logs.enforce(nodectl_logs::Disk { allowed_bytes }, clock::now().unix_ms)?;
        }
        Ok(used_bytes.saturating_sub(logs.size_bytes()))
    }

    fn shrink_history(&self) -> anyhow::Result<u64> {
        let Some(history) = &self.stores.history else { return Ok(0) };
        let mut shrunk_at = self.history_shrunk_at.lock().unwrap_or_else(PoisonError::into_inner);
        if shrunk_at.is_some_and(|at| at.elapsed() < HISTORY_INTERVAL) {
            return Ok(0);
        }

        let used_bytes = self.history_bytes()?;
        if used_bytes <= self.disk()?.history_share_bytes() {
            return Ok(0);
        }
        history.keep_last(SHRUNK_HISTORY_MS, clock::now())?;
        *shrunk_at = Some(Instant::now());
        Ok(used_bytes.saturating_sub(self.history_bytes()?))
    }

    fn is_short(&self, write_bytes: u64) -> bool {
        self.must_free(Tier::UnneededImages, write_bytes)
    }

    /// Nothing is deleted from a disk that cannot be measured.
    fn must_free(&self, tier: Tier, write_bytes: u64) -> bool {
        self.disk().is_ok_and(|disk| disk.must_free(tier, write_bytes))
    }

    fn disk(&self) -> io::Result<Disk> {
        measure_disk(&self.data_dir)
    }
}

impl Reclaim for Budget {
    fn make_room(&self, bytes: u64) {
        if self.is_short(bytes) {
            self.free_space(bytes);
        }
    }

    fn reclaimable_bytes(&self) -> u64 {
        let measure = || -> anyhow::Result<u64> {
            let cache_bytes = self.cache.open_existing()?.map_or(0, |cache| cache.size_bytes());
            Ok(cache_bytes + self.images.evictable_bytes()?)
        };
        measure().unwrap_or_else(|error| {
            tracing::warn!("could not measure the disk space that can be freed: {error:#}");
            0
        })
    }
}

/// Whether the job writes a volume to this node's disk.
pub(crate) fn is_restore(job: &BackupJob) -> bool {
    match &job.operation {
        Some(Operation::RestoreVolume(_)) => true,
        Some(Operation::Database(job)) => matches!(job.work, Some(Work::Restore(_) | Work::Fork(_))),
        _ => false,
    }
}

/// The size that the log archive may reach now. A disk that cannot be measured sets no limit.
pub(crate) fn log_bytes_max(data_dir: &Path, logs: &Archive) -> u64 {
    measure_disk(data_dir).map_or(u64::MAX, |disk| disk.log_bytes_max(logs.size_bytes()))
}

fn measure_disk(data_dir: &Path) -> io::Result<Disk> {
    let stat = rustix::fs::statvfs(data_dir)?;
    Ok(Disk {
        total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        total_inodes: stat.f_files,
        free_inodes: stat.f_favail,
    })
}
