//! Unpacks a tar archive into a plain directory tree, for volumes. It shares the strict reader with layers,
//! but knows no whiteouts and no size limits, and refuses an entry that it cannot reproduce.

#[cfg(test)]
mod tests;

use super::error::{Doing, Fault, refuse, shown};
use super::limits::Limits;
use super::tar::{Entry, Kind, Reader};
use nodectl_base::tree::{Reserve, is_copied_attribute};
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, Read, Seek, Write};
use std::path::Path;

const BLOCK_BYTES: usize = 512;
const BUFFER_BYTES: usize = 128 << 10;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The PAX sparse formats 0.0 and 0.1 keep a file's whole map in one header.
const HEADER_BYTES_MAX: u64 = 32 << 20;
/// PATH_MAX. A longer path could not be exported again.
const PATH_BYTES_MAX: usize = 4095;
/// For directories that have no entry of their own.
const IMPLIED_MODE: Mode = Mode::from_raw_mode(0o755);

/// Unpacks a tar archive, gzipped or not, into an empty directory that nothing else writes to.
///
/// # Errors
/// The archive is invalid or truncated, an entry leads out of `directory`, or it cannot be reproduced.
pub fn unpack(from: impl Read, directory: &Path) -> io::Result<()> {
    unpack_within(from, directory, &Reserve::of(File::open(directory)?)?)
}

/// Like [`unpack`], with the caller's reserve of disk space.
///
/// # Errors
/// As for [`unpack`], or the files would reach into the reserve.
pub fn unpack_within(from: impl Read, directory: &Path, reserve: &Reserve) -> io::Result<()> {
    let mut from = io::BufReader::with_capacity(BUFFER_BYTES, from);
    let root = File::open(directory)?;
    fs::fchmod(&root, IMPLIED_MODE)?;

    let unpacked = match from.fill_buf()?.starts_with(&GZIP_MAGIC) {
        true => unpack_plain(&mut flate2::bufread::MultiGzDecoder::new(from), root, reserve),
        false => unpack_plain(&mut from, root, reserve),
    };
    unpacked.map_err(|fault| match fault {
        Fault::Refused(reason) => io::Error::new(io::ErrorKind::InvalidData, reason),
        Fault::Io { action, source } => {
            io::Error::new(source.kind(), format!("could not {action}: {source}"))
        }
    })
}

fn unpack_plain(from: &mut dyn Read, root: File, reserve: &Reserve) -> Result<(), Fault> {
    let limits = Limits { max_header_bytes: HEADER_BYTES_MAX, ..Limits::default() };
    let mut reader = Reader::new(&mut *from, &limits, u64::MAX);
    let mut tree = Tree { root, reserve, directories: BTreeMap::new(), buffer: vec![0; BUFFER_BYTES] };
    while let Some(entry) = reader.next()? {
        tree.add(entry, &mut reader)?;
    }

    // The end marker has two blocks, and the reader stops after the first or at any end of the input.
    let mut marker = [0; BLOCK_BYTES];
    match from.read_exact(&mut marker) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => refuse!("the archive is truncated"),
        read => read.doing(|| "read the archive".into())?,
    }
    if Reader::new(marker.as_slice().chain(from), &limits, 0).skip_trailer()? {
        refuse!("more data follows the end of the archive: combine archives with `tar --concatenate`");
    }

    tree.finish()
}

struct Tree<'a> {
    root: File,
    reserve: &'a Reserve,
    /// Directories get their attributes last: new entries would change their times and inherit their ACLs.
    directories: BTreeMap<Vec<u8>, Entry>,
    buffer: Vec<u8>,
}

impl Tree<'_> {
    fn add(&mut self, entry: Entry, reader: &mut Reader<'_, impl Read>) -> Result<(), Fault> {
        check_supported(&entry)?;
        let path = components(&entry.path)?;
        let unpacking = || format!("unpack {}", shown(&entry.path));
        let key = path.join(&b'/');

        let Some((name, parents)) = path.split_last() else {
            if entry.kind != Kind::Folder {
                refuse!("the archive's root is {}, not a directory", entry.kind.named());
            }
            self.directories.insert(key, entry);
            return Ok(());
        };
        // GNU tar stores a file that was named twice as a link to itself.
        if entry.kind == Kind::HardLink && components(&entry.link)? == path {
            return Ok(());
        }

        // An entry without content, such as a directory, takes space too.
        self.reserve.check(BLOCK_BYTES as u64, 1).doing(unpacking)?;
        let parent = self.open_directory(parents).doing(unpacking)?;
        self.directories.remove(&key);
        make_room(&parent, name, entry.kind).doing(unpacking)?;

        match entry.kind {
            Kind::Folder => {
                self.open_directory(&path).doing(unpacking)?;
                self.directories.insert(key, entry);
                Ok(())
            }
            Kind::File => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let file =
                    File::from(fs::openat(&parent, *name, flags, Mode::RUSR | Mode::WUSR).doing(unpacking)?);
                self.write_content(&file, &entry, reader)?;
                set_attributes(&file, &entry)
            }
            Kind::HardLink => self.link(&components(&entry.link)?, &parent, name).doing(unpacking),
            _ => create_special(&parent, name, &entry).doing(unpacking),
        }
    }

    /// Opens a directory, creating it and its parents as needed. Follows no link.
    fn open_directory(&self, path: &[&[u8]]) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        path.iter().try_fold(self.root.try_clone()?, |parent, name| {
            match fs::openat(&parent, *name, flags, Mode::empty()) {
                Err(Errno::NOENT) => {
                    fs::mkdirat(&parent, *name, IMPLIED_MODE)?;
                    let created = fs::openat(&parent, *name, flags, Mode::empty())?;
                    // The node's umask is restrictive.
                    fs::fchmod(&created, IMPLIED_MODE)?;
                    Ok(created.into())
                }
                opened => Ok(opened?.into()),
            }
        })
    }

    fn link(&self, target: &[&[u8]], parent: &File, name: &[u8]) -> io::Result<()> {
        let (target_name, target_parents) = target.split_last().ok_or(Errno::ISDIR)?;
        Ok(fs::linkat(self.open_directory(target_parents)?, *target_name, parent, name, AtFlags::empty())?)
    }

    fn write_content(
        &mut self,
        mut file: &File,
        entry: &Entry,
        reader: &mut Reader<'_, impl Read>,
    ) -> Result<(), Fault> {
        let writing = || format!("write {}", shown(&entry.path));
        let whole = [(0, entry.size)];
        let pieces = entry.sparse.as_ref().map_or(&whole[..], |sparse| &sparse.pieces[..]);

        for &(offset, mut left) in pieces {
            file.seek(io::SeekFrom::Start(offset)).doing(writing)?;
            while left > 0 {
                let wanted = left.min(BUFFER_BYTES as u64) as usize;
                let read = reader.read_payload(&mut self.buffer[..wanted])?;
                self.reserve.check(left, 0).doing(writing)?;
                file.write_all(&self.buffer[..read]).doing(writing)?;
                left -= read as u64;
            }
        }
        file.set_len(entry.real_size()).doing(writing)
    }

    fn finish(self) -> Result<(), Fault> {
        // Children first, while their parents can still be entered.
        for entry in self.directories.values().rev() {
            let directory = self.open_directory(&components(&entry.path)?);
            set_attributes(&directory.doing(|| format!("open {}", shown(&entry.path)))?, entry)?;
        }
        Ok(())
    }
}

fn check_supported(entry: &Entry) -> Result<(), Fault> {
    if entry.kind == Kind::Device {
        refuse!(
            "{} is a device, which a volume cannot hold: exclude it from the archive",
            shown(&entry.path)
        );
    }
    if entry.has_text_acl && !entry.xattrs.iter().any(|(name, _)| name.starts_with(b"system.posix_acl_")) {
        refuse!(
            "{} has an ACL in text form: create the archive with `tar --xattrs` and without `--acls`",
            shown(&entry.path)
        );
    }

    Ok(())
}

/// The names in a path, which is taken as relative to the root.
fn components(path: &[u8]) -> Result<Vec<&[u8]>, Fault> {
    let names: Vec<&[u8]> =
        path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")).collect();
    if names.iter().any(|name| *name == b"..") {
        refuse!("{} leads out of the volume", shown(path));
    }
    if path.len() > PATH_BYTES_MAX {
        refuse!("{} is longer than {PATH_BYTES_MAX} bytes", shown(path));
    }
    Ok(names)
}

/// Removes an earlier entry of the same name, except a directory that stays one.
fn make_room(parent: &File, name: &[u8], kind: Kind) -> rustix::io::Result<()> {
    match fs::unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        Err(Errno::ISDIR) if kind == Kind::Folder => Ok(()),
        Err(Errno::ISDIR) => fs::unlinkat(parent, name, AtFlags::REMOVEDIR),
        removed => removed,
    }
}

/// Creates a symbolic link or a pipe.
fn create_special(parent: &File, name: &[u8], entry: &Entry) -> rustix::io::Result<()> {
    let (uid, gid) = owner(entry);
    match entry.kind {
        Kind::Symlink => fs::symlinkat(&entry.link[..], parent, name)?,
        _ => fs::mknodat(parent, name, FileType::Fifo, Mode::empty(), 0)?,
    }

    fs::chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
    if entry.kind == Kind::Fifo {
        fs::chmodat(parent, name, Mode::from_raw_mode(entry.mode), AtFlags::empty())?;
    }
    fs::utimensat(parent, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW)
}

/// The owner comes first, because changing it clears setuid bits and capabilities.
fn set_attributes(file: &File, entry: &Entry) -> Result<(), Fault> {
    let (uid, gid) = owner(entry);
    fs::fchown(file, uid, gid)
        .and_then(|()| fs::fchmod(file, Mode::from_raw_mode(entry.mode)))
        .and_then(|()| fs::futimens(file, &times(entry)))
        .doing(|| format!("set the owner, mode and time of {}", shown(&entry.path)))?;

    for (name, value) in entry.xattrs.iter().filter(|(name, _)| is_copied_attribute(name)) {
        fs::fsetxattr(file, &unescape(name)[..], value, XattrFlags::empty())
            .doing(|| format!("set the attribute {} of {}", shown(name), shown(&entry.path)))?;
    }
    Ok(())
}

/// Reverses GNU tar's escapes in the name of an extended attribute.
fn unescape(mut name: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    loop {
        let (byte, rest) = match name {
            [] => return plain,
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            [b'%', b'3', b'D', rest @ ..] => (b'=', rest),
            [byte, rest @ ..] => (*byte, rest),
        };
        plain.push(byte);
        name = rest;
    }
}

fn owner(entry: &Entry) -> (Option<Uid>, Option<Gid>) {
    (Some(Uid::from_raw(entry.uid)), Some(Gid::from_raw(entry.gid)))
}

fn times(entry: &Entry) -> Timestamps {
    let time = Timespec { tv_sec: entry.mtime.0, tv_nsec: entry.mtime.1.into() };
    Timestamps { last_access: time, last_modification: time }
}
