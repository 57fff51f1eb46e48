//! Single blobs that need not belong to an image, as a registry receives and serves them.

use super::super::error::{Doing, Error, Fault};
use super::super::streams::Hashed;
use super::super::writeback::Writeback;
use super::{Pin, Store};
use nodectl_base::durable;
use nodectl_model::ids::Digest;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// A blob being written. Dropping it discards the bytes.
pub struct BlobWriter {
    store: Store,
    path: PathBuf,
    file: File,
    hash: Hashed,
    size_bytes: u64,
    writeback: Writeback,
}

impl Store {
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
            writeback: Writeback::default(),
        })
    }

    /// The blob's file, unverified: for readers that check the digest themselves. Blocks while a split one is joined.
    pub fn open_blob(&self, digest: &Digest) -> io::Result<File> {
        match File::open(self.blob_path(digest)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.open_joined(digest),
            whole => whole,
        }
    }

    /// Durably moves a verified temporary file into the store. It replaces an earlier copy, which
    /// repairs one that was damaged.
    pub(crate) fn publish_blob(&self, digest: &Digest, path: &Path) -> Result<Pin, Error> {
        let pin = self.pin_blob(digest);
        let run = || -> Result<(), Fault> {
            let storing = || format!("store blob {digest}");
            File::open(path).doing(storing)?.sync_all().doing(storing)?;
            durable::rename(path, self.blob_path(digest)).doing(storing)
        };
        run().map(|()| pin).map_err(|fault| fault.into_error("the image store", self.root()))
    }
}

impl BlobWriter {
    /// After an error the writer must be dropped.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.file.write_all(bytes).map_err(|error| self.write_failed(error))?;
        self.hash.update(bytes);
        self.size_bytes += bytes.len() as u64;
        self.writeback.wrote(&self.file, bytes.len()).map_err(|error| self.write_failed(error))
    }

    fn write_failed(&self, error: io::Error) -> Error {
        Error::from_io("write a blob".into(), error, self.store.root())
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
        self.writeback.finish().map_err(|error| self.write_failed(error))?;
        self.store.publish_blob(&self.digest(), &self.path)
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        // Already gone after a commit. A file that cannot be removed goes at the next start.
        _ = fs::remove_file(&self.path);
    }
}
