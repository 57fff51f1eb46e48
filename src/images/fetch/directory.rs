//! Imports an image from a directory of blobs that are named by their hashes, as in a backup.

use super::{Fetched, Peer};
use crate::{Error, Limits, Store};
use nodectl_model::ids::Digest;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl Store {
    /// As [`Store::fetch`], with the blobs in `directory`.
    pub fn fetch_from_directory(&self, image: &Digest, directory: &Path) -> Result<Fetched, Error> {
        let blobs: Arc<dyn Peer> = Arc::new(BlobDirectory(directory.to_owned()));
        self.fetch(image, &[blobs], &Limits::default(), &|_| {})
    }
}

/// Offers the blobs as a peer would, so that they are verified and unpacked the same way.
struct BlobDirectory(PathBuf);

impl Peer for BlobDirectory {
    fn name(&self) -> String {
        "the backup".into()
    }

    fn open(&self, digest: &Digest, offset: u64) -> io::Result<Box<dyn Read + Send>> {
        let mut file = File::open(self.0.join(digest.hex()))?;
        file.seek(io::SeekFrom::Start(offset))?;
        Ok(Box::new(file))
    }
}
