//! Unpacks an untrusted tar archive. Nothing is written outside the destination: names cannot climb out of it,
//! no symbolic link below it is followed, and hard links, devices and set-id bits are not created.

use super::{Warn, failed, shown};
use crate::clock;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, fchown, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tar::{Archive, Entry, EntryType};

const BUFFER_BYTES: usize = 256 << 10;

pub struct Unpacker<'a> {
    /// An existing directory receives the archive's entries. Any other path is the new name of its one file or
    /// directory.
    pub destination: &'a Path,
    /// The only name that the archive may have at its top, if that is known.
    pub expected: Option<&'a OsStr>,
    /// The user and group of new files.
    pub owner: Option<(u32, u32)>,
}

/// The state of one archive's unpacking.
struct Writer {
    owner: Option<(u32, u32)>,
    /// The parent of the entry before. It needs no second look, because no entry can replace a directory.
    checked_parent: PathBuf,
    /// The topmost directories that the archive has created.
    new_directories: BTreeSet<PathBuf>,
    buffer: Vec<u8>,
}

impl Unpacker<'_> {
    /// Returns the bytes of all files. A file replaces an existing one only once it is complete.
    pub fn unpack(&self, input: impl Read, warn: Warn<'_>) -> io::Result<u64> {
        // The user chose the destination, so a link to it is followed.
        let root = fs::canonicalize(self.destination);
        let wants_directory = root.is_err() && self.destination.as_os_str().as_bytes().ends_with(b"/");
        // Without a slash at its end, which would make the kernel follow a link that the archive puts there.
        let root = root.unwrap_or_else(|_| self.destination.components().collect());
        let is_renamed = !root.is_dir();
        let is_special = is_renamed && root.exists() && !root.is_file();
        let mut top = self.expected.map(OsStr::to_owned);
        let (mut total_bytes, mut is_empty) = (0, true);

        let mut writer = Writer {
            owner: self.owner,
            checked_parent: PathBuf::new(),
            new_directories: BTreeSet::new(),
            buffer: vec![0; BUFFER_BYTES],
        };
        let mut archive = Archive::new(input);
        for entry in archive.entries()? {
            let mut entry = entry?;
            if entry.header().entry_type().is_pax_global_extensions() {
                continue;
            }
            let name = entry.path()?.into_owned();
            let parts = parts(&name)?;
            if is_renamed && is_empty && top.is_none() {
                top = parts.first().cloned();
            }
            is_empty = false;
            if top.is_some() && parts.first() != top.as_ref() {
                return Err(refusal(&name, "is not part of the file or directory that is being copied"));
            }

            let below = &parts[usize::from(is_renamed && top.is_some())..];
            if !is_renamed && below.is_empty() && !entry.header().entry_type().is_dir() {
                return Err(refusal(&name, "would replace the destination"));
            }
            if wants_directory && below.is_empty() && !entry.header().entry_type().is_dir() {
                return Err(io::Error::other(format!("there is no directory {}", shown(&root))));
            }
            let path = writer.create_parents(&root, below)?;
            total_bytes += writer
                .create(&mut entry, &path, is_special && below.is_empty(), warn)
                .map_err(failed("write", &path))?;
        }

        if is_empty { Err(io::Error::other("the archive is empty")) } else { Ok(total_bytes) }
    }
}

impl Writer {
    /// Returns the path of `parts`, all of whose parents below `root` are real directories.
    fn create_parents(&mut self, root: &Path, parts: &[OsString]) -> io::Result<PathBuf> {
        let mut path = root.to_owned();
        for part in parts {
            if !self.checked_parent.starts_with(&path) {
                self.create_directory(&path, 0o755).map_err(failed("write into", &path))?;
                self.checked_parent.clone_from(&path);
            }
            path.push(part);
        }
        Ok(path)
    }

    fn create(
        &mut self,
        entry: &mut Entry<'_, impl Read>,
        path: &Path,
        is_special: bool,
        warn: Warn<'_>,
    ) -> io::Result<u64> {
        let mode = entry.header().mode()? & 0o777;
        let kind = entry.header().entry_type();
        let is_file = matches!(kind, EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse);

        match kind {
            EntryType::Directory => self.create_directory(path, mode)?,
            // A destination such as /dev/null must not be replaced.
            _ if is_file && is_special => {
                return io::copy(entry, &mut File::options().write(true).open(path)?);
            }
            _ if is_file => {
                self.create_file(entry, path, mode)?;
                return Ok(entry.size());
            }
            EntryType::Symlink if !is_special => {
                let target = entry.link_name()?.map(|target| target.into_owned()).unwrap_or_default();
                replace(path, |new| symlink(&target, new).and_then(|()| self.give_away(new)))?;
            }
            _ => warn(format!("{} is left out: it is a hard link, pipe or device", shown(path))),
        }
        Ok(0)
    }

    fn create_directory(&mut self, path: &Path, mode: u32) -> io::Result<()> {
        match fs::symlink_metadata(path) {
            Ok(existing) if existing.is_dir() => Ok(()),
            Ok(existing) if existing.is_symlink() => {
                Err(io::Error::other("it is a symbolic link, not a directory"))
            }
            Ok(_) => Err(io::Error::other("it is a file, not a directory")),
            Err(_) => {
                // Its entries still have to be written.
                DirBuilder::new().mode(mode | 0o700).create(path)?;
                if !self.is_in_new_directory(path) {
                    self.new_directories.insert(path.to_owned());
                }
                self.give_away(path)
            }
        }
    }

    fn create_file(&mut self, entry: &mut Entry<'_, impl Read>, path: &Path, mode: u32) -> io::Result<()> {
        // A new directory has no readers yet, so its files need no temporary names.
        if self.is_in_new_directory(path)
            && let Ok(file) = create_new(path)
        {
            let result = self.write_file(entry, file, mode);
            if result.is_err() {
                let _ = fs::remove_file(path);
            }
            return result;
        }
        replace(path, |new| self.write_file(entry, create_new(new)?, mode))
    }

    fn write_file(&mut self, entry: &mut Entry<'_, impl Read>, mut file: File, mode: u32) -> io::Result<()> {
        let mut bytes_left = entry.size();
        while bytes_left > 0 {
            let piece = &mut self.buffer[..bytes_left.min(BUFFER_BYTES as u64) as usize];
            entry.read_exact(piece).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "the transfer broke off"),
                _ => error,
            })?;
            file.write_all(piece)?;
            bytes_left -= piece.len() as u64;
        }

        let modified = UNIX_EPOCH.checked_add(Duration::from_secs(entry.header().mtime().unwrap_or(0)));
        file.set_modified(modified.unwrap_or(UNIX_EPOCH))?;
        file.set_permissions(Permissions::from_mode(mode))?;
        self.owner.map_or(Ok(()), |(user, group)| fchown(&file, Some(user), Some(group)))
    }

    fn is_in_new_directory(&self, path: &Path) -> bool {
        path.ancestors().skip(1).any(|parent| self.new_directories.contains(parent))
    }

    fn give_away(&self, path: &Path) -> io::Result<()> {
        self.owner.map_or(Ok(()), |(user, group)| lchown(path, Some(user), Some(group)))
    }
}

/// Fails if the name exists, also as a link.
fn create_new(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// Creates a sibling of `path` and renames it. That never follows a link, and fails on a directory.
fn replace(path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let new = path.with_file_name(format!(".nodectl-cp-{:016x}", clock::random_u64()));
    let result = create(&new).and_then(|()| fs::rename(&new, path));
    if result.is_err() {
        let _ = fs::remove_file(&new);
    }
    result
}

fn parts(name: &Path) -> io::Result<Vec<OsString>> {
    let parts = name.components().filter(|part| *part != Component::CurDir).map(|part| match part {
        Component::Normal(part) => Ok(part.to_owned()),
        _ => Err(refusal(name, "leads out of the destination")),
    });
    parts.collect()
}

fn refusal(name: &Path, problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the archive's entry {} {problem}", shown(name)))
}
