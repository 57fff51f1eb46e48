//! Updates a local copy page by page, and remembers the pages, so that they can be sent on without a comparison.

use super::blocks::{self, BLOCK_BYTES};
use nodectl_base::tree::Reserve;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

pub(super) const PAGE_BYTES: u64 = 4 << 10;
/// Two buffers of this size stay in the CPU's cache.
const CHUNK_BYTES: u64 = 128 << 10;

/// By the inode in the copy. A new file starts empty, so a reused inode number has no tracked part.
pub(super) type ChangedFiles = BTreeMap<u64, ChangedPages>;

pub(super) struct ChangedPages {
    /// Below this offset, only the pages at `offsets` have changed. Nothing is known about the rest.
    pub(super) tracked_bytes: u64,
    pub(super) offsets: BTreeSet<u64>,
}

impl Default for ChangedPages {
    fn default() -> Self {
        Self { tracked_bytes: u64::MAX, offsets: BTreeSet::new() }
    }
}

impl ChangedPages {
    pub(super) fn forget_from(&mut self, offset: u64) {
        self.tracked_bytes = self.tracked_bytes.min(offset - offset % BLOCK_BYTES);
    }

    /// Writes the pages of `range` that differ, and returns their total size.
    pub(super) fn copy(
        &mut self,
        source: &File,
        copy: &File,
        range: Range<u64>,
        reserve: &Reserve,
    ) -> io::Result<usize> {
        let mut new = vec![0_u8; CHUNK_BYTES as usize];
        let mut old = vec![0_u8; CHUNK_BYTES as usize];
        let mut written_bytes = 0;

        for start in (range.start..range.end).step_by(CHUNK_BYTES as usize) {
            new.truncate((range.end - start) as usize);
            old.truncate(new.len());
            blocks::fill(source, &mut new, start)?;
            copy.read_exact_at(&mut old, start)?;
            if new == old {
                continue;
            }

            reserve.check(CHUNK_BYTES, 0)?;
            let pairs = new.chunks(PAGE_BYTES as usize).zip(old.chunks(PAGE_BYTES as usize));
            for (number, (page, _)) in pairs.enumerate().filter(|(_, (new, old))| new != old) {
                let offset = start + number as u64 * PAGE_BYTES;
                if offset < self.tracked_bytes {
                    self.offsets.insert(offset);
                }
                copy.write_all_at(page, offset)?;
                written_bytes += page.len();
            }
        }
        Ok(written_bytes)
    }
}
