//! Syncs a large file in the background while it is written, so that its final sync finds little to write.

use std::fs::File;
use std::io;
use std::thread::{self, JoinHandle};

const SYNC_EVERY_BYTES: u64 = 32 << 20;

/// The background syncs of one file. They do not replace the final sync.
#[derive(Default)]
pub(crate) struct Writeback {
    /// Bytes written since the last background sync began.
    pending_bytes: u64,
    sync: Option<JoinHandle<io::Result<()>>>,
}

impl Writeback {
    /// Counts bytes that were written to `file`, and starts a sync if one is due.
    pub fn wrote(&mut self, file: &File, bytes: usize) -> io::Result<()> {
        self.pending_bytes += bytes as u64;
        if self.pending_bytes >= SYNC_EVERY_BYTES && self.sync.as_ref().is_none_or(JoinHandle::is_finished) {
            self.finish()?;
            self.pending_bytes = 0;
            // Without a descriptor or a thread, the final sync does all the work.
            let start =
                |file: File| thread::Builder::new().name("writeback".into()).spawn(move || file.sync_data());
            self.sync = file.try_clone().and_then(start).ok();
        }
        Ok(())
    }

    /// Waits for the running sync. The kernel reports a failed write only once, so the final sync would miss it.
    pub fn finish(&mut self) -> io::Result<()> {
        let Some(sync) = self.sync.take() else { return Ok(()) };
        sync.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
