//! The snapshots on this server's disk. openraft builds one in a task of its own, which neither an
//! installation nor a shutdown waits for, so all three take a lock here.
//!
//! A snapshot that does not fit on the disk is postponed, so that the server keeps running and operators can
//! delete things. The older snapshot and its part of the log are then deleted to make space.

use super::disk::{Name, Op};
use super::encryption::Encryption;
use super::envelope::{Kind, seal};
use super::snapshot::{self, Applied, SnapshotFile};
use super::writer::{Moves, Queue};
use crate::Config;
use crate::types::{LogId, SnapshotMeta};
use nodectl_base::background::blocking;
use nodectl_proto::v1;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};

/// The newest snapshot and the previous one. If the newest is corrupt, the log still reaches back to the
/// previous one.
const SNAPSHOTS_KEPT: usize = 2;
/// With this much free space, a snapshot is not measured first, which costs as much CPU as writing it.
const AMPLE_BYTES: u64 = 1 << 30;

pub(crate) struct Snapshots {
    pub encryption: Encryption,
    dir: PathBuf,
    segment_bytes: u64,
    /// How much the log grows from one snapshot to the next.
    log_growth_bytes: u64,
    queue: Queue,
    kept: Mutex<Vec<(SnapshotMeta, SnapshotFile)>>,
    /// Whether the older snapshot was ever given up for space, which lets the log start at a single one.
    was_trimmed: AtomicBool,
    /// Whether the last snapshot did not fit.
    is_postponed: AtomicBool,
    /// Whether the store has shut down. Locked for the whole of each change to the files.
    is_closed: tokio::sync::Mutex<bool>,
}

impl Snapshots {
    /// `kept`: newest first.
    pub fn new(
        config: &Config,
        encryption: Encryption,
        queue: Queue,
        kept: Vec<(SnapshotMeta, SnapshotFile)>,
    ) -> Self {
        Self {
            encryption,
            dir: config.dir.join("snapshots"),
            segment_bytes: config.segment_bytes,
            log_growth_bytes: config.snapshot_every_bytes.saturating_add(2 * config.segment_bytes),
            queue,
            kept: Mutex::new(kept),
            was_trimmed: AtomicBool::new(false),
            is_postponed: AtomicBool::new(false),
            is_closed: tokio::sync::Mutex::new(false),
        }
    }

    pub fn newest(&self) -> Option<(SnapshotMeta, SnapshotFile)> {
        self.kept().first().cloned()
    }

    /// The last entry that may be purged: the end of the oldest retained snapshot.
    pub fn purge_up_to(&self) -> Option<LogId> {
        let kept = self.kept();
        let may_purge = kept.len() >= SNAPSHOTS_KEPT || self.was_trimmed.load(Relaxed);
        kept.last().filter(|_| may_purge).and_then(|(meta, _)| meta.last_log_id)
    }

    /// Whether a plain snapshot or log segment is still needed, although the store is encrypted now.
    pub fn keeps_plain_files(&self) -> bool {
        self.encryption.end_of_plain() > self.purge_up_to().map(|id| id.index)
    }

    pub fn is_postponed(&self) -> bool {
        self.is_postponed.load(Relaxed)
    }

    /// Stores a snapshot of `applied`, unless it is outdated or does not fit. Returns the newest one.
    pub async fn build(&self, applied: Applied) -> io::Result<Option<(SnapshotMeta, SnapshotFile)>> {
        let is_closed = self.is_closed.lock().await;
        let meta = applied.meta();
        if *is_closed || self.newest().is_some_and(|(newest, _)| newest.last_log_id >= meta.last_log_id) {
            return Ok(self.newest());
        }

        let was_postponed = self.is_postponed();
        let dir = self.dir.clone();
        let segment_bytes = self.segment_bytes;
        let encryption = self.encryption.clone();
        let write = move || write_if_it_fits(&dir, &applied, segment_bytes, &encryption);
        match blocking(write, io::Error::other).await {
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                if !self.is_postponed.swap(true, Relaxed) {
                    tracing::warn!(%error, "the disk is too full for a Raft snapshot: free some space");
                    self.trim().await?;
                }
            }
            written => {
                self.adopt(meta, written?).await?;
                // The log grew during the wait, and may fill the disk before the next snapshot.
                if was_postponed && require_space(&self.dir, self.log_growth_bytes).is_err() {
                    self.trim().await?;
                }
            }
        }

        Ok(self.newest())
    }

    /// Stores a snapshot that the leader has sent.
    pub async fn install(&self, meta: SnapshotMeta, file: SnapshotFile) -> io::Result<()> {
        let is_closed = self.is_closed.lock().await;
        if *is_closed {
            return Err(io::Error::other("the store is closed"));
        }
        self.adopt(meta, file).await
    }

    /// Makes space for a snapshot from the leader, or fails with `StorageFull`.
    pub async fn make_space(&self, size_bytes: u64) -> io::Result<()> {
        if require_space(&self.dir, size_bytes).is_err() {
            let is_closed = self.is_closed.lock().await;
            if !*is_closed {
                self.trim().await?;
            }
        }
        require_space(&self.dir, size_bytes)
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
        self.is_postponed.store(false, Relaxed);

        let dir = self.dir.clone();
        blocking(move || delete_outdated(&dir, index, &names), io::Error::other).await
    }

    /// Deletes the older snapshot, if the newest is intact. Its pointer stays, because rewriting the list
    /// needs space, and recovery reads that file only if the newest is damaged.
    async fn trim(&self) -> io::Result<()> {
        let Some((_, newest)) = self.newest() else { return Ok(()) };
        let encryption = self.encryption.clone();
        if !blocking(move || Ok(newest.is_intact(&encryption)), io::Error::other).await? {
            return Ok(());
        }

        let older = self.kept().split_off(1);
        self.was_trimmed.store(true, Relaxed);
        let delete = move || older.iter().try_for_each(|(_, file)| snapshot::delete(&file.path));
        blocking(delete, io::Error::other).await
    }

    fn kept(&self) -> MutexGuard<'_, Vec<(SnapshotMeta, SnapshotFile)>> {
        self.kept.lock().expect("no panic while the list is locked")
    }
}

/// Fails with `StorageFull` if the disk of `dir` is known to have less than `needed_bytes` free.
fn require_space(dir: &Path, needed_bytes: u64) -> io::Result<()> {
    // Some file systems report no size.
    let Some(disk) = nix::sys::statvfs::statvfs(dir).ok().filter(|disk| disk.blocks() > 0) else {
        return Ok(());
    };

    // Nodes run as root, which may also use the reserved blocks.
    let free_bytes = u128::from(disk.blocks_free()) * u128::from(disk.fragment_size());
    if free_bytes < u128::from(needed_bytes) {
        let reason = format!("it needs {needed_bytes} bytes, and {free_bytes} are free");
        return Err(io::Error::new(ErrorKind::StorageFull, reason));
    }
    Ok(())
}

/// Leaves space for two segments, because the log is written meanwhile. A smaller snapshot leaves only its
/// own size, so that the log of a small state can shrink on an almost full disk.
fn write_if_it_fits(
    dir: &Path,
    applied: &Applied,
    segment_bytes: u64,
    encryption: &Encryption,
) -> io::Result<SnapshotFile> {
    if require_space(dir, AMPLE_BYTES).is_err() {
        let size_bytes = snapshot::size_bytes(applied)?;
        require_space(dir, size_bytes + size_bytes.min(2 * segment_bytes))?;
    }
    snapshot::write(dir, applied, encryption)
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
