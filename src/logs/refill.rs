//! Recovers the lines that a power cut took from this node's disk, from their copy on a server.
//!
//! Collection pauses meanwhile. The blocks therefore return with their sequence numbers and spool cursors, and
//! no line is stored twice, here or in the copy.

use crate::archive::{Archive, Key, Kind, Shared};
use crate::copy::CopyPositions;
use crate::query::Gap;
use crate::segment::replace;
use crate::{Error, NANOS_PER_MS, lock};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::sync::atomic::Ordering::Relaxed;

/// Names the boot in which the node is running. A node that stops in an orderly way deletes it.
const BOOT_FILE: &str = "boot";
const REPLY_BYTES: usize = 1 << 20;
const POWER_CUT: &str = "the node's host stopped abruptly";

impl Archive {
    /// Returns whether the host stopped under a running node before the boot `boot`. If so, nothing is collected
    /// until [`Archive::finish_refill`].
    pub fn begin_refill(&self, boot: &str) -> bool {
        let was_cut = fs::read_to_string(self.dir.join(BOOT_FILE)).is_ok_and(|last| last != boot);
        self.is_refilling.store(was_cut, Relaxed);
        was_cut
    }

    /// The first sequence number that this node lacks, by app.
    pub fn refill_positions(&self, now_ms: u64) -> Result<CopyPositions, Error> {
        self.load(now_ms)?;
        let own = self.streams().into_iter().filter(|(key, _)| key.kind == Kind::Output);
        let position = |(key, shared): (Key, Shared)| {
            let stream = lock(&shared);
            (key.app, if stream.is_new() { 0 } else { stream.next() })
        };
        Ok(own.map(position).collect())
    }

    /// On a server: the next blocks of its copy of the node `origin`, with their apps.
    pub fn blocks_to_refill(
        &self,
        origin: &str,
        positions: &CopyPositions,
        now_ms: u64,
    ) -> Result<Vec<(String, Vec<u8>)>, Error> {
        self.load(now_ms)?;
        let (kind, mut found, mut bytes) = (Kind::Copy(origin.to_owned()), Vec::new(), 0);
        for (key, shared) in self.streams().into_iter().filter(|(key, _)| key.kind == kind) {
            let blocks = lock(&shared).next_blocks(positions.get(&key.app).copied().unwrap_or(0), 0)?;
            for block in blocks {
                if bytes >= REPLY_BYTES {
                    return Ok(found);
                }
                bytes += block.header.block_bytes() + key.app.len();
                found.push((key.app.clone(), block.read()?));
            }
        }

        Ok(found)
    }

    /// Stores a block of [`Archive::blocks_to_refill`].
    pub fn refill(&self, app: &str, block: &[u8], now_ms: u64) -> Result<(), Error> {
        self.store_block(&Key::new(Kind::Output, app), block, now_ms)
    }

    /// Resumes collection. After a power cut, records that the last lines of `apps` may have reached no disk.
    pub fn finish_refill(&self, boot: &str, apps: BTreeSet<String>, now_ms: u64) -> Result<(), Error> {
        let gaps = if self.is_refilling.load(Relaxed) { self.record_power_cut(apps, now_ms) } else { Ok(()) };
        self.is_refilling.store(false, Relaxed);

        replace(&self.dir.join(BOOT_FILE), boot.as_bytes(), true)?;
        File::open(&self.dir)?.sync_all()?;
        gaps
    }

    /// Records an orderly stop of the node.
    pub fn close(&self) {
        if !self.is_refilling.load(Relaxed) {
            let _ = fs::remove_file(self.dir.join(BOOT_FILE));
        }
    }

    fn record_power_cut(&self, apps: BTreeSet<String>, now_ms: u64) -> Result<(), Error> {
        for app in apps {
            let shared = self.stream(&Key::new(Kind::Output, &app), now_ms)?;
            let mut stream = lock(&shared);
            let from_nanos = stream.segments().next_back().map_or(0, |segment| segment.max_nanos);
            let until_nanos = self.opened_ms.saturating_mul(NANOS_PER_MS);

            stream.add_gap(Gap { from_nanos, until_nanos, reason: POWER_CUT.into() });
            stream.save()?;
        }
        Ok(())
    }
}
