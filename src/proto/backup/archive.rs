//! A volume's content as a tar archive: files, directories, symbolic and hard links, with numeric owners,
//! modes and modification times. Sockets, pipes and extended attributes are left out.
//!
//! A running container can change the tree during an export, for example by replacing a directory with a link
//! to the host's files. Every entry is therefore opened relative to the volume, and no link is followed.

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, Read, Write};
use std::mem::ManuallyDrop;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use tar::{EntryType, Header};

const BLOCK_BYTES: u64 = 512;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Writes the tree under the open directory `root`.
pub fn pack(root: &File, out: &mut dyn Write) -> io::Result<()> {
    // A dropped builder writes the end marker, which would make a failed export look complete.
    let tar = ManuallyDrop::new(tar::Builder::new(out));
    let mut packer = Packer { tar, pending: vec![".".into()], linked: BTreeMap::new() };
    while let Some(path) = packer.pending.pop() {
        packer.append(root, &path).map_err(|error| at(&path, &error))?;
    }
    packer.tar.finish()
}

struct Packer<W: Write> {
    tar: ManuallyDrop<tar::Builder<W>>,
    pending: Vec<PathBuf>,
    /// The first path of each inode that has several.
    linked: BTreeMap<u64, PathBuf>,
}

impl<W: Write> Packer<W> {
    fn append(&mut self, root: &File, path: &Path) -> io::Result<()> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let entry = match rustix::fs::openat2(
            root,
            path,
            flags,
            Mode::empty(),
            ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS,
        ) {
            // Removed or replaced since its directory was listed.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(()),
            opened => File::from(opened?),
        };
        let (metadata, pinned) = (entry.metadata()?, format!("/proc/self/fd/{}", entry.as_raw_fd()));
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        if metadata.is_dir() {
            for child in fs::read_dir(pinned)? {
                self.pending.push(path.join(child?.file_name()));
            }
            self.tar.append_data(&mut header, path, io::empty())
        } else if metadata.is_symlink() {
            let target = rustix::fs::readlinkat(&entry, "", Vec::new())?;
            self.tar.append_link(&mut header, path, OsStr::from_bytes(target.as_bytes()))
        } else if !metadata.is_file() {
            Ok(())
        } else if let Some(first) = self.linked.get(&metadata.ino()).filter(|_| metadata.nlink() > 1) {
            header.set_entry_type(EntryType::Link);
            header.set_size(0);
            self.tar.append_link(&mut header, path, first)
        } else {
            if metadata.nlink() > 1 {
                self.linked.insert(metadata.ino(), path.to_owned());
            }
            // The header's size must hold even if the file grows or shrinks meanwhile.
            self.tar.append_data(
                &mut header,
                path,
                File::open(pinned)?.chain(io::repeat(0)).take(metadata.len()),
            )
        }
    }
}

/// Unpacks a tar archive, gzipped or not, into an empty directory that nothing else writes to.
///
/// # Errors
/// The archive is invalid or truncated, or an entry leads out of `folder`.
pub fn unpack(from: impl Read, folder: &Path) -> io::Result<()> {
    let mut from = io::BufReader::new(from);
    match from.fill_buf()?.starts_with(&GZIP_MAGIC) {
        true => unpack_plain(&mut flate2::bufread::MultiGzDecoder::new(from), folder),
        false => unpack_plain(&mut from, folder),
    }
}

fn unpack_plain(from: &mut dyn Read, folder: &Path) -> io::Result<()> {
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755))?;
    let mut archive = tar::Archive::new(&mut *from);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);
    for entry in archive.entries()? {
        let mut entry = entry.map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot read the tar archive: {}", error.to_string().escape_debug()),
            )
        })?;
        let path = entry.path()?.into_owned();
        unpack_entry(&mut entry, &path, folder).map_err(|error| at(&path, &error))?;
    }
    // The end marker has two blocks, and the reader above stops after the first or at any EOF.
    if io::copy(from, &mut io::sink())? < BLOCK_BYTES {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the tar archive is truncated"));
    }
    Ok(())
}

fn unpack_entry(entry: &mut tar::Entry<'_, impl Read>, path: &Path, folder: &Path) -> io::Result<()> {
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the path leads out of the volume"));
    }
    let relative: PathBuf = path.components().filter(|part| matches!(part, Component::Normal(_))).collect();
    match entry.header().entry_type() {
        EntryType::Fifo | EntryType::Char | EntryType::Block | EntryType::XGlobalHeader => Ok(()),
        // `unpack_in` skips the root, whose owner decides whether the app can write to its volume.
        EntryType::Directory if relative.as_os_str().is_empty() => entry.unpack(folder).map(drop),
        _ => {
            // Directories without an entry of their own would get the node's restrictive umask.
            let parents = relative.ancestors().skip(1).map(|parent| folder.join(parent));
            let implied: Vec<PathBuf> =
                parents.take_while(|parent| parent.symlink_metadata().is_err()).collect();
            entry.unpack_in(folder)?;
            implied
                .iter()
                .try_for_each(|parent| fs::set_permissions(parent, fs::Permissions::from_mode(0o755)))
        }
    }
}

/// Names the entry and the root cause.
fn at(path: &Path, error: &io::Error) -> io::Error {
    let mut cause: &dyn std::error::Error = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    io::Error::new(error.kind(), format!("{path:?}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packed(folder: &Path) -> Vec<u8> {
        let mut bytes = Vec::new();
        pack(&File::open(folder).unwrap(), &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn a_tree_survives_a_round_trip_and_no_link_is_followed() {
        let [source, copy, outside] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let (source, copy) = (source.path(), copy.path());
        let file = Path::new(&"long".repeat(50)).join("file");
        fs::create_dir(source.join(file.parent().unwrap())).unwrap();
        fs::write(source.join(&file), "content").unwrap();
        fs::hard_link(source.join(&file), source.join("hard")).unwrap();
        fs::write(outside.path().join("other"), "not of the volume").unwrap();
        std::os::unix::fs::symlink(outside.path(), source.join("soft")).unwrap();
        fs::set_permissions(source, fs::Permissions::from_mode(0o1770)).unwrap();

        let bytes = packed(source);
        assert!(memchr::memmem::find(&bytes, b"not of the volume").is_none());
        unpack(&bytes[..], copy).unwrap();
        assert_eq!(fs::read_to_string(copy.join(&file)).unwrap(), "content");
        assert_eq!(copy.join("hard").metadata().unwrap().nlink(), 2);
        assert_eq!(fs::read_link(copy.join("soft")).unwrap(), outside.path());
        assert_eq!(copy.metadata().unwrap().mode() & 0o7777, 0o1770);

        for length in (0..bytes.len()).step_by(256) {
            assert!(
                unpack(&bytes[..length], tempfile::tempdir().unwrap().path()).is_err(),
                "cut at {length}"
            );
        }
    }

    #[test]
    fn an_archive_cannot_write_through_its_own_links() {
        let [source, copy, outside] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(outside.path(), source.path().join("link")).unwrap();
        fs::write(source.path().join("file"), "x").unwrap();
        let mut tar = tar::Builder::new(Vec::new());
        tar.follow_symlinks(false);
        tar.append_path_with_name(source.path().join("link"), "link").unwrap();
        tar.append_path_with_name(source.path().join("file"), "link/below/file").unwrap();
        assert!(unpack(&tar.into_inner().unwrap()[..], copy.path()).is_err());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }
}
