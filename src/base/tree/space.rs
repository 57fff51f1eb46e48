//! Keeps a copy from taking the last space of a disk that other apps write to.

use nodectl_model::resources::Bytes;
use std::fs::File;
use std::io;

/// The least reserve is a tenth of a small disk, and this much of a large one.
const BYTES_MIN: u64 = 256_000_000;
const INODES_MIN: u64 = 10_000;

/// The part of a file system that a copy must leave free.
pub struct Reserve {
    directory: File,
    bytes: u64,
    inodes: u64,
}

impl Reserve {
    /// The least reserve for the file system of `directory`.
    pub fn of(directory: File) -> io::Result<Self> {
        let stat = rustix::fs::fstatvfs(&directory)?;
        let bytes = BYTES_MIN.min(stat.f_blocks.saturating_mul(stat.f_frsize) / 10);
        Ok(Self { directory, bytes, inodes: INODES_MIN.min(stat.f_files / 20) })
    }

    pub fn at_least(self, bytes: u64) -> Self {
        Self { bytes: self.bytes.max(bytes), ..self }
    }

    /// Checks that `bytes` and `files` can be written now.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] if they would reach into the reserve.
    pub fn check(&self, bytes: u64, files: u64) -> io::Result<()> {
        let stat = rustix::fs::fstatvfs(&self.directory)?;
        let free_bytes = stat.f_bavail.saturating_mul(stat.f_frsize);

        // A file system without a fixed size or number of inodes, such as btrfs, reports a total of 0.
        let problem = if stat.f_blocks > 0 && bytes > free_bytes.saturating_sub(self.bytes) {
            format!("not enough disk space: {} is free, and {}", Bytes(free_bytes), Bytes(self.bytes))
        } else if stat.f_files > 0 && files > stat.f_favail.saturating_sub(self.inodes) {
            format!("not enough inodes: {} are free, and {}", stat.f_favail, self.inodes)
        } else {
            return Ok(());
        };
        Err(io::Error::new(io::ErrorKind::StorageFull, format!("{problem} must stay free for other apps")))
    }
}
