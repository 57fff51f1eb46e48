//! Single blobs that need not belong to an image, as a registry receives and serves them.

use super::super::error::{Doing, Error, Fault};
use super::super::streams::Hashed;
use super::{Pin, Store, sync_dir};
use nodectl_model::ids::Digest;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

/// A large blob is synced in the background in steps of this size, so that its commit finds little to write.
const SYNC_EVERY_BYTES: u64 = 32 << 20;

/// A blob being written. Dropping it discards the bytes.
pub struct BlobWriter {
    store: Store,
    path: PathBuf,
    file: File,
    hash: Hashed,
    size_bytes: u64,
    /// The size at which the last background sync began.
    synced_bytes: u64,
    sync: Option<JoinHandle<io::Result<()>>>,
}

impl Store {
    #[doc(hidden)]
    pub fn create_blob(&self) -> Result<BlobWriter, Error> {
        let path = self.temporary_path("upload");
        let file = File::create_new(&path)
            .map_err(|error| Error::from_io("create a blob".into(), error, self.root()))?;
        Ok(BlobWriter {
            store: self.clone(),
            path,
            file,
            hash: Hashed::default(),
            size_bytes: 0,
            synced_bytes: 0,
            sync: None,
        })
    }

    /// The blob's file, unverified: for readers that check the digest themselves.
    #[doc(hidden)]
    pub fn open_blob(&self, digest: &Digest) -> io::Result<File> {
        File::open(self.blob_path(digest))
    }

    /// Durably moves a verified temporary file into the store. It replaces an earlier copy, which
    /// repairs one that was damaged.
    pub(crate) fn publish_blob(&self, digest: &Digest, path: &Path) -> Result<Pin, Error> {
        let pin = self.pin_blob(digest);
        let run = || -> Result<(), Fault> {
            let storing = || format!("store blob {digest}");
            File::open(path).doing(storing)?.sync_all().doing(storing)?;
            fs::rename(path, self.blob_path(digest)).doing(storing)?;
            sync_dir(&self.root().join("blobs/sha256"))
        };
        run().map(|()| pin).map_err(|fault| fault.into_error("the image store", self.root()))
    }
}

impl BlobWriter {
    /// After an error the writer must be dropped.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.file
            .write_all(bytes)
            .map_err(|error| Error::from_io("write a blob".into(), error, self.store.root()))?;
        self.hash.update(bytes);
        self.size_bytes += bytes.len() as u64;

        let is_due = self.size_bytes - self.synced_bytes >= SYNC_EVERY_BYTES;
        if is_due && self.sync.as_ref().is_none_or(JoinHandle::is_finished) {
            self.finish_sync()?;
            self.synced_bytes = self.size_bytes;
            // Without a descriptor or a thread, the commit does all the work.
            let start =
                |file: File| thread::Builder::new().name("blob-sync".into()).spawn(move || file.sync_data());
            self.sync = self.file.try_clone().and_then(start).ok();
        }
        Ok(())
    }

    /// The kernel reports a failed write only once, so the commit's own sync would miss it.
    fn finish_sync(&mut self) -> Result<(), Error> {
        let Some(sync) = self.sync.take() else { return Ok(()) };
        let result = sync.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        result.map_err(|error| Error::from_io("write a blob".into(), error, self.store.root()))
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The digest of the bytes so far.
    pub fn digest(&self) -> Digest {
        self.hash.clone().finish()
    }

    /// Opens the bytes so far for reading.
    pub fn reopen(&self) -> io::Result<File> {
        File::open(&self.path)
    }

    pub fn commit(mut self) -> Result<Pin, Error> {
        self.finish_sync()?;
        self.store.publish_blob(&self.digest(), &self.path)
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        // Already gone after a commit. A file that cannot be removed goes at the next start.
        _ = fs::remove_file(&self.path);
    }
}
