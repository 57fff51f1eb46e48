//! Measures what uses the disk of the data directory.

use super::Budget;
use nodectl_agent::disk::Charge;
use nodectl_proto::v1::{DiskReport, DiskUse, InstanceDiskUse};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::PoisonError;
use std::time::Instant;

/// The directories of each use. A directory that is listed does not count towards its parent.
const USES: [(&str, &[&str]); 8] = [
    ("build-cache", &["tasks/cache"]),
    ("volumes", &["volumes"]),
    ("backups", &[crate::storage::built_in::DIRECTORY]),
    ("trash", &["volumes/.trash", "trash"]),
    ("staging", &["volumes/.staged", "volumes/.scratch", "images/tmp", "uploads"]),
    ("containers", &["scratch"]),
    ("logs", &["logs", "log-archive", "tasks/logs"]),
    ("history", &["history"]),
];
/// A measurement is reused for this many times its duration, so that an open dashboard costs little.
const REUSE_FACTOR: u32 = 20;
const INSTANCES_MAX: usize = 10;
const INSTANCE_BYTES_MIN: u64 = 1_000_000;

pub(super) struct Measurement {
    uses: Vec<DiskUse>,
    valid_until: Instant,
}

impl Budget {
    /// Blocks while the directories are walked.
    pub(crate) fn report(&self, charges: Vec<Charge>) -> anyhow::Result<DiskReport> {
        let mut last = self.last_usage.lock().unwrap_or_else(PoisonError::into_inner);
        let measurement = match last.take().filter(|last| Instant::now() < last.valid_until) {
            Some(recent) => recent,
            None => self.measure()?,
        };
        let mut uses = last.insert(measurement).uses.clone();

        let disk = self.disk()?;
        let known_bytes: u64 = uses.iter().map(|it| it.bytes).sum();
        uses.push(DiskUse {
            name: "other".into(),
            bytes: disk.total_bytes.saturating_sub(disk.free_bytes + known_bytes),
        });

        Ok(DiskReport {
            total_bytes: disk.total_bytes,
            free_bytes: disk.free_bytes,
            total_inodes: disk.total_inodes,
            free_inodes: disk.free_inodes,
            target_free_bytes: disk.target_free_bytes(),
            uses,
            instances: largest_instances(charges),
        })
    }

    pub(super) fn history_bytes(&self) -> std::io::Result<u64> {
        Ok(allocated_bytes(self.data_dir.join("history"), fs::metadata(&self.data_dir)?.dev(), &[]))
    }

    fn measure(&self) -> anyhow::Result<Measurement> {
        let started = Instant::now();
        let images = self.images.store.usage()?;
        let mut uses =
            vec![DiskUse { name: "images".into(), bytes: images.blob_bytes + images.unpacked_bytes }];

        let device = fs::metadata(&self.data_dir)?.dev();
        let listed: Vec<PathBuf> =
            USES.iter().flat_map(|(_, paths)| *paths).map(|path| self.data_dir.join(path)).collect();
        for (name, paths) in USES {
            let sizes = paths.iter().map(|path| allocated_bytes(self.data_dir.join(path), device, &listed));
            uses.push(DiskUse { name: name.into(), bytes: sizes.sum() });
        }

        Ok(Measurement { uses, valid_until: Instant::now() + started.elapsed() * REUSE_FACTOR })
    }
}

fn largest_instances(mut charges: Vec<Charge>) -> Vec<InstanceDiskUse> {
    let total_bytes = |charge: &Charge| charge.layer_bytes + charge.volume_bytes;
    charges.retain(|charge| total_bytes(charge) >= INSTANCE_BYTES_MIN);
    charges.sort_by_key(|charge| std::cmp::Reverse(total_bytes(charge)));

    let to_wire = |charge: Charge| InstanceDiskUse {
        name: charge.name,
        container_bytes: charge.layer_bytes,
        volume_bytes: charge.volume_bytes,
    };
    charges.into_iter().take(INSTANCES_MAX).map(to_wire).collect()
}

/// Like `du -x`. Files that vanish during the walk are skipped.
fn allocated_bytes(root: PathBuf, device: u64, excluded: &[PathBuf]) -> u64 {
    let mut total = 0;
    let mut pending = vec![root];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Some(metadata) = entry.metadata().ok().filter(|it| it.dev() == device) else { continue };
            let bytes = metadata.blocks() * 512;
            if !metadata.is_dir() {
                total += bytes / metadata.nlink().max(1);
            } else if !excluded.contains(&entry.path()) {
                total += bytes;
                pending.push(entry.path());
            }
        }
    }
    total
}
