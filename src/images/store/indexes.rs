//! Remembers the multi-platform indexes from which an image was pulled, so that a tag's digest shows
//! whether the image is still current. Losing a record costs only a download of the index.

use super::Store;
use nodectl_model::ids::Digest;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

impl Store {
    /// Whether `manifest` is known to be this machine's image of `index`.
    pub(crate) fn is_image_of(&self, manifest: &Digest, index: &Digest) -> bool {
        let known = fs::read_to_string(self.indexes_path(manifest)).unwrap_or_default();
        manifest == index || known.lines().any(|line| line == index.as_str())
    }

    pub(crate) fn remember_index(&self, manifest: &Digest, index: &Digest) {
        if self.is_image_of(manifest, index) {
            return;
        }

        let file = File::options().create(true).append(true).open(self.indexes_path(manifest));
        if let Err(error) = file.and_then(|mut file| file.write_all(format!("{index}\n").as_bytes())) {
            tracing::warn!(%manifest, %error, "could not record the index of an image");
        }
    }

    pub(super) fn indexes_path(&self, manifest: &Digest) -> PathBuf {
        self.root().join("indexes").join(manifest.hex())
    }
}
