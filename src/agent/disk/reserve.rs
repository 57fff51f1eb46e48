//! Disk space and inodes that a node holds back in its data directory, for containers that must start on a full
//! disk: its instances after a restart, and a command that deletes the files of a volume.

use std::fs::{self, File};
use std::io;
use std::path::Path;

const FILE_NAME: &str = "reserve";
/// Empty files.
const INODES_DIRECTORY: &str = "reserve-inodes";
const RESERVE_BYTES: u64 = 16 << 20;
/// The writable layers of about ten containers, and as many again for the next start.
const RESERVE_INODES: u64 = 256;
/// A reserve is created once this many times its size is free.
const HEADROOM: u64 = 4;

/// Deletes the reserved space if less than its size is free, and likewise half of the reserved inodes.
pub fn release_if_full(data_dir: &Path) {
    let Ok(space) = Space::of(data_dir) else { return };
    if space.free_bytes < space.reserve_bytes() && fs::remove_file(data_dir.join(FILE_NAME)).is_ok() {
        tracing::warn!(
            "the disk is full: released the reserve so that containers can start; free some space"
        );
    }

    if space.free_inodes.is_some_and(|free| free < RESERVE_INODES / 2) {
        let count = fs::read_dir(data_dir.join(INODES_DIRECTORY)).map_or(0, Iterator::count);
        for _ in 0..count / 2 {
            release_inode(data_dir);
        }
    }
}

/// Frees one inode. Returns whether any was left.
pub fn release_inode(data_dir: &Path) -> bool {
    let mut files = fs::read_dir(data_dir.join(INODES_DIRECTORY)).into_iter().flatten().flatten();
    files.next().is_some_and(|file| fs::remove_file(file.path()).is_ok())
}

/// Creates what is missing of the reserve, if that leaves ample space. Returns whether it is complete.
pub fn replenish(data_dir: &Path) -> io::Result<bool> {
    let space = Space::of(data_dir)?;
    let size = space.reserve_bytes();
    if space.free_bytes < HEADROOM * size {
        return Ok(false);
    }

    let path = data_dir.join(FILE_NAME);
    if !fs::metadata(&path).is_ok_and(|file| file.len() >= size) {
        rustix::fs::fallocate(File::create(path)?, rustix::fs::FallocateFlags::empty(), 0, size)?;
    }

    let Some(free_inodes) = space.free_inodes else { return Ok(true) };
    if free_inodes < HEADROOM * RESERVE_INODES {
        return Ok(false);
    }
    let directory = data_dir.join(INODES_DIRECTORY);
    fs::create_dir_all(&directory)?;
    for number in 0..RESERVE_INODES {
        File::create(directory.join(number.to_string()))?;
    }
    Ok(true)
}

struct Space {
    total_bytes: u64,
    free_bytes: u64,
    /// `None` if the file system allocates inodes on demand.
    free_inodes: Option<u64>,
}

impl Space {
    fn of(path: &Path) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(Self {
            total_bytes: bytes(stat.f_blocks),
            free_bytes: bytes(stat.f_bavail),
            free_inodes: (stat.f_files > 0).then_some(stat.f_favail),
        })
    }

    fn reserve_bytes(&self) -> u64 {
        RESERVE_BYTES.min(self.total_bytes / 64)
    }
}
