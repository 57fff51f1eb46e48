//! Streams a stored blob in chunks from any offset, verifying its digest.

use super::super::error::{Doing, Error};
use super::super::streams::Hashed;
use super::Store;
use nodectl_model::ids::Digest;
use std::fs::File;
use std::io::{self, Read, Seek};

/// A streaming blob reader. The final read fails if the bytes on disk do not match the digest.
pub struct BlobReader {
    store: Store,
    file: File,
    hash: Hashed,
    digest: Digest,
    size_bytes: u64,
}

impl Store {
    /// Whether the store has the blob's bytes.
    pub fn has_blob(&self, digest: &Digest) -> bool {
        self.stored_size(digest).is_some()
    }

    /// Whether the blob's bytes on disk are those of its digest.
    pub(crate) fn is_sound(&self, digest: &Digest) -> Result<bool, Error> {
        let mut reader = self.read_blob_from(digest, 0)?;
        loop {
            match reader.next(256 * 1024) {
                Ok(bytes) if bytes.is_empty() => return Ok(true),
                Ok(_) => {}
                Err(Error::Damaged { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Verifies a blob, and gives it a second name on the store's file system. A split one is copied.
    ///
    /// # Errors
    /// The blob is missing or damaged, or the link cannot be made.
    pub fn link_blob(&self, digest: &Digest, link: &std::path::Path) -> Result<(), Error> {
        let mut reader = self.read_blob_from(digest, 0)?;
        while !reader.next(256 * 1024)?.is_empty() {}

        let linked = match std::fs::hard_link(self.blob_path(digest), link) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => copy_whole(reader.file, link),
            linked => linked,
        };
        linked.map_err(|error| Error::from_io(format!("link blob {digest}"), error, self.root()))
    }

    /// Removes a damaged blob, so that a good one can take its place.
    pub(crate) fn discard_blob(&self, digest: &Digest) {
        let _names = self.names();
        tracing::warn!(%digest, "a blob of the image store was damaged: it is fetched again");
        let _ = std::fs::remove_file(self.blob_path(digest));
        let _ = std::fs::remove_file(self.split_path(digest));
    }

    /// Opens the blob at `offset`. The skipped bytes are hashed too, so that the whole blob is verified.
    ///
    /// # Errors
    /// [`Error::NotFound`], or the offset is past the end.
    pub fn read_blob_from(&self, digest: &Digest, offset: u64) -> Result<BlobReader, Error> {
        let io = |error| Error::from_io(format!("read blob {digest}"), error, self.root());
        let file = self.open_blob(digest).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::NotFound(digest.clone()),
            _ => io(error),
        })?;

        let size_bytes = file.metadata().map_err(io)?.len();
        if offset > size_bytes {
            let reason = format!("it has {size_bytes} bytes, and was asked for from byte {offset}");
            return Err(Error::Refused { what: format!("blob {digest}"), reason });
        }

        let mut reader = BlobReader {
            store: self.clone(),
            file,
            hash: Hashed::default(),
            digest: digest.clone(),
            size_bytes,
        };

        let mut before = vec![0; 256 * 1024];
        let mut left = offset;
        while left > 0 {
            let most = usize::try_from(left).unwrap_or(usize::MAX).min(before.len());
            match reader.file.read(&mut before[..most]).map_err(io)? {
                0 => break,
                read => {
                    reader.hash.update(&before[..read]);
                    left -= read as u64;
                }
            }
        }

        Ok(reader)
    }
}

fn copy_whole(mut file: File, path: &std::path::Path) -> io::Result<()> {
    file.rewind()?;
    io::copy(&mut file, &mut File::create_new(path)?).map(drop)
}

impl BlobReader {
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns up to `most` bytes, or none at the end.
    ///
    /// # Errors
    /// At the end, [`Error::Damaged`] if the digest does not match.
    pub fn next(&mut self, most: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::with_capacity(most);
        let read = (&mut self.file).take(most as u64).read_to_end(&mut bytes);
        read.doing(|| format!("read blob {}", self.digest))
            .map_err(|fault| fault.into_error("the image store", self.store.root()))?;
        self.hash.update(&bytes);

        if bytes.is_empty() {
            let actual = std::mem::take(&mut self.hash).finish();
            if actual != self.digest {
                let what = format!("blob {}", self.digest);
                return Err(Error::Damaged { what, reason: format!("it holds {actual}") });
            }
        }

        Ok(bytes)
    }
}
