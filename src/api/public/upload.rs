//! Spools uploads to temporary files until import. Files are always removed; those left by a killed
//! node are removed at the next start.

use crate::Fault;
use nodectl_base::fair_queue::{FairQueue, Limits, Ticket};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::AsyncWriteExt;

/// Maximum archive size: three times the largest image we have seen, and low enough that a mistake does not
/// silently fill a small disk.
pub(crate) const UPLOAD_BYTES_MAX: u64 = 64 * 1024 * 1024 * 1024;
/// Few for each tenant, because an upload is limited only by the disk.
const UPLOADS: Limits = Limits { per_tenant: 4, total: 32, reserve: 0 };

/// The upload directory.
pub(crate) struct Uploads {
    dir: PathBuf,
    next: AtomicU64,
    pub queue: FairQueue,
}

impl Uploads {
    /// Creates the directory and removes uploads left by a killed node.
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        std::fs::create_dir_all(&dir)?;
        for entry in std::fs::read_dir(&dir)? {
            let entry = entry?;
            let is_ours = entry.file_name().to_str().is_some_and(|name| name.starts_with(PREFIX));
            if is_ours && entry.file_type()?.is_file() {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(Self { dir, next: AtomicU64::new(1), queue: FairQueue::new(UPLOADS) })
    }

    /// Creates an empty upload. Waits until the ticket of [`Self::queue`] is admitted.
    pub async fn create(&self, slot: Ticket) -> Result<Upload, Fault> {
        slot.admitted().await;
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("{PREFIX}{number}"));
        let file = tokio::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).await;

        // The guard is made before anything can fail or be dropped, so that the file never outlives it.
        let guard = RemoveOnDrop(path);
        let file = file.map_err(|error| disk_fault(&error, &self.dir, 0))?;

        Ok(Upload {
            file: Some(tokio::io::BufWriter::with_capacity(WRITE_BYTES, file)),
            guard,
            bytes: 0,
            slot,
        })
    }
}

const PREFIX: &str = "upload-";
/// Write buffer size. Chunks are tens of kilobytes, and each file write is a hop to a blocking thread.
const WRITE_BYTES: usize = 1024 * 1024;

/// One upload. Dropping it removes its file.
pub(crate) struct Upload {
    file: Option<tokio::io::BufWriter<tokio::fs::File>>,
    guard: RemoveOnDrop,
    pub bytes: u64,
    pub slot: Ticket,
}

impl Upload {
    pub fn path(&self) -> &Path {
        &self.guard.0
    }

    pub async fn write(&mut self, data: &[u8]) -> Result<(), Fault> {
        self.bytes += data.len() as u64;
        if self.bytes > UPLOAD_BYTES_MAX {
            return Err(Fault::TooLarge(format!(
                "the archive exceeds the size limit of {}",
                nodectl_model::resources::Bytes(UPLOAD_BYTES_MAX)
            )));
        }
        let Some(file) = &mut self.file else { return Err(Fault::Internal("the upload is complete".into())) };
        file.write_all(data).await.map_err(|error| disk_fault(&error, self.guard.0.as_path(), self.bytes))
    }

    /// Flushes and closes the file. No fsync is needed: an upload lost to a power failure was never
    /// acknowledged.
    pub async fn finish(&mut self) -> Result<(), Fault> {
        if let Some(mut file) = self.file.take() {
            // The inner flush too: tokio's file reports a failed write at the next call.
            let result = match file.flush().await {
                Ok(()) => file.get_mut().flush().await,
                Err(error) => Err(error),
            };
            result.map_err(|error| disk_fault(&error, self.guard.0.as_path(), self.bytes))?;
        }
        Ok(())
    }
}

struct RemoveOnDrop(PathBuf);

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.0.display(), %error, "could not remove an upload");
        }
    }
}

fn disk_fault(error: &io::Error, path: &Path, bytes: u64) -> Fault {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Fault::TooLarge(format!(
            "the node's disk is full after {} of the upload: free some space (`nodectl image gc`), then try again",
            nodectl_model::resources::Bytes(bytes)
        )),
        _ => Fault::Internal(format!("could not write the upload to {path}: {error}")),
    }
}
