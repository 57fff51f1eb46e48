//! Writes a snapshot into an empty directory.
//!
//! The snapshot is not trusted: each name is created anew through the descriptor of its directory, so nothing
//! is written outside the target. One thread creates the files while others fetch their content.

use crate::archive::SPECIAL_BITS;
use crate::check::{Indexed, Survey};
use crate::error::{Error, Result};
use crate::key::hash;
use crate::repository::{Repository, Session};
use crate::snapshot::{DATA, DUMP, Snapshot};
use crate::walk::{DEPTH_MAX, is_kept_attribute, open_at};
use rustic_core::repofile::{BlobType, Metadata, Node, NodeType};
use rustic_core::{DataId, TreeId};
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, mpsc};

/// The name under which a restore puts the output of the dump command into the volume.
pub const DUMP_FILE: &str = "nodectl-backup.dump";
/// Requests in flight, to hide the store's latency.
const FETCHERS: usize = 8;
/// Blocks of zeros become holes.
const BLOCK_BYTES: usize = 4096;
/// A restore stops before it fills the disk that other apps are writing to.
const FREE_BYTES_MIN: u64 = 64 << 20;

impl Repository {
    /// Restores the snapshot with this id, prefix of an id, or `latest`, into an empty or absent directory,
    /// which must be out of every app's reach. Writes nothing to the store. The files are not synced.
    ///
    /// # Errors
    /// The snapshot is absent or damaged, or the store or the disk fails. The directory is then incomplete;
    /// after [`Error::Corrupt`] it has every undamaged file.
    pub fn restore(&self, snapshot: &str, target: &Path) -> Result<Snapshot> {
        let snapshot = self.find_snapshot(snapshot)?;
        let session = self.read();
        let indexed = match Survey::take(&session)?.is_sound() {
            true => session.run(session.open()?.to_indexed())?,
            false => session.run(session.open()?.to_indexed_checked())?,
        };

        let root = open_empty(target).map_err(Error::file("restore into", target))?;
        let shared = Shared {
            session: &session,
            indexed: &indexed,
            failure: OnceLock::new(),
            damage: OnceLock::new(),
        };
        // Each queued part holds its file open.
        let (parts, queue) = mpsc::sync_channel(FETCHERS * 4);
        let queue = Mutex::new(queue);
        std::thread::scope(|scope| {
            for _ in 0..FETCHERS {
                scope.spawn(|| shared.fetch_all(&queue));
            }
            let mut creator = Creator { shared: &shared, root: &root, parts, linked: BTreeMap::new() };
            shared.note(creator.create_root(snapshot.tree));
        });

        shared.failure.into_inner().or(shared.damage.into_inner()).map_or(Ok(Snapshot::of(&snapshot)), Err)
    }
}

fn open_empty(path: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    match fs::read_dir(path)?.next() {
        None => File::open(path),
        Some(_) => Err(io::ErrorKind::DirectoryNotEmpty.into()),
    }
}

struct Shared<'a> {
    session: &'a Session,
    indexed: &'a Indexed,
    /// Stops the restore.
    failure: OnceLock<Error>,
    damage: OnceLock<Error>,
}

/// A file that is being filled. Its last user sets its metadata, because a write clears some of it.
struct OpenFile {
    file: File,
    path: PathBuf,
    metadata: Metadata,
}

struct Part {
    file: Arc<OpenFile>,
    blob: DataId,
    offset: u64,
}

impl Shared<'_> {
    fn note(&self, result: Result<()>) {
        match result {
            Ok(()) => {}
            Err(error @ Error::Corrupt { .. }) => drop(self.damage.set(error)),
            Err(error) => drop(self.failure.set(error)),
        }
    }

    fn damaged(&self, path: &Path) -> Error {
        let damage = || self.session.repository().corrupt(format!("data of {path:?} is missing or damaged"));
        self.session.0.failure().unwrap_or_else(damage)
    }

    fn fetch_all(&self, queue: &Mutex<mpsc::Receiver<Part>>) {
        let next = || queue.lock().expect("no panic while it is held").recv().ok();
        while let Some(part) = next() {
            if self.failure.get().is_none() {
                self.note(self.fetch(&part).and_then(|()| release(part.file)));
            }
        }
    }

    fn fetch(&self, part: &Part) -> Result<()> {
        let OpenFile { file, path, .. } = &*part.file;
        let content = self.indexed.cat_blob(BlobType::Data, &part.blob.to_hex()).ok();
        let content =
            content.filter(|content| hash(content) == *part.blob).ok_or_else(|| self.damaged(path))?;
        write_sparse(file, &content, part.offset).map_err(Error::file("restore", path))
    }
}

struct Creator<'a> {
    shared: &'a Shared<'a>,
    root: &'a File,
    parts: mpsc::SyncSender<Part>,
    /// The first path of each file with several names, by its device, inode and content.
    linked: BTreeMap<(u64, u64, Vec<DataId>), PathBuf>,
}

impl Creator<'_> {
    fn create_root(&mut self, tree: TreeId) -> Result<()> {
        let (root, path) = (self.root, Path::new(""));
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

        self.create_all(root, path, children);
        set_metadata(root, &data.meta).map_err(Error::file("restore", Path::new(".")))
    }

    fn nodes(&self, tree: Option<TreeId>, path: &Path) -> Result<Vec<Node>> {
        let tree = tree.and_then(|id| self.shared.indexed.get_tree(&id).ok());
        tree.map(|tree| tree.nodes).ok_or_else(|| self.shared.damaged(&Path::new("/").join(path)))
    }

    fn create_all(&mut self, directory: &File, path: &Path, nodes: Vec<Node>) {
        let shared = self.shared;
        for node in nodes.into_iter().take_while(|_| shared.failure.get().is_none()) {
            shared.note(self.create(directory, path, node));
        }
    }

    fn create(&mut self, directory: &File, parent: &Path, node: Node) -> Result<()> {
        let name = node.name().into_owned();
        let path = parent.join(&name);
        let is_plain = !matches!(name.as_bytes(), b"" | b"." | b"..") && !name.as_bytes().contains(&b'/');
        if !is_plain || parent.iter().count() >= DEPTH_MAX {
            return Err(self
                .shared
                .session
                .repository()
                .corrupt(format!("it has the invalid path {path:?}")));
        }

        let failed = Error::file::<io::Error>("restore", &path);
        match &node.node_type {
            NodeType::File => self.create_file(directory, &name, &path, node),
            NodeType::Dir => {
                let created = rustix::fs::mkdirat(directory, &name, Mode::RWXU)
                    .and_then(|()| open_at(directory, &name, OFlags::DIRECTORY))
                    .map_err(|error| failed(error.into()))?;
                self.create_all(&created, &path, self.nodes(node.subtree, &path)?);
                set_metadata(&created, &node.meta).map_err(failed)
            }
            NodeType::Symlink { .. } => create_link(directory, &name, &node).map_err(failed),
            NodeType::Fifo => create_pipe(directory, &name, &node.meta).map_err(failed),
            // nodectl stores none, and a device would give an app access to the host.
            NodeType::Dev { .. } | NodeType::Chardev { .. } | NodeType::Socket => Ok(()),
        }
    }

    fn create_file(&mut self, directory: &File, name: &OsStr, path: &Path, node: Node) -> Result<()> {
        let (content, metadata) = (node.content.unwrap_or_default(), node.meta);
        if metadata.links > 1 {
            let identity = (metadata.device_id, metadata.inode, content.clone());
            let first = self.linked.entry(identity).or_insert_with(|| path.to_owned());
            if first != path {
                return hard_link(self.root, first, directory, name).map_err(Error::file("restore", path));
            }
        }

        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let created = rustix::fs::openat(directory, name, flags, Mode::RUSR | Mode::WUSR);
        let file = File::from(created.map_err(Error::file("restore", path))?);
        file.set_len(metadata.size).map_err(Error::file("restore", path))?;
        let file = Arc::new(OpenFile { file, path: path.to_owned(), metadata });

        let mut offset = 0;
        for blob in content {
            let entry = self.shared.indexed.get_index_entry(&blob).map_err(|_| self.shared.damaged(path))?;
            self.parts.send(Part { file: file.clone(), blob, offset }).map_err(Error::failed)?;
            offset += u64::from(entry.data_length());
        }

        if offset != file.metadata.size {
            return Err(self.shared.damaged(path));
        }
        release(file)
    }
}

fn release(file: Arc<OpenFile>) -> Result<()> {
    let Some(OpenFile { file, path, metadata }) = Arc::into_inner(file) else { return Ok(()) };
    set_metadata(&file, &metadata).map_err(Error::file("restore", &path))
}

fn write_sparse(file: &File, mut content: &[u8], mut offset: u64) -> io::Result<()> {
    let space = rustix::fs::fstatvfs(file)?;
    if space.f_bavail.saturating_mul(space.f_frsize)
        < FREE_BYTES_MIN.min(space.f_blocks * space.f_frsize / 50)
    {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the node's disk is nearly full"));
    }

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

/// Descends by single names, since the whole path may be longer than the kernel accepts.
fn hard_link(root: &File, first: &Path, directory: &File, name: &OsStr) -> io::Result<()> {
    let mut parent = root.try_clone()?;
    for step in first.parent().into_iter().flatten() {
        parent = open_at(&parent, step, OFlags::DIRECTORY)?;
    }
    Ok(rustix::fs::linkat(&parent, first.file_name().unwrap_or_default(), directory, name, AtFlags::empty())?)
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

    for attribute in metadata.extended_attributes.iter().filter(|it| is_kept_attribute(it.name.as_bytes())) {
        let value = attribute.value.as_deref().unwrap_or_default();
        rustix::fs::fsetxattr(file, &attribute.name, value, XattrFlags::empty())?;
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
