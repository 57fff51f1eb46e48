//! Initializes a new volume with the image's content at its mount path, as Docker does for named
//! volumes. Owners, modes, times, links and `user.` attributes come along; sockets and devices
//! don't: a volume is mounted without devices.
//!
//! Nothing runs in the image's root yet. Even so, no symlinks are followed: each name is opened relative to
//! its parent's descriptor.

use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// Each level keeps two descriptors open; no real image nests directories this deeply.
const DEPTH_MAX: usize = 200;

/// Copies the content, owner and mode of `from` to the directory `to`. Host ids from `id_base` up become
/// container ids from 0 up. Existing files and mounts in `to` are kept.
///
/// # Errors
/// Disk I/O fails, or directories are nested too deeply.
pub fn copy(from: &OwnedFd, to: &OwnedFd, id_base: Option<u32>) -> io::Result<()> {
    Copier { id_base, links: BTreeMap::new(), root: to.try_clone()? }.folder(from, to, &mut Vec::new())
}

struct Copier {
    id_base: Option<u32>,
    /// The first copy of each hard-linked file, by (device, inode).
    links: BTreeMap<(u64, u64), CString>,
    root: OwnedFd,
}

impl Copier {
    /// Copies one directory; `path` holds its path components.
    fn folder(&mut self, from: &OwnedFd, to: &OwnedFd, path: &mut Vec<CString>) -> io::Result<()> {
        if path.len() > DEPTH_MAX {
            return Err(io::Error::other("the image's directories are nested too deeply"));
        }

        for entry in Dir::read_from(from)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            path.push(name.to_owned());
            match self.entry(from, to, name, path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                copied => copied?,
            }
            path.pop();
        }

        self.attributes(from, to)
    }

    /// # Errors
    /// `AlreadyExists`: the name is taken in `to`.
    fn entry(
        &mut self,
        from: &OwnedFd,
        to: &OwnedFd,
        name: &CStr,
        path: &mut Vec<CString>,
    ) -> io::Result<()> {
        let stat = rustix::fs::statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let read = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => {
                let source = rustix::fs::openat(from, name, read | OFlags::DIRECTORY, Mode::empty())?;
                match rustix::fs::mkdirat(to, name, Mode::from_raw_mode(0o700)) {
                    Ok(()) | Err(Errno::EXIST) => {}
                    Err(error) => return Err(error.into()),
                }
                let resolve = ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
                match rustix::fs::openat2(to, name, read | OFlags::DIRECTORY, Mode::empty(), resolve) {
                    Ok(target) => self.folder(&source, &target, path),
                    Err(Errno::XDEV | Errno::NOTDIR | Errno::LOOP) => Ok(()),
                    Err(error) => Err(error.into()),
                }
            }
            FileType::RegularFile => {
                let inode = (stat.st_dev, stat.st_ino);
                if let Some(first) = self.links.get(&inode) {
                    return Ok(rustix::fs::linkat(&self.root, first, to, name, AtFlags::empty())?);
                }

                let source = rustix::fs::openat(from, name, read | OFlags::NONBLOCK, Mode::empty())?;
                let create = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let target = rustix::fs::openat(to, name, create, Mode::from_raw_mode(0o600))?;
                let (mut source, mut target) = (File::from(source), File::from(target));
                io::copy(&mut source, &mut target)?;
                self.attributes(&source, &target)?;
                if stat.st_nlink > 1 {
                    self.links.insert(inode, joined(path));
                }

                Ok(())
            }
            FileType::Symlink => {
                let leads_to = rustix::fs::readlinkat(from, name, Vec::new())?;
                rustix::fs::symlinkat(&leads_to, to, name)?;
                self.own(&stat, to, name)
            }
            FileType::Fifo => {
                let mode = Mode::from_raw_mode(stat.st_mode & 0o7777);
                rustix::fs::mknodat(to, name, FileType::Fifo, mode, 0)?;
                self.own(&stat, to, name)
            }
            _ => Ok(()),
        }
    }

    /// Converts a host id to a container id; ids below the container's range are unchanged.
    fn unshifted(&self, id: u32) -> u32 {
        self.id_base.map_or(id, |base| id.checked_sub(base).unwrap_or(id))
    }

    fn owners(&self, stat: &Stat) -> (Option<Uid>, Option<Gid>) {
        let (uid, gid) = (self.unshifted(stat.st_uid), self.unshifted(stat.st_gid));
        (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
    }

    fn own(&self, stat: &Stat, to: &OwnedFd, name: &CStr) -> io::Result<()> {
        let (uid, gid) = self.owners(stat);
        rustix::fs::chownat(to, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(rustix::fs::utimensat(to, name, &times(stat), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// Copies metadata. The owner is set before the mode, because chown clears set-uid bits.
    fn attributes(&self, from: impl AsFd, to: impl AsFd) -> io::Result<()> {
        let stat = rustix::fs::fstat(&from)?;
        copy_xattrs(&from, &to)?;
        let (uid, gid) = self.owners(&stat);
        rustix::fs::fchown(&to, uid, gid)?;
        rustix::fs::fchmod(&to, Mode::from_raw_mode(stat.st_mode & 0o7777))?;
        Ok(rustix::fs::futimens(&to, &times(&stat))?)
    }
}

fn joined(path: &[CString]) -> CString {
    let parts: Vec<&[u8]> = path.iter().map(|part| part.to_bytes()).collect();
    CString::new(parts.join(&b'/')).expect("its parts have no NUL")
}

fn times(stat: &Stat) -> Timestamps {
    let time = |seconds: i64, nanos: u64| rustix::fs::Timespec { tv_sec: seconds, tv_nsec: nanos as _ };
    Timestamps {
        last_access: time(stat.st_atime, stat.st_atime_nsec),
        last_modification: time(stat.st_mtime, stat.st_mtime_nsec),
    }
}

/// Copies `user.` attributes. File capabilities are omitted: execve grants none in a container.
fn copy_xattrs(from: impl AsFd, to: impl AsFd) -> io::Result<()> {
    let mut names = vec![0u8; 64 << 10];
    let length = match rustix::fs::flistxattr(&from, names.as_mut_slice()) {
        Ok(length) => length,
        Err(Errno::NOTSUP) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    for name in names[..length].split(|byte| *byte == 0) {
        if !name.starts_with(b"user.") || name.starts_with(b"user.overlay.") {
            continue;
        }
        let mut value = vec![0u8; 64 << 10];
        let length = rustix::fs::fgetxattr(&from, name, value.as_mut_slice())?;
        match rustix::fs::fsetxattr(&to, name, &value[..length], XattrFlags::empty()) {
            Ok(()) | Err(Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
    }

    Ok(())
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
