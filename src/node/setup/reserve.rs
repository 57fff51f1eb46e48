//! Disk space that a node holds back in its data directory and releases when it starts on a full disk. A
//! node must be able to write to start, and it must run to delete images and volumes.

use std::fs::{self, File};
use std::io;
use std::path::Path;

const FILE_NAME: &str = "reserve";
/// Four segments of the Raft log.
const RESERVE_BYTES: u64 = 32 << 20;

/// Deletes the reserve if less than its size is free.
pub(crate) fn release_if_full(data_dir: &Path) {
    let is_full = Space::of(data_dir).is_ok_and(|space| space.free_bytes < space.reserve_bytes());
    if is_full && fs::remove_file(data_dir.join(FILE_NAME)).is_ok() {
        tracing::warn!("the disk is full: released the reserve so that the node can run; free some space");
    }
}

/// Creates a missing reserve once that leaves ample space.
pub(crate) fn replenish(data_dir: &Path) -> io::Result<()> {
    let path = data_dir.join(FILE_NAME);
    let space = Space::of(data_dir)?;
    let size = space.reserve_bytes();
    if space.free_bytes < 4 * size || fs::metadata(&path).is_ok_and(|file| file.len() >= size) {
        return Ok(());
    }

    Ok(rustix::fs::fallocate(File::create(path)?, rustix::fs::FallocateFlags::empty(), 0, size)?)
}

struct Space {
    total_bytes: u64,
    free_bytes: u64,
}

impl Space {
    fn of(path: &Path) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(Self { total_bytes: bytes(stat.f_blocks), free_bytes: bytes(stat.f_bavail) })
    }

    fn reserve_bytes(&self) -> u64 {
        RESERVE_BYTES.min(self.total_bytes / 16)
    }
}
