//! Finds the files that a new layer has in common with the earlier layers of the same app, to store them as hard links.
//!
//! A link has the owner, mode, time and attributes of its original, so all of these must be equal, like the content.

use super::super::error::Fault;
use super::super::tar::{Entry, Reader};
use super::attributes;
use super::root::{self, Directory, ExistingEntry};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// cron, logrotate and Postfix refuse a file that has other links, and so do `gunzip` and its relatives.
const UNSHARED_DIRECTORIES: [&[u8]; 2] = [b"etc/", b"var/spool/"];
const UNSHARED_EXTENSIONS: [&[u8]; 3] = [b".gz", b".bz2", b".xz"];

/// The unpacked layers that a new one may share files with.
#[derive(Default)]
pub(crate) struct Earlier {
    layers: Vec<File>,
    /// The last directory, in each layer that has it. Archives list a directory's entries together.
    directories: Option<(Vec<u8>, Vec<OwnedFd>)>,
    /// In the order of the archive.
    pub shared: Vec<SharedFile>,
}

pub(crate) struct SharedFile {
    /// Relative to the layer, and without symbolic links.
    pub path: Vec<u8>,
    /// The start of its content in the archive.
    pub offset: u64,
    pub size_bytes: u64,
}

/// An earlier file with the path and attributes of an entry.
pub(super) struct Candidate {
    /// Its position in `Earlier::directories`.
    directory: usize,
    file: File,
    equal_bytes: u64,
    /// The part of the entry that was read after the equal bytes.
    different: Vec<u8>,
}

impl Earlier {
    /// A layer that cannot be opened shares nothing.
    pub fn open(layers: &[PathBuf]) -> Self {
        Self { layers: layers.iter().filter_map(|layer| File::open(layer).ok()).collect(), ..Self::default() }
    }

    pub fn shared_bytes(&self) -> u64 {
        self.shared.iter().map(|file| file.size_bytes).sum()
    }

    pub(super) fn find(&mut self, parent: &Directory, name: &[u8], entry: &Entry) -> Option<Candidate> {
        if self.layers.is_empty() || entry.sparse.is_some() || !is_shareable(&parent.join(name)) {
            return None;
        }

        let path = parent.join(b".");
        if self.directories.as_ref().is_none_or(|(last, _)| *last != path) {
            let open = |layer: &File| root::open_below(layer.as_fd(), &path);
            let found = self.layers.iter().filter_map(open).collect();
            self.directories = Some((path, found));
        }

        let (_, directories) = self.directories.as_ref()?;
        directories.iter().enumerate().find_map(|(directory, fd)| {
            let file = open_file(fd.as_fd(), name).filter(|file| attributes::are_set(file, entry))?;
            Some(Candidate { directory, file, equal_bytes: 0, different: Vec::new() })
        })
    }

    /// Makes `name` a link to a candidate that was compared. Returns false if it differs, or has too many links.
    pub(super) fn link(&mut self, from: &Candidate, parent: &Directory, name: &[u8], entry: &Entry) -> bool {
        let Some((_, directories)) = &self.directories else { return false };
        let is_linked = from.equal_bytes == entry.size
            && fs::linkat(&directories[from.directory], name, parent, name, AtFlags::empty()).is_ok();
        if is_linked {
            let path = parent.join(name);
            self.shared.push(SharedFile { path, offset: entry.offset, size_bytes: entry.size });
        }
        is_linked
    }
}

impl Candidate {
    /// Reads the entry's content until it ends or differs.
    pub fn compare(&mut self, reader: &mut Reader<'_, impl Read>, buffer: &mut [u8]) -> Result<(), Fault> {
        let (ours, theirs) = buffer.split_at_mut(buffer.len() / 2);
        loop {
            let count = reader.read_payload(ours)?;
            if count == 0 {
                return Ok(());
            }

            let is_read = self.file.read_exact_at(&mut theirs[..count], self.equal_bytes).is_ok();
            if !is_read || ours[..count] != theirs[..count] {
                self.different = ours[..count].to_vec();
                return Ok(());
            }
            self.equal_bytes += count as u64;
        }
    }

    /// Writes the part of the entry that the comparison has consumed, and returns its size.
    pub fn write_consumed(self, output: &mut File) -> io::Result<u64> {
        if io::copy(&mut self.file.take(self.equal_bytes), output)? < self.equal_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        output.write_all(&self.different)?;
        Ok(self.equal_bytes + self.different.len() as u64)
    }
}

fn is_shareable(path: &[u8]) -> bool {
    !UNSHARED_DIRECTORIES.iter().any(|directory| path.starts_with(directory))
        && !UNSHARED_EXTENSIONS.iter().any(|extension| path.ends_with(extension))
}

/// `None` for anything but a regular file.
fn open_file(directory: BorrowedFd<'_>, name: &[u8]) -> Option<File> {
    if !matches!(root::stat_entry(directory, name), Ok(ExistingEntry::Some(FileType::RegularFile))) {
        return None;
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    fs::openat(directory, name, flags, Mode::empty()).ok().map(File::from)
}
