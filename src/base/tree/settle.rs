//! Decides when an unchanged stamp proves that a file's content is unchanged.
//!
//! Two things break that proof. Timestamps advance in ticks, so a second write within a tick leaves no trace.
//! And a write through `mmap` sets them only when it hits a clean page. A file is therefore *settled* only if
//! its last change was a tick before a cutoff, and its pages were flushed after that cutoff.

use super::Stamp;
use std::collections::BTreeSet;
use std::fs::File;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SECOND: i128 = 1_000_000_000;
/// The kernel's tick is at most 10 ms.
const TICK: Duration = Duration::from_millis(25);

/// A time that every later change of a file exceeds.
#[derive(Clone, Copy)]
pub struct Cutoff(i128);

impl Cutoff {
    /// Waits for a tick.
    pub fn take() -> Self {
        let cutoff = Self(now());
        std::thread::sleep(TICK);
        cutoff
    }

    pub fn follows(self, stamp: &Stamp) -> bool {
        // Some file systems store whole seconds, or even pairs of them.
        let resolution = if stamp.changed % SECOND == 0 { 2 * SECOND } else { 0 };
        // After the clock was set back, a change gives a file an earlier time.
        stamp.changed + resolution <= self.0 || stamp.changed > now() + 3600 * SECOND
    }
}

fn now() -> i128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().cast_signed()
}

/// Whether the file system is known to set timestamps at the first `mmap` write to a flushed page.
pub fn stamps_mapped_writes(directory: &File) -> bool {
    const EXT4: u32 = 0xEF53;
    const XFS: u32 = 0x5846_5342;
    const BTRFS: u32 = 0x9123_683E;
    const F2FS: u32 = 0xF2F5_2010;
    rustix::fs::fstatfs(directory)
        .is_ok_and(|found| [EXT4, XFS, BTRFS, F2FS].contains(&(found.f_type as u32)))
}

/// The inodes that the processes have mapped for sharing. A mapping that is read-only now may not have been.
pub fn mapped_inodes(pids: &[i32]) -> BTreeSet<u64> {
    let inode = |line: &str| {
        let mut fields = line.split_ascii_whitespace();
        fields.nth(1).filter(|permissions| permissions.ends_with('s'))?;
        fields.nth(2)?.parse::<u64>().ok()
    };

    let maps = pids.iter().filter_map(|pid| std::fs::read(format!("/proc/{pid}/maps")).ok());
    maps.flat_map(|maps| String::from_utf8_lossy(&maps).lines().filter_map(inode).collect::<Vec<_>>())
        .collect()
}
