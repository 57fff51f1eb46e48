//! Unpacks an untrusted tar archive. Nothing is written outside the destination: names cannot climb out of it,
//! no symbolic link below it is followed, and hard links, devices and set-id bits are not created.

use super::{Warn, failed, shown};
use crate::clock;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tar::{Archive, Entry, EntryType};

/// With less, `io::copy` uses a buffer of its own.
const BUFFER_BYTES_MIN: u64 = 16 << 10;
const BUFFER_BYTES_MAX: u64 = 256 << 10;

pub struct Unpacker<'a> {
    /// An existing directory receives the archive's entries. Any other path is the new name of its one file or
    /// directory.
    pub destination: &'a Path,
    /// The only name that the archive may have at its top, if that is known.
    pub expected: Option<&'a OsStr>,
    /// The user and group of new files.
    pub owner: Option<(u32, u32)>,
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

        let mut checked_parent = PathBuf::new();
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
            let path = self.create_parents(&root, below, &mut checked_parent)?;
            total_bytes += self
                .create(&mut entry, &path, is_special && below.is_empty(), warn)
                .map_err(failed("write", &path))?;
        }

        if is_empty { Err(io::Error::other("the archive is empty")) } else { Ok(total_bytes) }
    }

    /// Returns the path of `parts`, all of whose parents below `root` are real directories. `checked` is the parent of
    /// the entry before, which needs no second look, because no entry can replace a directory.
    fn create_parents(&self, root: &Path, parts: &[OsString], checked: &mut PathBuf) -> io::Result<PathBuf> {
        let mut path = root.to_owned();
        for part in parts {
            if !checked.starts_with(&path) {
                self.create_directory(&path, 0o755).map_err(failed("write into", &path))?;
                checked.clone_from(&path);
            }
            path.push(part);
        }
        Ok(path)
    }

    fn create(
        &self,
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
                self.replace(path, |new| write_file(entry, new, mode))?;
                return Ok(entry.size());
            }
            EntryType::Symlink if !is_special => {
                let target = entry.link_name()?.map(|target| target.into_owned()).unwrap_or_default();
                self.replace(path, |new| symlink(&target, new))?;
            }
            _ => warn(format!("{} is left out: it is a hard link, pipe or device", shown(path))),
        }
        Ok(0)
    }

    fn create_directory(&self, path: &Path, mode: u32) -> io::Result<()> {
        match fs::symlink_metadata(path) {
            Ok(existing) if existing.is_dir() => Ok(()),
            Ok(existing) if existing.is_symlink() => {
                Err(io::Error::other("it is a symbolic link, not a directory"))
            }
            Ok(_) => Err(io::Error::other("it is a file, not a directory")),
            Err(_) => {
                // Its entries still have to be written.
                DirBuilder::new().mode(mode | 0o700).create(path)?;
                self.give_away(path)
            }
        }
    }

    /// Creates a sibling of `path` and renames it. That never follows a link, and fails on a directory.
    fn replace(&self, path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let new = path.with_file_name(format!(".nodectl-cp-{:016x}", clock::random_u64()));
        let result = create(&new).and_then(|()| self.give_away(&new)).and_then(|()| fs::rename(&new, path));
        if result.is_err() {
            let _ = fs::remove_file(&new);
        }
        result
    }

    fn give_away(&self, path: &Path) -> io::Result<()> {
        self.owner.map_or(Ok(()), |(user, group)| lchown(path, Some(user), Some(group)))
    }
}

fn write_file(entry: &mut Entry<'_, impl Read>, path: &Path, mode: u32) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    // `io::copy` clears the whole buffer first, so a small file gets a small one.
    let capacity = entry.size().clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX) as usize;
    let mut buffered = io::BufWriter::with_capacity(capacity, &mut file);
    if io::copy(entry, &mut buffered)? < entry.size() {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the transfer broke off"));
    }
    let file = buffered.into_inner()?;

    let modified = UNIX_EPOCH.checked_add(Duration::from_secs(entry.header().mtime().unwrap_or(0)));
    file.set_modified(modified.unwrap_or(UNIX_EPOCH))?;
    file.set_permissions(Permissions::from_mode(mode))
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
