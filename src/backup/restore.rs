//! Writes a snapshot into an empty directory.
//!
//! The snapshot is not trusted: each name is reached through the descriptor of its directory, and no link is
//! followed, so nothing is written outside the target. The walk creates the directories and queues the files'
//! content, which is then fetched in the order of the packs.

use crate::archive::SPECIAL_BITS;
use crate::blobs::Blobs;
use crate::error::{Error, Result};
use crate::key::hash;
use crate::parallel::try_map;
use crate::repository::Repository;
use crate::snapshot::{DATA, DUMP, Snapshot};
use crate::walk::{DEPTH_MAX, attribute_name, open_at};
use nodectl_base::tree::Reserve;
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustic_core::{DataId, Id, TreeId};
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name under which a restore puts the output of the dump command into the volume.
pub const DUMP_FILE: &str = "nodectl-backup.dump";
/// Bounds the memory, at about 500 bytes each.
const QUEUED_MAX: usize = 65_536;
/// Blocks of zeros become holes.
const BLOCK_BYTES: usize = 4096;

impl Repository {
    /// Restores the snapshot with this id, prefix of an id, or `latest`, into an empty or absent directory,
    /// which must be out of every app's reach. Writes nothing to the store. The files are not synced.
    ///
    /// # Errors
    /// The snapshot is absent or damaged, or the store or the disk fails. The directory is then incomplete;
    /// after [`Error::Corrupt`] it has every undamaged file.
    pub fn restore(&self, snapshot: &str, target: &Path) -> Result<Snapshot> {
        if has_entries(target) {
            return Err(Error::file("restore into", target)(io::ErrorKind::DirectoryNotEmpty));
        }
        self.resume_restore(snapshot, target)
    }

    /// Like [`Repository::restore`], but the directory may hold an interrupted restore of the same snapshot. Its
    /// content is checked, and only the rest is fetched.
    ///
    /// # Errors
    /// As for [`Repository::restore`].
    pub fn resume_restore(&self, snapshot: &str, target: &Path) -> Result<Snapshot> {
        let file = self.find_snapshot(snapshot)?;
        let (snapshot, session) = (Snapshot::of(&file), self.read());
        self.store.counters().snapshot_bytes += snapshot.size_bytes;
        let blobs = Blobs::load(&session)?;

        self.restore_with(&blobs, target, |restore| restore.create_root(file.tree))?;
        Ok(snapshot)
    }

    /// Restores files of the snapshots' top-level `directory` into `target`, each from the newest snapshot that
    /// has it.
    ///
    /// # Errors
    /// As for [`Repository::restore`], or no snapshot has one of the files.
    pub fn restore_files(&self, directory: &str, names: &[String], target: &Path) -> Result<()> {
        let absent = || Error::NotFound("no backup has the files".into());
        if !self.exists()? {
            return Err(absent());
        }
        let snapshots = self.snapshot_files()?.readable;
        let session = self.read();
        let blobs = Blobs::load(&session)?;

        let mut missing: BTreeSet<String> = names.iter().cloned().collect();
        let mut found = Vec::new();
        for snapshot in snapshots.iter().rev() {
            let nodes = list_directory(&blobs, snapshot.tree, &[DATA, directory])?;
            found.extend(nodes.into_iter().filter(|node| node.is_file() && missing.remove(&node.name)));
            if missing.is_empty() {
                return self.restore_with(&blobs, target, |restore| {
                    let root = restore.target.root;
                    restore.create_all(root, Path::new(""), found)?;
                    restore.flush()
                });
            }
        }
        Err(absent())
    }

    fn restore_with(
        &self,
        blobs: &Blobs<'_>,
        target: &Path,
        create: impl FnOnce(&mut Restore<'_>) -> Result<()>,
    ) -> Result<()> {
        let is_resumed = has_entries(target);
        let root = open_root(target).map_err(Error::file("restore into", target))?;
        let reserve = root.try_clone().and_then(Reserve::of).map_err(Error::file("restore into", target))?;
        let mut restore = Restore {
            target: Target { repository: self, root: &root, reserve: &reserve, is_resumed },
            blobs,
            queue: Queue::default(),
            linked: BTreeMap::new(),
            damage: None,
        };
        create(&mut restore)?;
        restore.damage.map_or(Ok(()), Err)
    }
}

/// The entries of a directory below `tree`; none if it is absent or damaged.
fn list_directory(blobs: &Blobs<'_>, tree: TreeId, path: &[&str]) -> Result<Vec<Node>> {
    let Some(tree) = blobs.tree(&tree)? else { return Ok(Vec::new()) };
    let Some((first, rest)) = path.split_first() else { return Ok(tree.nodes) };
    match tree.nodes.iter().find(|node| node.name == *first).and_then(|node| node.subtree) {
        Some(subtree) => list_directory(blobs, subtree, rest),
        None => Ok(Vec::new()),
    }
}

fn has_entries(path: &Path) -> bool {
    fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some())
}

fn open_root(path: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let root = File::open(path)?;
    remove_acls(&root)?;
    Ok(root)
}

/// New files would inherit a default ACL. A directory gets its own after its entries.
fn remove_acls(directory: &File) -> io::Result<()> {
    for name in ["system.posix_acl_default", "system.posix_acl_access"] {
        match rustix::fs::fremovexattr(directory, name) {
            Err(Errno::NODATA | Errno::NOTSUP) => {}
            removed => removed?,
        }
    }
    Ok(())
}

struct Restore<'a> {
    target: Target<'a>,
    blobs: &'a Blobs<'a>,
    queue: Queue,
    /// The first path of each file with several names, by its device, inode and content.
    linked: BTreeMap<(u64, u64, Vec<DataId>), PathBuf>,
    /// The first damage, which does not stop the restore.
    damage: Option<Error>,
}

/// The work that follows the walk, in this order.
#[derive(Default)]
struct Queue {
    parts: Vec<(Id, Part)>,
    /// Files without parts.
    empty_files: Vec<Arc<NewFile>>,
    /// Each file's first path, and another.
    links: Vec<(PathBuf, PathBuf)>,
    /// Those whose entries were all visited.
    directories: Vec<(PathBuf, Metadata)>,
}

/// A file that is being filled. Its last part sets its metadata, because a write clears some of it.
struct NewFile {
    path: PathBuf,
    metadata: Metadata,
}

struct Part {
    file: Arc<NewFile>,
    offset: u64,
    length: u32,
    /// An interrupted restore left other bytes there, so zeros must be written too.
    is_dirty: bool,
}

impl Restore<'_> {
    fn create_root(&mut self, tree: TreeId) -> Result<()> {
        let (root, path) = (self.target.root, Path::new(""));
        let nodes = self.nodes(Some(tree), path)?;
        let data = nodes.iter().find(|node| node.name == DATA && node.is_dir());
        let data =
            data.ok_or_else(|| Error::Invalid("nodectl did not make this backup: use restic".into()))?;
        let mut children = self.nodes(data.subtree, path)?;

        if let Some(dump) = nodes.iter().find(|node| node.name == DUMP && node.is_file()) {
            let mut dump = Node { name: DUMP_FILE.into(), ..dump.clone() };
            (dump.meta.uid, dump.meta.gid, dump.meta.mode) = (data.meta.uid, data.meta.gid, Some(0o640));
            children.retain(|node| node.name != DUMP_FILE);
            children.push(dump);
        }

        self.create_all(root, path, children)?;
        self.queue.directories.push((path.to_owned(), data.meta.clone()));
        self.flush()
    }

    fn nodes(&self, tree: Option<TreeId>, path: &Path) -> Result<Vec<Node>> {
        let tree = tree.map(|id| self.blobs.tree(&id)).transpose()?.flatten();
        tree.map(|tree| tree.nodes).ok_or_else(|| self.loss(&Path::new("/").join(path)))
    }

    fn loss(&self, path: &Path) -> Error {
        self.blobs.loss(format!("data of {path:?} is missing or damaged"))
    }

    /// Notes damage, and returns any other failure.
    fn go_on(&mut self, result: Result<()>) -> Result<()> {
        match result {
            Err(damage @ Error::Corrupt { .. }) => self.damage = self.damage.take().or(Some(damage)),
            other => other?,
        }
        Ok(())
    }

    fn create_all(&mut self, directory: &File, path: &Path, nodes: Vec<Node>) -> Result<()> {
        for node in nodes {
            let created = self.create(directory, path, node);
            self.go_on(created)?;

            let Queue { parts, empty_files, links, directories } = &self.queue;
            if parts.len() + empty_files.len() + links.len() + directories.len() >= QUEUED_MAX {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn create(&mut self, directory: &File, parent: &Path, node: Node) -> Result<()> {
        let name = node.name().into_owned();
        let path = parent.join(&name);
        let is_plain = !matches!(name.as_bytes(), b"" | b"." | b"..") && !name.as_bytes().contains(&b'/');
        if !is_plain || parent.iter().count() >= DEPTH_MAX {
            return Err(self.target.repository.corrupt(format!("it has the invalid path {path:?}")));
        }

        let failed = Error::file::<io::Error>("restore", &path);
        self.target.reserve.check(0, 1).map_err(&failed)?;
        let vacate = || self.target.vacate(directory, &name);
        match &node.node_type {
            NodeType::File => self.queue_file(&path, node),
            NodeType::Dir => {
                let created = self.target.create_directory(directory, &name).map_err(failed)?;
                self.create_all(&created, &path, self.nodes(node.subtree, &path)?)?;
                self.queue.directories.push((path.clone(), node.meta));
                Ok(())
            }
            NodeType::Symlink { .. } => {
                vacate().and_then(|()| create_link(directory, &name, &node)).map_err(failed)
            }
            NodeType::Fifo => {
                vacate().and_then(|()| create_pipe(directory, &name, &node.meta)).map_err(failed)
            }
            // nodectl stores none, and a device would give an app access to the host.
            NodeType::Dev { .. } | NodeType::Chardev { .. } | NodeType::Socket => Ok(()),
        }
    }

    fn queue_file(&mut self, path: &Path, node: Node) -> Result<()> {
        let (content, metadata) = (node.content.unwrap_or_default(), node.meta);
        if metadata.links > 1 {
            let identity = (metadata.device_id, metadata.inode, content.clone());
            let first = self.linked.entry(identity).or_insert_with(|| path.to_owned());
            if first != path {
                self.queue.links.push((first.clone(), path.to_owned()));
                self.target.repository.store.counters().restored_bytes += metadata.size;
                return Ok(());
            }
        }

        let (file, mut offset) = (Arc::new(NewFile { path: path.to_owned(), metadata }), 0);
        for blob in &content {
            let Some(length) = self.blobs.content_bytes(blob) else { break };
            self.queue.parts.push((**blob, Part { file: file.clone(), offset, length, is_dirty: false }));
            offset += u64::from(length);
        }

        let is_whole = offset == file.metadata.size;
        if Arc::strong_count(&file) == 1 {
            self.queue.empty_files.push(file);
        }
        if is_whole { Ok(()) } else { Err(self.loss(path)) }
    }

    fn flush(&mut self) -> Result<()> {
        let (target, Queue { mut parts, empty_files, links, directories }) =
            (self.target, std::mem::take(&mut self.queue));
        if target.is_resumed {
            parts = try_map(parts, |(id, part)| target.check(id, part))?.into_iter().flatten().collect();
        }

        for part in self.blobs.fetch(parts, |part, content| target.write(part, content))? {
            self.go_on(Err(self.loss(&part.file.path)))?;
            target.release(part.file, None)?;
        }
        try_map(empty_files, |file| target.release(file, None))?;

        for (first, path) in links {
            target.link(&first, &path).map_err(Error::file("restore", &path))?;
        }
        for (path, metadata) in directories {
            let finished = target.open_directory(&path).and_then(|opened| set_metadata(&opened, &metadata));
            finished.map_err(Error::file("restore", &Path::new(".").join(path)))?;
        }
        Ok(())
    }
}

/// The directory that is being filled.
#[derive(Clone, Copy)]
struct Target<'a> {
    repository: &'a Repository,
    root: &'a File,
    reserve: &'a Reserve,
    is_resumed: bool,
}

impl Target<'_> {
    fn create_directory(&self, parent: &File, name: &OsStr) -> io::Result<File> {
        match rustix::fs::mkdirat(parent, name, Mode::RWXU) {
            Err(Errno::EXIST) if self.is_resumed => {}
            created => created?,
        }

        let directory = open_at(parent, name, OFlags::DIRECTORY)?;
        if self.is_resumed {
            remove_acls(&directory)?;
        }
        Ok(directory)
    }

    /// Removes a link or a pipe that an interrupted restore made.
    fn vacate(&self, directory: &File, name: &OsStr) -> io::Result<()> {
        match self.is_resumed.then(|| rustix::fs::unlinkat(directory, name, AtFlags::empty())) {
            None | Some(Err(Errno::NOENT)) => Ok(()),
            Some(removed) => Ok(removed?),
        }
    }

    /// Returns the part unless an interrupted restore wrote it.
    fn check(&self, id: Id, part: Part) -> Result<Option<(Id, Part)>> {
        let (mut file, mut found) = (self.open_file(&part.file.path)?, Vec::new());
        file.seek(SeekFrom::Start(part.offset))
            .and_then(|_| (&file).take(part.length.into()).read_to_end(&mut found))
            .map_err(Error::file("read", &part.file.path))?;

        if found.len() != part.length as usize || hash(&found) != id {
            return Ok(Some((id, Part { is_dirty: found.iter().any(|byte| *byte != 0), ..part })));
        }
        self.repository.store.counters().restored_bytes += u64::from(part.length);
        self.release(part.file, Some(file)).map(|()| None)
    }

    fn write(&self, part: Part, content: &[u8]) -> Result<()> {
        let file = self.open_file(&part.file.path)?;
        self.reserve.check(content.len() as u64, 0).map_err(Error::file("restore", &part.file.path))?;
        match part.is_dirty {
            true => file.write_all_at(content, part.offset),
            false => write_sparse(&file, content, part.offset),
        }
        .map_err(Error::file("restore", &part.file.path))?;

        self.repository.store.counters().restored_bytes += u64::from(part.length);
        self.release(part.file, Some(file))
    }

    /// Completes the file if no other part of it is left.
    fn release(&self, file: Arc<NewFile>, opened: Option<File>) -> Result<()> {
        let Some(NewFile { path, metadata }) = Arc::into_inner(file) else { return Ok(()) };
        let file = opened.map_or_else(|| self.open_file(&path), Ok)?;
        file.set_len(metadata.size)
            .and_then(|()| set_metadata(&file, &metadata))
            .map_err(Error::file("restore", &path))
    }

    fn link(&self, first: &Path, path: &Path) -> io::Result<()> {
        let ((from, first), (to, name)) = (self.open_parent(first)?, self.open_parent(path)?);
        self.vacate(&to, name)?;
        Ok(rustix::fs::linkat(&from, first, &to, name, AtFlags::empty())?)
    }

    /// Creates the file unless it exists.
    fn open_file(&self, path: &Path) -> Result<File> {
        // A snapshot may name a pipe and a file alike.
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let open = || -> io::Result<File> {
            self.reserve.check(0, 1)?;
            let (parent, name) = self.open_parent(path)?;
            Ok(rustix::fs::openat(&parent, name, flags, Mode::RUSR | Mode::WUSR)?.into())
        };
        open().map_err(Error::file("restore", path))
    }

    fn open_parent<'p>(&self, path: &'p Path) -> io::Result<(File, &'p OsStr)> {
        Ok((self.open_directory(path.parent().unwrap_or(path))?, path.file_name().unwrap_or_default()))
    }

    /// Descends by single names, since the whole path may be longer than the kernel accepts.
    fn open_directory(&self, path: &Path) -> io::Result<File> {
        let mut directory = None;
        for name in path {
            directory = Some(open_at(directory.as_ref().unwrap_or(self.root), name, OFlags::DIRECTORY)?);
        }
        directory.map_or_else(|| self.root.try_clone(), Ok)
    }
}

fn write_sparse(file: &File, mut content: &[u8], mut offset: u64) -> io::Result<()> {
    while !content.is_empty() {
        let (first, rest) = content.split_at(content.len().min(BLOCK_BYTES - offset as usize % BLOCK_BYTES));
        let is_zero = |block: &[u8]| *block == [0; BLOCK_BYTES][..block.len()];
        let is_hole = is_zero(first);
        let alike = rest.chunks(BLOCK_BYTES).take_while(|block| is_zero(block) == is_hole);
        let length = first.len() + alike.map(<[u8]>::len).sum::<usize>();

        if !is_hole {
            file.write_all_at(&content[..length], offset)?;
        }
        (content, offset) = (&content[length..], offset + length as u64);
    }
    Ok(())
}

fn create_link(directory: &File, name: &OsStr, node: &Node) -> io::Result<()> {
    let (uid, gid) = owner(&node.meta);
    rustix::fs::symlinkat(node.node_type.to_link(), directory, name)?;
    rustix::fs::chownat(directory, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
    Ok(rustix::fs::utimensat(directory, name, &times(&node.meta), AtFlags::SYMLINK_NOFOLLOW)?)
}

fn create_pipe(directory: &File, name: &OsStr, metadata: &Metadata) -> io::Result<()> {
    rustix::fs::mknodat(directory, name, FileType::Fifo, Mode::RUSR, 0)?;
    set_metadata(&open_at(directory, name, OFlags::NONBLOCK)?, metadata)
}

/// The owner comes first, because changing it clears the set-id bits and the capabilities.
fn set_metadata(file: &File, metadata: &Metadata) -> io::Result<()> {
    let (uid, gid) = owner(metadata);
    rustix::fs::fchown(file, uid, gid)?;

    for attribute in &metadata.extended_attributes {
        let Some(name) = attribute_name(&attribute.name) else { continue };
        let value = attribute.value.as_deref().unwrap_or_default();
        rustix::fs::fsetxattr(file, &name[..], value, XattrFlags::empty())?;
    }

    let stored = metadata.mode.unwrap_or(0o600);
    let special = SPECIAL_BITS.iter().filter(|(_, go)| stored & go != 0).map(|(unix, _)| unix).sum::<u32>();
    rustix::fs::fchmod(file, Mode::from_raw_mode(stored & 0o777 | special))?;
    Ok(rustix::fs::futimens(file, &times(metadata))?)
}

fn owner(metadata: &Metadata) -> (Option<Uid>, Option<Gid>) {
    let valid = |id: Option<u32>| id.filter(|id| *id != u32::MAX);
    (valid(metadata.uid).map(Uid::from_raw), valid(metadata.gid).map(Gid::from_raw))
}

fn times(metadata: &Metadata) -> Timestamps {
    let nanoseconds = metadata.mtime.unwrap_or_default().as_nanosecond();
    let time = Timespec {
        tv_sec: nanoseconds.div_euclid(1_000_000_000) as _,
        tv_nsec: nanoseconds.rem_euclid(1_000_000_000) as _,
    };
    Timestamps { last_access: time, last_modification: time }
}
