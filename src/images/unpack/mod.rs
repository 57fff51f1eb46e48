//! Unpacks a layer archive into an overlayfs lower directory.
//!
//! Owners, modes, times and attributes come from the archive, with ids unshifted. Whiteouts are converted to
//! the overlayfs form (a character device 0:0; `trusted.overlay.opaque`). All access goes through the
//! directory descriptors in `root.rs`, never through a path that the archive could redirect.
//!
//! Where tar readers differ, this one behaves as follows:
//! * An entry below a symbolic link (`lib -> /usr/lib`, then `lib/x`) follows the link, with
//!   the layer as the root directory.
//! * A second entry of the same name replaces the first; two directories merge.
//! * Device nodes are skipped: a container gets its own `/dev`.
//! * A whiteout hides entries of lower layers, never of its own layer (OCI). It makes a directory
//!   of the same name opaque, and has no effect on a file.
//! * Missing parents are owned by root with mode 0755, unless a lower layer has them (`lower.rs`).

mod attributes;
mod earlier;
mod lower;
mod root;

pub(crate) use earlier::{Earlier, SharedFile};
pub(crate) use lower::ImpliedParents;

use super::error::{Doing, Fault, refuse, shown};
use super::limits::Limits;
use super::paths::{self, EntryTarget};
use super::tar::{Entry, Kind, Reader};
use super::writeback::Writeback;
use root::{Directory, ExistingEntry, Root};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, Timespec};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

/// The size of an unpacked layer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unpacked {
    /// Bytes of all files, holes counted.
    pub bytes: u64,
    pub entries: u64,
}

/// Unpacks the archive from `source` into the empty directory `into`, reading to the end. After an error the
/// caller must remove the partial content of `into`. `lower` lists the directories of the layers below, top
/// first, and may be empty. The files that `earlier` has too become hard links.
pub fn unpack(
    source: &mut dyn Read,
    into: BorrowedFd<'_>,
    lower: &[PathBuf],
    earlier: &mut Earlier,
    limits: &Limits,
) -> Result<(Unpacked, ImpliedParents), Fault> {
    let mut reader = Reader::new(source, limits, limits.max_layer_entries);
    let mut unpacker = Unpacker {
        root: Root::new(into, lower, limits)?,
        earlier,
        limits,
        skipped_devices: BTreeSet::new(),
        so_far: Unpacked::default(),
        buffer: vec![0; super::streams::BUFFER_BYTES],
    };
    while let Some(entry) = reader.next()? {
        unpacker.add(&entry, &mut reader)?;
    }

    // Bytes after the end marker are no entries, but they count towards the digest.
    reader.skip_trailer()?;
    Ok((unpacker.so_far, unpacker.root.finish()?))
}

struct Unpacker<'a> {
    root: Root<'a>,
    earlier: &'a mut Earlier,
    limits: &'a Limits,
    /// Hard links to these are skipped too.
    skipped_devices: BTreeSet<Vec<u8>>,
    so_far: Unpacked,
    buffer: Vec<u8>,
}

impl Unpacker<'_> {
    fn add(&mut self, entry: &Entry, reader: &mut Reader<'_, impl Read>) -> Result<(), Fault> {
        self.so_far.entries += 1;
        match paths::place(&entry.path, self.limits)? {
            EntryTarget::Root if entry.kind == Kind::Folder => self.set_root(entry),
            EntryTarget::Root | EntryTarget::Ignored => Ok(()),
            EntryTarget::At { parent, name } => {
                self.make(entry, &parent, &name, reader).map_err(|fault| fault.within(shown(&entry.path)))
            }
            EntryTarget::Whiteout { parent, name } => self.whiteout(&parent, &name),
            EntryTarget::Opaque { dir } => attributes::set_opaque(self.root.folder(&dir)?.as_fd()),
        }
    }

    /// Applies the archive's `./` entry: the root directory's owner, mode and time.
    fn set_root(&mut self, entry: &Entry) -> Result<(), Fault> {
        self.root.record_time(Vec::new(), Some(entry.mtime))?;
        attributes::set_on_descriptor(self.root.folder(b"")?.as_fd(), entry)
    }

    fn make(
        &mut self,
        entry: &Entry,
        parent: &[u8],
        name: &[u8],
        reader: &mut Reader<'_, impl Read>,
    ) -> Result<(), Fault> {
        let parent = self.root.folder(parent)?;
        let dir = parent.as_fd();
        match entry.kind {
            Kind::Device => {
                let path = parent.join(name);
                self.root.count_remembered(&path)?;
                self.skipped_devices.insert(path);
                Ok(())
            }
            Kind::Folder => self.make_dir(entry, &parent, name),
            Kind::File => {
                self.root.remove(dir, name)?;
                self.make_file(entry, &parent, name, reader)
            }
            Kind::Symlink => {
                paths::check_symlink_target(&entry.link, self.limits)?;
                self.root.remove(dir, name)?;
                fs::symlinkat(&*entry.link, dir, name).doing(|| format!("make link {}", shown(name)))?;
                attributes::set_by_name(dir, name, entry, None)
            }
            Kind::Fifo => {
                self.root.remove(dir, name)?;
                let mode = Mode::from_raw_mode(entry.mode);
                fs::mknodat(dir, name, FileType::Fifo, mode, 0)
                    .doing(|| format!("make fifo {}", shown(name)))?;
                attributes::set_by_name(dir, name, entry, Some(mode))
            }
            Kind::HardLink => self.make_hard_link(entry, dir, name),
        }
    }

    fn make_dir(&mut self, entry: &Entry, parent: &Directory, name: &[u8]) -> Result<(), Fault> {
        let made = match root::stat_entry(parent.as_fd(), name)? {
            ExistingEntry::Some(FileType::Directory) => root::open_dir(parent.as_fd(), name)?,
            ExistingEntry::Nothing => root::make_dir(parent.as_fd(), name)?,
            ExistingEntry::Some(_) | ExistingEntry::Whiteout => {
                self.root.replace_with_dir(parent.as_fd(), name)?
            }
        };
        self.root.record_time(parent.join(name), Some(entry.mtime))?;
        attributes::set_on_descriptor(made.as_fd(), entry)
    }

    fn make_file(
        &mut self,
        entry: &Entry,
        parent: &Directory,
        name: &[u8],
        reader: &mut Reader<'_, impl Read>,
    ) -> Result<(), Fault> {
        self.count_bytes(entry.real_size())?;
        let mut candidate = self.earlier.find(parent, name, entry);
        if let Some(candidate) = &mut candidate {
            candidate.compare(reader, &mut self.buffer)?;
            if self.earlier.link(candidate, parent, name, entry) {
                return Ok(());
            }
        }

        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = fs::openat(parent, name, flags, Mode::from_raw_mode(0o600))
            .doing(|| format!("make file {}", shown(name)))?;
        let mut file = File::from(file);
        match candidate {
            Some(candidate) => {
                let writing = || format!("write {}", shown(&entry.path));
                let written_bytes = candidate.write_consumed(&mut file).doing(writing)?;
                self.copy(&mut file, entry.size - written_bytes, reader).doing_with(writing)?;
            }
            None => self.write_payload(entry, &mut file, reader)?,
        }
        attributes::set_on_descriptor(file.as_fd(), entry)?;
        attributes::set_time_on_descriptor(file.as_fd(), entry.mtime)
    }

    fn count_bytes(&mut self, size: u64) -> Result<(), Fault> {
        if size > self.limits.max_file_bytes {
            refuse!("the file has {size} bytes; the limit is {}", self.limits.max_file_bytes);
        }
        self.so_far.bytes = self.so_far.bytes.saturating_add(size);
        if self.so_far.bytes > self.limits.max_layer_unpacked_bytes {
            refuse!("the layer unpacks to more than {} bytes", self.limits.max_layer_unpacked_bytes);
        }
        Ok(())
    }

    fn write_payload(
        &mut self,
        entry: &Entry,
        file: &mut File,
        reader: &mut Reader<'_, impl Read>,
    ) -> Result<(), Fault> {
        let writing = || format!("write {}", shown(&entry.path));
        match &entry.sparse {
            None => self.copy(file, entry.size, reader).doing_with(writing),
            Some(sparse) => {
                file.set_len(sparse.real_size).doing(writing)?;
                for (offset, length) in &sparse.pieces {
                    file.seek(SeekFrom::Start(*offset)).doing(writing)?;
                    self.copy(file, *length, reader).doing_with(writing)?;
                }
                Ok(())
            }
        }
    }

    fn copy(&mut self, file: &mut File, mut length: u64, reader: &mut Reader<'_, impl Read>) -> CopyResult {
        let writing = || String::from("write a file of the layer");
        let mut writeback = Writeback::default();
        while length > 0 {
            let most = usize::try_from(length).unwrap_or(usize::MAX).min(self.buffer.len());
            let read = reader.read_payload(&mut self.buffer[..most])?;
            if read == 0 {
                refuse!("its data is shorter than its size");
            }
            file.write_all(&self.buffer[..read]).doing(writing)?;
            writeback.wrote(file, read).doing(writing)?;
            length -= read as u64;
        }

        writeback.finish().doing(writing)
    }

    fn make_hard_link(&mut self, entry: &Entry, dir: BorrowedFd<'_>, name: &[u8]) -> Result<(), Fault> {
        let missing =
            || refuse!("it is a hard link to {}, which the layer does not have", shown(&entry.link));
        let (target_parent, target_name) = paths::hard_link_target(&entry.link, self.limits)?;
        let Some(target_parent) = self.root.existing_dir(&target_parent)? else { return missing() };

        let target_dir = target_parent.as_fd();
        match root::stat_entry(target_dir, &target_name)? {
            // `linkat` links a symbolic link itself, never its target.
            ExistingEntry::Some(FileType::RegularFile | FileType::Fifo | FileType::Symlink) => {}
            ExistingEntry::Some(other) => refuse!("it is a hard link to {}", root::named(other)),
            ExistingEntry::Whiteout => refuse!("it is a hard link to {}, a whiteout", shown(&entry.link)),
            ExistingEntry::Nothing if self.skipped_devices.contains(&target_parent.join(&target_name)) => {
                return Ok(());
            }
            ExistingEntry::Nothing => return missing(),
        }

        if root::same_file(dir, name, target_dir, &target_name)? {
            return Ok(());
        }

        self.root.remove(dir, name)?;
        match fs::linkat(target_dir, &*target_name, dir, name, AtFlags::empty()) {
            // The target was inside the directory that the link replaces.
            Err(Errno::NOENT) => missing(),
            result => result.doing(|| format!("link {} to {}", shown(&entry.path), shown(&entry.link))),
        }
    }

    fn whiteout(&mut self, parent: &[u8], name: &[u8]) -> Result<(), Fault> {
        let dir = self.root.folder(parent)?;
        let dir = dir.as_fd();
        match root::stat_entry(dir, name)? {
            ExistingEntry::Nothing => root::make_whiteout(dir, name),
            ExistingEntry::Some(FileType::Directory) => {
                attributes::set_opaque(root::open_dir(dir, name)?.as_fd())
            }
            ExistingEntry::Some(_) | ExistingEntry::Whiteout => Ok(()),
        }
    }
}

type CopyResult = Result<(), Fault>;

/// Adds the file name to a copy error.
trait DoingWith {
    fn doing_with(self, action: impl FnOnce() -> String) -> CopyResult;
}
impl DoingWith for CopyResult {
    fn doing_with(self, action: impl FnOnce() -> String) -> CopyResult {
        self.map_err(|fault| match fault {
            Fault::Io { source, .. } => Fault::Io { action: action(), source },
            refused @ Fault::Refused(_) => refused,
        })
    }
}

fn timespec((seconds, nanos): (i64, u32)) -> Timespec {
    Timespec { tv_sec: seconds, tv_nsec: nanos.into() }
}

/// Whether a layer hides everything below it.
pub(crate) fn is_opaque(layer: &Path) -> Result<bool, Fault> {
    match fs::lgetxattr(layer, attributes::OPAQUE, &mut [0u8; 1][..]) {
        Ok(_) => Ok(true),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error).doing(|| format!("look at {}", layer.display())),
    }
}
