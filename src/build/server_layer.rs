//! Remembers the layer that holds the file server, because hashing the binary takes most of a small site's build.

use nodectl_images::Layer;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

static LAST: Mutex<Option<(Inputs, Layer)>> = Mutex::new(None);

/// The versions of the files in the layer.
#[derive(PartialEq, Eq)]
pub(super) struct Inputs(Vec<FileVersion>);

#[derive(PartialEq, Eq)]
struct FileVersion {
    path: PathBuf,
    inode: (u64, u64),
    size_bytes: u64,
    changed_at: (i64, i64),
}

impl Inputs {
    pub fn read<'a>(paths: impl Iterator<Item = &'a Path>) -> Result<Self, crate::Error> {
        let mut versions = Vec::new();
        for path in paths {
            let metadata = path.metadata().map_err(|source| crate::Error::Io {
                action: "read",
                path: path.to_owned(),
                source,
            })?;
            versions.push(FileVersion {
                path: path.to_owned(),
                inode: (metadata.dev(), metadata.ino()),
                size_bytes: metadata.len(),
                changed_at: (metadata.ctime(), metadata.ctime_nsec()),
            });
        }
        Ok(Self(versions))
    }

    /// The layer of the last build, if it had the same inputs.
    pub fn known_layer(&self) -> Option<Layer> {
        let last = LAST.lock().expect("no panic while it is locked");
        last.as_ref().filter(|(inputs, _)| inputs == self).map(|(_, layer)| layer.clone())
    }

    pub fn remember(self, layer: Layer) {
        *LAST.lock().expect("no panic while it is locked") = Some((self, layer));
    }
}
