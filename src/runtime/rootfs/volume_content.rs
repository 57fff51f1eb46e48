//! Initializes a new volume with the image's content at its mount path, as Docker does for named
//! volumes. Owners, modes, times, links, holes and `user.` attributes come along; sockets and devices
//! don't: a volume is mounted without devices.
//!
//! No symlink is followed: each name is created relative to its parent's descriptor.

use nodectl_base::tree::{Entry, Found, Stamp, Walk, data_extents};
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Copies the content, owner and mode of `from` to the directory `to`. Host ids from `id_base` up become
/// container ids from 0 up. Existing files and mounts in `to` are kept.
///
/// # Errors
/// Disk I/O fails, or directories are nested too deeply.
pub fn copy(from: &OwnedFd, to: &OwnedFd, id_base: Option<u32>) -> io::Result<()> {
    let mut copier = Copier { id_base, links: BTreeMap::new(), root: to };
    let mut directories = Vec::new();
    for found in Walk::new(&Arc::new(File::from(from.try_clone()?))) {
        let mut found = found?;
        match copier.create(&mut found) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
        if found.entry.stamp.kind() == FileType::Directory {
            directories.push(found.entry);
        }
    }

    // Last, because new entries change a directory's time.
    for entry in directories.iter().rev() {
        if let Some(directory) = copier.open_directory(&entry.path)? {
            copier.set_metadata(entry, directory)?;
        }
    }
    Ok(())
}

struct Copier<'a> {
    id_base: Option<u32>,
    /// The first copy of each hard-linked file, by (device, inode).
    links: BTreeMap<(u64, u64), PathBuf>,
    root: &'a OwnedFd,
}

impl Copier<'_> {
    /// `None` if a file, link or mount has taken the place of the directory.
    fn open_directory(&self, path: &Path) -> io::Result<Option<OwnedFd>> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
        match rustix::fs::openat2(self.root, Path::new(".").join(path), flags, Mode::empty(), resolve) {
            Err(Errno::XDEV | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            opened => Ok(Some(opened?)),
        }
    }

    /// # Errors
    /// `AlreadyExists`: the name is taken.
    fn create(&mut self, found: &mut Found) -> io::Result<()> {
        let path = found.entry.path.clone();
        let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
        let Some(parent) = self.open_directory(parent)? else { return Ok(()) };

        let stamp = found.entry.stamp;
        if stamp.is_file() {
            return self.create_file(found, &parent, name);
        }
        if stamp.kind() == FileType::Directory {
            return Ok(rustix::fs::mkdirat(&parent, name, Mode::RWXU)?);
        }

        match found.entry.link_target.as_deref() {
            Some(target) => rustix::fs::symlinkat(target, &parent, name)?,
            None => return self.create_fifo(&found.entry, &parent, name),
        }
        let (uid, gid) = self.owners(&stamp);
        rustix::fs::chownat(&parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(rustix::fs::utimensat(&parent, name, &times(&stamp), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// The mode is set afterwards, because the umask would reduce it.
    fn create_fifo(&self, entry: &Entry, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
        rustix::fs::mknodat(parent, name, FileType::Fifo, Mode::RUSR, 0)?;
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fifo = rustix::fs::openat(parent, name, flags, Mode::empty())?;

        // Another container may have put its own file there meanwhile.
        if FileType::from_raw_mode(rustix::fs::fstat(&fifo)?.st_mode) != FileType::Fifo {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.set_metadata(entry, fifo)
    }

    fn create_file(&mut self, found: &mut Found, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
        let Some(mut source) = found.open()? else { return Ok(()) };
        let stamp = found.entry.stamp;
        let inode = (stamp.device, stamp.inode);
        if let Some(first) = self.links.get(&inode) {
            return Ok(rustix::fs::linkat(self.root, first, parent, name, AtFlags::empty())?);
        }

        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut target = File::from(rustix::fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR)?);
        for extent in data_extents(&source, stamp.size)? {
            source.seek(SeekFrom::Start(extent.start))?;
            target.seek(SeekFrom::Start(extent.start))?;
            io::copy(&mut Read::take(&source, extent.end - extent.start), &mut target)?;
        }
        target.set_len(stamp.size)?;

        if stamp.links > 1 {
            self.links.insert(inode, found.entry.path.clone());
        }
        self.set_metadata(&found.entry, target)
    }

    /// Converts host ids to container ids; ids below the container's range are unchanged.
    fn owners(&self, stamp: &Stamp) -> (Option<Uid>, Option<Gid>) {
        let unshifted = |id: u32| self.id_base.map_or(id, |base| id.checked_sub(base).unwrap_or(id));
        (Some(Uid::from_raw(unshifted(stamp.uid))), Some(Gid::from_raw(unshifted(stamp.gid))))
    }

    /// The owner is set before the mode, because chown clears set-uid bits.
    fn set_metadata(&self, entry: &Entry, target: impl AsFd) -> io::Result<()> {
        // ACLs and capabilities are omitted, because the image's mount shifts the ids in them.
        let is_kept = |name: &[u8]| name.starts_with(b"user.") && !name.starts_with(b"user.overlay.");
        for (name, value) in entry.attributes.iter().filter(|(name, _)| is_kept(name)) {
            match rustix::fs::fsetxattr(&target, name.as_slice(), value, XattrFlags::empty()) {
                Ok(()) | Err(Errno::NOTSUP) => {}
                Err(error) => return Err(error.into()),
            }
        }

        let (uid, gid) = self.owners(&entry.stamp);
        rustix::fs::fchown(&target, uid, gid)?;
        rustix::fs::fchmod(&target, permissions(&entry.stamp))?;
        Ok(rustix::fs::futimens(&target, &times(&entry.stamp))?)
    }
}

fn permissions(stamp: &Stamp) -> Mode {
    Mode::from_raw_mode(stamp.mode & 0o7777)
}

fn times(stamp: &Stamp) -> Timestamps {
    Timestamps { last_access: stamp.modified_at(), last_modification: stamp.modified_at() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    #[test]
    fn copy_preserves_content_and_metadata_with_container_ids() {
        let dir = tempfile::tempdir().expect("tempdir");
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::create_dir_all(from.join("deep/er")).expect("folders");
        fs::create_dir(&to).expect("folder");
        fs::write(from.join("deep/er/file"), vec![7; 300_000]).expect("file");
        fs::hard_link(from.join("deep/er/file"), from.join("deep/again")).expect("link");
        fs::write(from.join("run"), "x").expect("file");
        fs::set_permissions(from.join("run"), fs::Permissions::from_mode(0o4750)).expect("mode");
        fs::set_permissions(&from, fs::Permissions::from_mode(0o2770)).expect("mode");
        symlink("/etc/passwd", from.join("link")).expect("link");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            from.join("pipe"),
            FileType::Fifo,
            Mode::from_raw_mode(0o622),
            0,
        )
        .expect("pipe");
        let _socket = std::os::unix::net::UnixListener::bind(from.join("socket")).expect("socket");
        let base = crate::skipped::is_privileged().then_some(100_000);
        if base.is_some() {
            for (path, id) in [("run", 100_033), ("deep", 100_000), ("deep/er/file", 107)] {
                std::os::unix::fs::lchown(from.join(path), Some(id), Some(id + 1)).expect("chown");
            }
            // The chown cleared the set-uid bit.
            fs::set_permissions(from.join("run"), fs::Permissions::from_mode(0o4750)).expect("mode");
        }
        let open = |path| OwnedFd::from(File::open(path).expect("open"));
        copy(&open(&from), &open(&to), base).expect("copied");

        assert_eq!(fs::read(to.join("deep/er/file")).expect("read"), vec![7; 300_000]);
        let of = |path: &str| fs::symlink_metadata(to.join(path)).expect("stat");
        assert_eq!(of("deep/er/file").ino(), of("deep/again").ino(), "one file with two names");
        assert_eq!(fs::read_link(to.join("link")).expect("link"), std::path::Path::new("/etc/passwd"));
        assert_eq!((of("run").mode() & 0o7777, of("").mode() & 0o7777), (0o4750, 0o2770));
        assert_eq!(FileType::from_raw_mode(of("pipe").mode()), FileType::Fifo);
        assert!(!to.join("socket").exists(), "a socket was copied");
        let old = fs::symlink_metadata(from.join("deep")).expect("stat");
        assert_eq!(of("deep").mtime(), old.mtime());
        if base.is_some() {
            let owners = |path: &str| (of(path).uid(), of(path).gid());
            assert_eq!(owners("run"), (33, 34));
            assert_eq!(owners("deep"), (0, 1));
            assert_eq!(owners("deep/er/file"), (107, 108), "none of the container's ids");
        }
    }
}
