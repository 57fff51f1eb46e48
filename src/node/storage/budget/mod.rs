//! Keeps space free on the disk of the data directory. Start at [`Budget::free_space`].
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
use nodectl_images::{Reclaim, Store};
use nodectl_model::resources::Bytes;
use nodectl_proto::v1::{BackupJob, backup_job::Operation, database_job::Work};
use policy::{Disk, Tier};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a pass that could not free enough, since each pass reads every image's manifest.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A tier is deleted in about this many steps, so that little more goes than is necessary.
const STEPS: usize = 8;

pub struct Budget {
    pub cache: Arc<LazyCache>,
    data_dir: PathBuf,
    images: Collector,
    /// Held during a pass. Concurrent passes would each free the same amount.
    freeing: Mutex<()>,
    last_usage: Mutex<Option<usage::Measurement>>,
}

impl Budget {
    /// Creates the budget, and has `store` consult it before it writes.
    pub(crate) fn new(context: &Context, store: &Store, fresh: RecentImages) -> Arc<Self> {
        let budget = Arc::new(Self {
            cache: Arc::new(LazyCache::in_data_dir(&context.data_dir)),
            data_dir: context.data_dir.clone(),
            images: Collector::new(context, store.clone(), fresh),
            freeing: Mutex::default(),
            last_usage: Mutex::default(),
        });
        store.set_reclaimer(Arc::<Self>::downgrade(&budget));
        budget
    }

    pub(crate) fn spawn(self: Arc<Self>, tasks: &mut Tasks) {
        tasks.spawn_until_shutdown("disk budget", Policy::Essential, self.run());
    }

    /// Makes room for a write whose size is not known in advance.
    pub(crate) async fn make_room_for_restore(self: &Arc<Self>) {
        if let Ok(disk) = self.disk() {
            self.free_in_background(disk.unknown_write_bytes()).await;
        }
    }

    async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        loop {
            self.free_in_background(0).await;
            clock::tick(if self.is_short(0) { RETRY_INTERVAL } else { CHECK_INTERVAL }).await;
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

    /// Deletes one tier after the other, until the policy is satisfied. Blocks.
    fn free_space(&self, write_bytes: u64) {
        let _freeing = self.freeing.lock().unwrap_or_else(PoisonError::into_inner);
        for tier in Tier::ORDER {
            let must_free = || self.must_free(tier, write_bytes);
            if !must_free() {
                continue;
            }

            let (subject, freed) = match tier {
                Tier::UnneededImages => ("unneeded images", self.images.delete_unneeded()),
                Tier::PulledImages => ("old pulled images", self.images.delete_old(tier, &must_free)),
                Tier::BuildCache => ("build cache", self.shrink_cache(&must_free)),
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

    fn is_short(&self, write_bytes: u64) -> bool {
        self.must_free(Tier::UnneededImages, write_bytes)
    }

    /// Nothing is deleted from a disk that cannot be measured.
    fn must_free(&self, tier: Tier, write_bytes: u64) -> bool {
        self.disk().is_ok_and(|disk| disk.must_free(tier, write_bytes))
    }

    fn disk(&self) -> io::Result<Disk> {
        let stat = rustix::fs::statvfs(&self.data_dir)?;
        Ok(Disk {
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            total_inodes: stat.f_files,
            free_inodes: stat.f_favail,
        })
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
