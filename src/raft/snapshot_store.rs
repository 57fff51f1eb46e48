//! The snapshots on this server's disk. openraft builds one in a task of its own, which neither an
//! installation nor a shutdown waits for, so all three take a lock here.

use super::Config;
use super::disk::{Name, Op};
use super::envelope::{Kind, seal};
use super::snapshot::{self, Applied, SnapshotFile};
use super::types::{LogId, SnapshotMeta};
use super::writer::{Moves, Queue};
use nodectl_base::background::blocking;
use nodectl_proto::v1;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

/// The newest snapshot and the previous one. If the newest is corrupt, the log still reaches back to the
/// previous one.
const SNAPSHOTS_KEPT: usize = 2;

pub(super) struct Snapshots {
    dir: PathBuf,
    segment_bytes: u64,
    queue: Queue,
    kept: Mutex<Vec<(SnapshotMeta, SnapshotFile)>>,
    /// Whether the store has shut down. Locked for the whole of each change to the files.
    is_closed: tokio::sync::Mutex<bool>,
}

impl Snapshots {
    /// `kept`: newest first.
    pub fn new(config: &Config, queue: Queue, kept: Vec<(SnapshotMeta, SnapshotFile)>) -> Self {
        Self {
            dir: config.dir.join("snapshots"),
            segment_bytes: config.segment_bytes,
            queue,
            kept: Mutex::new(kept),
            is_closed: tokio::sync::Mutex::new(false),
        }
    }

    pub fn newest(&self) -> Option<(SnapshotMeta, SnapshotFile)> {
        self.kept().first().cloned()
    }

    /// The last entry that may be purged: the end of the oldest retained snapshot.
    pub fn purge_up_to(&self) -> Option<LogId> {
        let kept = self.kept();
        if kept.len() < SNAPSHOTS_KEPT { None } else { kept.last().and_then(|(meta, _)| meta.last_log_id) }
    }

    /// Stores a snapshot of `applied`, unless it is outdated or does not fit. Neither is an error: no entry
    /// is purged without a snapshot, and the server must keep running so that operators can delete things.
    pub async fn build(&self, applied: Applied) -> io::Result<()> {
        let is_closed = self.is_closed.lock().await;
        let meta = applied.meta();
        if *is_closed || self.newest().is_some_and(|(newest, _)| newest.last_log_id >= meta.last_log_id) {
            return Ok(());
        }

        let dir = self.dir.clone();
        let segment_bytes = self.segment_bytes;
        let write = move || snapshot::write_at_most(&dir, &applied, size_limit(&dir, segment_bytes));
        match blocking(write, io::Error::other).await {
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                tracing::warn!("the disk is too full for a snapshot, so the Raft log grows: free some space");
                Ok(())
            }
            written => self.adopt(meta, written?).await,
        }
    }

    /// Stores a snapshot that the leader has sent.
    pub async fn install(&self, meta: SnapshotMeta, file: SnapshotFile) -> io::Result<()> {
        let is_closed = self.is_closed.lock().await;
        if *is_closed {
            return Err(io::Error::other("the store is closed"));
        }
        self.adopt(meta, file).await
    }

    /// Waits for the change in progress, and prevents later ones.
    pub async fn close(&self) {
        *self.is_closed.lock().await = true;
    }

    /// Durably records `file` as the newest snapshot, and deletes those no longer retained.
    async fn adopt(&self, meta: SnapshotMeta, file: SnapshotFile) -> io::Result<()> {
        let index = meta.last_log_id.map(|id| id.index);
        let pointers = {
            let mut kept = self.kept();
            kept.retain(|(_, old)| old.path != file.path);
            kept.insert(0, (meta, file));
            kept.truncate(SNAPSHOTS_KEPT);
            kept.iter().map(|(meta, file)| file.to_pointer(meta.last_log_id)).collect::<Vec<_>>()
        };

        let names: Vec<String> = pointers.iter().map(|pointer| pointer.file.clone()).collect();
        let message = v1::SnapshotPointers { snapshots: pointers };
        let record = seal(Kind::SnapshotPointers, Name::Snapshots.as_str().as_bytes(), &message).into();
        self.queue.durable(vec![Op::Put { name: Name::Snapshots, record }], Moves::Nothing).await?;

        let dir = self.dir.clone();
        blocking(move || delete_outdated(&dir, index, &names), io::Error::other).await
    }

    fn kept(&self) -> MutexGuard<'_, Vec<(SnapshotMeta, SnapshotFile)>> {
        self.kept.lock().expect("no panic while the list is locked")
    }
}

/// The most bytes that a snapshot may take. It leaves space for two segments, because the log is written
/// meanwhile. Half of the free space is always allowed, because only a snapshot lets the log shrink.
fn size_limit(dir: &Path, segment_bytes: u64) -> u64 {
    match nix::sys::statvfs::statvfs(dir) {
        Ok(disk) if disk.blocks() > 0 => {
            let free_bytes = u128::from(disk.blocks_free()) * u128::from(disk.fragment_size());
            let free_bytes = u64::try_from(free_bytes).unwrap_or(u64::MAX);
            free_bytes.saturating_sub(2 * segment_bytes).max(free_bytes / 2)
        }
        // Some file systems report no size.
        _ => u64::MAX,
    }
}

/// Deletes the files up to `newest_index` that are not in `keep`. A later one is a transfer from the leader.
fn delete_outdated(dir: &Path, newest_index: Option<u64>, keep: &[String]) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let index: Option<u64> = name.split_once('-').and_then(|(index, _)| index.parse().ok());
        if index <= newest_index && !keep.contains(&name) {
            snapshot::delete(&entry.path())?;
        }
    }
    Ok(())
}
