//! Writes files into a new layer on top of existing ones.

use super::{CAPABILITY_XATTR, ENTRY_BYTES, Node, Tree, xattr};
use crate::executor::{Result, fail};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// User id and group id.
pub type Owner = (u32, u32);

#[derive(Clone, Debug, Default)]
pub struct Attributes {
    pub owner: Owner,
    pub mode: u32,
    /// Unix seconds; `None` leaves the time unchanged.
    pub modified: Option<i64>,
    pub capabilities: Option<Vec<u8>>,
}

impl Attributes {
    pub fn directory(owner: Owner) -> Self {
        Self { owner, mode: 0o755, ..Self::default() }
    }

    pub fn file(mode: u32) -> Self {
        Self { mode, ..Self::default() }
    }

    pub fn of(path: &Path, metadata: &fs::Metadata) -> Self {
        let is_program = metadata.is_file() && metadata.mode() & 0o111 != 0;
        Self {
            owner: (metadata.uid(), metadata.gid()),
            mode: metadata.mode() & 0o7777,
            modified: Some(metadata.mtime()),
            capabilities: is_program.then(|| xattr(path, CAPABILITY_XATTR)).flatten(),
        }
    }

    /// Sets the attributes on a path that is not a symbolic link.
    pub fn apply(&self, path: &Path) -> io::Result<()> {
        // The owner comes first, because changing it clears setuid bits and capabilities.
        self.apply_to_link(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(self.mode))?;
        if let Some(value) = &self.capabilities {
            rustix::fs::lsetxattr(path, CAPABILITY_XATTR, value, XattrFlags::empty())?;
        }
        Ok(())
    }

    pub(super) fn apply_to_link(&self, path: &Path) -> io::Result<()> {
        std::os::unix::fs::lchown(path, Some(self.owner.0), Some(self.owner.1))?;
        let Some(tv_sec) = self.modified else { return Ok(()) };
        let time = Timespec { tv_sec, tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };
        Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

pub struct Writer {
    /// The new layer merged with those below it.
    pub(crate) tree: Tree,
    /// Owns the parent directories that have to be created.
    pub parent_owner: Owner,
    /// Host paths of resolved directories. They stay valid because no directory is ever replaced.
    directories: BTreeMap<PathBuf, PathBuf>,
    /// The first copy of each source inode that has several names.
    copies: BTreeMap<u64, PathBuf>,
    bytes_left: u64,
}

impl Writer {
    /// Writes at most `max_bytes` into the existing directory `layer`.
    pub fn new(layer: PathBuf, lower: &[PathBuf], max_bytes: u64) -> Result<Self> {
        Ok(Self {
            tree: Tree::open([&[layer], lower].concat())?,
            parent_owner: (0, 0),
            directories: BTreeMap::new(),
            copies: BTreeMap::new(),
            bytes_left: max_bytes,
        })
    }

    /// Creates a directory and its parents, and returns its host path. Directories of lower layers
    /// keep their attributes.
    pub fn directory(&mut self, path: &Path) -> Result<PathBuf> {
        if let Some(known) = self.directories.get(path) {
            return Ok(known.clone());
        }

        let mut host = self.tree.root.path.clone();
        let mut node = Some(self.tree.root.clone());
        for name in &self.tree.resolve(path)?.0 {
            host.push(name);
            node = node.map(|parent| parent.child(name)).transpose()?.flatten();

            let attributes = match &node {
                Some(node) if !node.metadata.is_dir() => {
                    fail!("cannot create directory {}: {} is a file", path.display(), name.display())
                }
                Some(node) if node.path == host => continue,
                Some(node) => Attributes::of(&node.path, &node.metadata),
                None => Attributes::directory(self.parent_owner),
            };

            self.charge(0)?;
            fs::create_dir(&host)?;
            attributes.apply(&host)?;
        }

        self.directories.insert(path.to_owned(), host.clone());
        Ok(host)
    }

    pub fn file(&mut self, path: &Path, content: impl Read, attributes: &Attributes) -> Result<()> {
        let host = self.vacate(path)?;
        let mut content = content.take(self.bytes_left);
        self.charge(io::copy(&mut content, &mut File::create_new(&host)?)?)?;
        Ok(attributes.apply(&host)?)
    }

    pub fn symlink(&mut self, path: &Path, target: &Path, attributes: &Attributes) -> Result<()> {
        let host = self.vacate(path)?;
        self.charge(0)?;
        std::os::unix::fs::symlink(target, &host)?;
        Ok(attributes.apply_to_link(&host)?)
    }

    /// Adds another name for a file that this writer has written.
    pub(super) fn hard_link(&mut self, path: &Path, target: &Path) -> Result<()> {
        self.charge(0)?;
        Ok(fs::hard_link(self.host_path(target)?, self.vacate(path)?)?)
    }

    /// Copies one node, without its children. Devices, sockets and pipes are skipped.
    pub(crate) fn copy(&mut self, path: &Path, source: &Node, attributes: &Attributes) -> Result<()> {
        let metadata = &source.metadata;
        if metadata.is_dir() {
            attributes.apply(&self.directory(path)?)?;
        } else if metadata.is_symlink() {
            self.symlink(path, &fs::read_link(&source.path)?, attributes)?;
        } else if let Some(first) = self.copies.get(&metadata.ino()).filter(|first| *first != path).cloned() {
            self.hard_link(path, &first)?;
        } else if metadata.is_file() {
            self.file(path, File::open(&source.path)?, attributes)?;
            if metadata.nlink() > 1 {
                self.copies.insert(metadata.ino(), path.to_owned());
            }
        }

        Ok(())
    }

    fn host_path(&mut self, path: &Path) -> Result<PathBuf> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else {
            fail!("{path:?} is not a file name");
        };
        Ok(self.directory(parent)?.join(name))
    }

    /// Removes an earlier file of this layer at `path`, and returns the host path.
    fn vacate(&mut self, path: &Path) -> Result<PathBuf> {
        let host = self.host_path(path)?;
        match fs::remove_file(&host) {
            Ok(()) => self.copies.retain(|_, copy| copy != path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => fail!("cannot replace {}: {error}", path.display()),
        }
        Ok(host)
    }

    fn charge(&mut self, bytes: u64) -> Result<()> {
        let Some(left) = self.bytes_left.checked_sub(bytes + ENTRY_BYTES) else {
            fail!("the build exceeded its disk limit; raise it with --disk");
        };
        self.bytes_left = left;
        Ok(())
    }
}
