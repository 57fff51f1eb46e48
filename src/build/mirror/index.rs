//! The hashes of a mirror's files, and the results of the last build that used them.

use crate::executor::{Result, fail};
use crate::layer::Tree;
use nodectl_model::ids::Digest;
use nodectl_project::file_list::{self, ENTRY_BYTES, Hash};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::{fs, io};

#[derive(Default)]
pub struct Index {
    pub(super) root: PathBuf,
    /// By their paths below the root, as bytes, which compare many times faster than a `Path`.
    pub(super) files: BTreeMap<Vec<u8>, Stored>,
    /// Counts the uploads.
    pub(super) upload: u64,
    /// The digests and sizes of a site's last layers, by the hash of their files.
    pub(crate) layers: BTreeMap<String, (Digest, u64)>,
    /// The layers that the last build added to its base image. The next build shares files with them.
    pub(crate) built_layers: Vec<Digest>,
    /// The outputs of work that read the files, by its other inputs. Any change of a file empties it.
    results: Mutex<BTreeMap<String, Vec<String>>>,
}

pub(super) struct Stored {
    pub kind: Kind,
    pub mode: u32,
    /// The last upload that listed it.
    pub upload: u64,
}

pub(super) enum Kind {
    Directory,
    Link(PathBuf),
    File { hash: Hash, size_bytes: u64 },
}

impl Index {
    /// Reads and hashes all files. They are never synced, so no earlier index can be trusted after a restart.
    pub(super) fn scan(root: PathBuf) -> Result<Self> {
        let mut files = BTreeMap::new();
        for (name, node) in Tree::open(vec![root.clone()])?.root.walk()?.into_iter().skip(1) {
            let kind = if node.metadata.is_dir() {
                Kind::Directory
            } else if node.metadata.is_symlink() {
                Kind::Link(fs::read_link(&node.path)?)
            } else if node.metadata.is_file() {
                Kind::File { hash: file_list::hash_file(&node.path)?, size_bytes: node.metadata.len() }
            } else {
                fail!("{} is not a file, a directory or a link", node.path.display());
            };
            let stored = Stored { kind, mode: node.metadata.mode() & 0o7777, upload: 0 };
            files.insert(name.into_os_string().into_vec(), stored);
        }
        Ok(Self { root, files, ..Self::default() })
    }

    pub(crate) fn len(&self) -> usize {
        self.files.len()
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.files.values().map(|stored| stored.kind.size_bytes() + ENTRY_BYTES).sum()
    }

    /// The hash of a file, which is read only if it is not in the mirror.
    pub(crate) fn hash(&self, file: &Path) -> io::Result<Hash> {
        let name = file.as_os_str().as_bytes().strip_prefix(self.root.as_os_str().as_bytes());
        match name.and_then(|name| self.files.get(name.strip_prefix(b"/")?)) {
            Some(Stored { kind: Kind::File { hash, .. }, .. }) => Ok(*hash),
            _ => file_list::hash_file(file),
        }
    }

    pub(crate) fn results(&self) -> MutexGuard<'_, BTreeMap<String, Vec<String>>> {
        self.results.lock().expect("no panic while it is held")
    }

    pub(super) fn host_path(&self, name: &[u8]) -> PathBuf {
        self.root.join(OsStr::from_bytes(name))
    }
}

impl Kind {
    pub fn size_bytes(&self) -> u64 {
        match self {
            Kind::File { size_bytes, .. } => *size_bytes,
            Kind::Directory | Kind::Link(_) => 0,
        }
    }
}
