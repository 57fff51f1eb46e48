//! Builds a container's root filesystem in a private mount namespace.
//!
//! **No mount leaks**: the maker unshares its mount namespace and mounts a tmpfs over a host directory that
//! it no longer needs ([`Stage`](super::staging::Stage)). The overlay is mounted there, invisible to
//! other processes, and disappears with the last process.
//!
//! **The image is untrusted**: its paths are opened with openat2 relative to its root. A root whose mount
//! points are not plain directories is rejected before libcontainer can follow them (the class of
//! CVE-2026-41579).

mod overlay;

use crate::host::sys;
pub(crate) use overlay::{mount_overlay, open_layers, open_scratch, user_namespace, user_namespace_of};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::MountPropagationFlags;
use rustix::process::{Gid, Uid};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Why a root directory could not be made.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("could not {what}")]
    Io { what: String, source: io::Error },
    #[error(
        "the image is refused: its {0} is not a plain directory (a symbolic link there would reach the host)"
    )]
    Hostile(String),
    #[error("the image is refused: its {0} is not a plain file")]
    NotAFile(String),
    #[error("nothing can be mounted at {path}: in this image that is {leads_to}, choose another path")]
    MountPoint { path: String, leads_to: String },
}

pub(crate) fn io_error<E: Into<io::Error>>(what: impl Into<String>) -> impl FnOnce(E) -> Error {
    let what = what.into();
    move |source| Error::Io { what, source: source.into() }
}

/// Enters a new mount namespace. Its mounts never propagate to the host; the host's unmounts propagate to it.
pub(crate) fn leave_host_mounts() -> Result<(), Error> {
    // SAFETY: the shim has one thread, so no other thread's view of the file system changes.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }
        .map_err(io_error("make a mount namespace"))?;
    rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)
        .map_err(io_error("detach from the host's mounts"))
}

/// Whether `path` is protected: no symlink may redirect a mount to it.
fn is_kept(path: &Path) -> bool {
    path.starts_with("/proc")
        || path.starts_with("/sys")
        || [Path::new("/dev"), Path::new("/")].contains(&path)
}

/// An open root directory of a container that nothing runs in yet.
pub(crate) struct Root {
    dir: OwnedFd,
    /// The host uid and gid of the container's root user.
    owner: (u32, u32),
}

impl Root {
    /// Opens a root directory whose root user has `owner` as both host uid and gid.
    pub(crate) fn open(path: &Path, owner: u32) -> Result<Self, Error> {
        Self::of(path, (owner, owner))
    }

    pub(crate) fn of(path: &Path, owner: (u32, u32)) -> Result<Self, Error> {
        let dir = File::open(path).map_err(io_error("open the container's root"))?;
        Ok(Self { dir: dir.into(), owner })
    }

    /// Rejects a root where a file system or device would be mounted through a symlink, and creates the mount
    /// points that the image lacks.
    pub(crate) fn guard(&self) -> Result<(), Error> {
        for path in ["proc", "sys", "dev"] {
            self.plain_dir(path, true)?;
        }
        // The tmpfs on /dev will hide these, but an image with symlinks here is suspect anyway.
        for path in ["dev/pts", "dev/shm", "dev/mqueue", "sys/fs", "sys/fs/cgroup"] {
            self.plain_dir(path, false)?;
        }
        Ok(())
    }

    /// Rejects a root where a file system or device would be mounted through a symlink. Creates nothing,
    /// since a bundle's root belongs to the caller. `shows_dev`: the root's own /dev stays visible.
    pub(crate) fn refuse_links(&self, shows_dev: bool) -> Result<(), Error> {
        let paths = ["proc", "sys", "dev", "dev/pts", "dev/shm", "dev/mqueue", "sys/fs", "sys/fs/cgroup"];
        let mut in_sight = paths.iter().filter(|path| shows_dev || !path.starts_with("dev/"));
        in_sight.try_for_each(|path| self.plain_dir(path, false).map(drop))
    }

    /// Rejects a mount destination that the image's symlinks redirect into /proc or /sys, where later writes
    /// would go to the mount, or to /dev, where devices would be created in it. Naming these paths explicitly
    /// is allowed.
    pub(crate) fn refuse_detour(&self, path: &Path, shows_dev: bool) -> Result<(), Error> {
        let path = &Path::new("/").join(path);
        let (leads_to, _) = self.follow(path, |dir| shows_dev || !dir.starts_with("/dev"));
        match is_kept(&leads_to) && !is_kept(path) {
            true => Err(Error::MountPoint {
                path: path.display().to_string(),
                leads_to: leads_to.display().to_string(),
            }),
            false => Ok(()),
        }
    }

    /// Resolves a mount destination through the image's symlinks, except those below `hidden`. Returns `path`
    /// unchanged if the result is uncertain or either path is protected.
    pub(crate) fn destination(&self, path: &Path, hidden: &[PathBuf]) -> PathBuf {
        let (leads_to, is_sure) = self.follow(path, |dir| !hidden.iter().any(|above| dir.starts_with(above)));
        if !is_sure || is_kept(&leads_to) || is_kept(path) { path.to_owned() } else { leads_to }
    }

    /// Resolves `path`, which need not exist, through symlinks in directories accepted by `shows`. Also
    /// returns whether the result is certain, which it is not after a `..` in any other directory.
    fn follow(&self, path: &Path, shows: impl Fn(&Path) -> bool) -> (PathBuf, bool) {
        let mut is_sure = true;
        // As many as the kernel follows: path_resolution(7).
        let (mut links, mut found) = (40, PathBuf::from("/"));
        let parts =
            |path: &Path| path.components().rev().map(|part| part.as_os_str().to_owned()).collect::<Vec<_>>();

        let mut left = parts(path);
        while let Some(part) = left.pop() {
            match part.as_bytes() {
                b"/" => found = "/".into(),
                b"." => {}
                b".." => {
                    found.pop();
                    is_sure &= shows(&found);
                }
                _ => {
                    let here = found.join(part);
                    // Mounts will hide the image's content here, so its symlinks do not apply.
                    if found == Path::new("/proc") || found == Path::new("/sys") {
                        return (left.into_iter().rev().fold(here, |path, part| path.join(part)), is_sure);
                    }

                    let inside = here.strip_prefix("/").unwrap_or(&here);
                    match rustix::fs::readlinkat(&self.dir, inside, Vec::new()) {
                        Ok(target) if links > 0 && shows(&found) => {
                            links -= 1;
                            left.extend(parts(Path::new(OsStr::from_bytes(target.as_bytes()))));
                        }
                        _ => found = here,
                    }
                }
            }
        }

        (found, is_sure)
    }

    /// Opens an existing directory without following symlinks.
    pub(crate) fn existing_dir(&self, path: &str) -> Result<OwnedFd, Error> {
        self.plain_dir(path, false)?.ok_or_else(|| Error::Hostile(format!("/{path}")))
    }

    fn plain_dir(&self, path: &str, make: bool) -> Result<Option<OwnedFd>, Error> {
        let open = || {
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH;
            rustix::fs::openat2(&self.dir, path, flags, Mode::empty(), resolve)
        };
        match open() {
            Ok(dir) => Ok(Some(dir)),
            Err(Errno::NOENT) if make => {
                self.make_dir(self.dir.as_fd(), path)
                    .map_err(io_error(format!("make /{path} in the image")))?;
                open().map(Some).map_err(|_| Error::Hostile(format!("/{path}")))
            }
            Err(Errno::NOENT) => Ok(None),
            Err(_) => Err(Error::Hostile(format!("/{path}"))),
        }
    }

    fn make_dir(&self, parent: impl AsFd, name: &str) -> Result<(), Errno> {
        rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(0o755))?;
        self.give(parent, name)
    }

    fn give(&self, parent: impl AsFd, name: &str) -> Result<(), Errno> {
        let (uid, gid) = (Uid::from_raw(self.owner.0), Gid::from_raw(self.owner.1));
        rustix::fs::chownat(parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)
    }

    /// Opens `/etc/NAME` as a regular file that is safe to bind-mount over, creating or replacing it if
    /// needed. Many images have a symlink there, sometimes pointing outside the root.
    pub(crate) fn plant_etc(&self, name: &str) -> Result<OwnedFd, Error> {
        let path = format!("/etc/{name}");
        let Some(etc) = self.plain_dir("etc", true)? else {
            return Err(Error::Hostile("/etc".into()));
        };

        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let open = || rustix::fs::openat(&etc, name, flags, Mode::empty());
        match open() {
            Ok(file) => {
                let stat = rustix::fs::fstat(&file);
                let stat = stat.map_err(io_error(format!("look at {path} in the image")))?;
                if rustix::fs::FileType::from_raw_mode(stat.st_mode) == rustix::fs::FileType::RegularFile {
                    return Ok(file);
                }
            }
            Err(Errno::NOENT) => {}
            Err(error) => return Err(io_error(format!("look at {path} in the image"))(error)),
        }

        match rustix::fs::unlinkat(&etc, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(_) => return Err(Error::NotAFile(path)),
        }

        let create = OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::WRONLY | OFlags::CLOEXEC;
        rustix::fs::openat(&etc, name, create, Mode::from_raw_mode(0o644))
            .and_then(|_| self.give(&etc, name))
            .and_then(|()| open())
            .map_err(io_error(format!("make {path} in the image")))
    }

    /// Makes the working directory and its parents; links are followed inside the root only.
    pub(crate) fn ensure_dir(&self, path: &str) -> Result<(), Error> {
        let operation = || format!("create the directory {path} in the image");
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let open = |path: &str| rustix::fs::openat2(&self.dir, path, flags, Mode::empty(), resolve);

        let mut walked = String::from("/");
        let mut here = open(&walked).map_err(io_error(operation()))?;
        for part in path.split('/').filter(|part| !part.is_empty() && *part != ".") {
            walked.push_str(part);
            here = match open(&walked) {
                Err(Errno::NOENT) => {
                    self.make_dir(&here, part).map_err(io_error(operation()))?;
                    open(&walked).map_err(io_error(operation()))?
                }
                other => other.map_err(io_error(operation()))?,
            };
            walked.push('/');
        }

        Ok(())
    }

    /// Opens the directory at `path`, if the image has one; symlinks are resolved within the root.
    pub(crate) fn folder(&self, path: &str) -> Result<Option<OwnedFd>, Errno> {
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        match rustix::fs::openat2(&self.dir, path, flags, Mode::empty(), resolve) {
            Ok(dir) => Ok(Some(dir)),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Opens a file or directory without following any symlink.
    pub(crate) fn open_plain(&self, path: &Path) -> Result<OwnedFd, Errno> {
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        rustix::fs::openat2(&self.dir, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)
    }

    /// Opens the directory at `path` as a mount point, creating it if needed. Even through symlinks, the
    /// result is inside the root and is not a path that must stay visible.
    pub(crate) fn mount_point(&self, path: &str) -> Result<OwnedFd, Error> {
        self.ensure_dir(path)?;
        self.existing_mount_point(path)
    }

    /// Like [`Self::mount_point`], for mounting a single file.
    pub(crate) fn file_mount_point(&self, path: &str) -> Result<OwnedFd, Error> {
        self.ensure_file(path)?;
        self.existing_mount_point(path)
    }

    /// Creates an empty file and its parents, unless the path exists.
    pub(crate) fn ensure_file(&self, path: &str) -> Result<(), Error> {
        self.ensure_dir(path.rsplit_once('/').map_or("/", |(parent, _)| parent))?;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        match rustix::fs::openat2(&self.dir, path, flags, Mode::from_raw_mode(0o644), resolve) {
            Ok(_) | Err(Errno::EXIST) => Ok(()),
            Err(error) => Err(io_error(format!("make the file {path} in the image"))(error)),
        }
    }

    fn existing_mount_point(&self, path: &str) -> Result<OwnedFd, Error> {
        let operation = || format!("find the place for a mount at {path}");
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let target = rustix::fs::openat2(&self.dir, path, flags, Mode::empty(), resolve);
        let target = target.map_err(io_error(operation()))?;

        let name = |fd: &OwnedFd| fs::read_link(sys::fd_path(fd)).map_err(io_error(operation()));
        let (root, found) = (name(&self.dir)?, name(&target)?);
        let inside = found.strip_prefix(&root).ok().and_then(Path::to_str);
        let first = inside.map(|inside| inside.split('/').next().unwrap_or_default());
        let is_free = match first {
            None | Some("" | "proc" | "sys" | "dev") => false,
            // /etc holds files that the node provides.
            Some("etc") => inside != Some("etc"),
            Some(_) => true,
        };
        match is_free {
            true => Ok(target),
            false => {
                let leads_to = format!("/{}", inside.unwrap_or_default());
                Err(Error::MountPoint { path: path.to_owned(), leads_to })
            }
        }
    }

    /// A text file of the image, following links inside its root only; empty when missing.
    pub(crate) fn read(&self, path: &str) -> Result<String, Error> {
        let operation = || format!("read {path} in the image");
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = match rustix::fs::openat2(&self.dir, path, flags, Mode::empty(), resolve) {
            Ok(file) => File::from(file),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(String::new()),
            Err(error) => return Err(io_error(operation())(error)),
        };
        if !file.metadata().map_err(io_error(operation()))?.is_file() {
            return Err(Error::NotAFile(path.to_owned()));
        }

        // 4 MiB: beyond any real passwd file, and all that a hostile one can cost.
        let mut bytes = Vec::new();
        file.take(4 << 20).read_to_end(&mut bytes).map_err(io_error(operation()))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    /// A root made of plain directories on the host's file system.
    fn root() -> (tempfile::TempDir, Root) {
        let dir = tempfile::tempdir().expect("tempdir");
        let owner = rustix::process::getuid().as_raw();
        let root = Root::open(dir.path(), owner).expect("open");
        (dir, root)
    }

    #[test]
    fn mount_points_that_are_links_or_files_are_refused() {
        for path in ["proc", "sys", "dev", "dev/shm", "dev/pts", "dev/mqueue", "sys/fs/cgroup"] {
            let outside = tempfile::tempdir().expect("tempdir");
            let (dir, root) = root();
            let link = dir.path().join(path);
            fs::create_dir_all(link.parent().expect("parent")).expect("parents");
            symlink(outside.path(), &link).expect("link");
            assert!(matches!(root.guard(), Err(Error::Hostile(_))), "/{path} as a link was accepted");
            fs::remove_file(&link).expect("unlink");
            fs::write(&link, "").expect("file");
            assert!(matches!(root.guard(), Err(Error::Hostile(_))), "/{path} as a file was accepted");
            assert_eq!(fs::read_dir(outside.path()).expect("outside").count(), 0);
        }
    }

    #[test]
    fn missing_mount_points_are_created() {
        let (dir, root) = root();
        root.guard().expect("an empty root is fine");
        for path in ["proc", "sys", "dev"] {
            assert!(dir.path().join(path).is_dir(), "{path}");
        }
    }

    #[test]
    fn planting_a_file_replaces_a_link_and_leaves_its_target_alone() {
        let outside = tempfile::tempdir().expect("tempdir");
        let target = outside.path().join("hosts");
        fs::write(&target, "mine").expect("write");
        let (dir, root) = root();
        fs::create_dir(dir.path().join("etc")).expect("etc");
        symlink(&target, dir.path().join("etc/hosts")).expect("link");
        root.plant_etc("hosts").expect("planted");
        assert!(fs::symlink_metadata(dir.path().join("etc/hosts")).expect("stat").is_file());
        assert_eq!(fs::read_to_string(target).expect("read"), "mine");
    }

    #[test]
    fn an_etc_that_is_a_link_is_refused() {
        let outside = tempfile::tempdir().expect("tempdir");
        let (dir, root) = root();
        symlink(outside.path(), dir.path().join("etc")).expect("link");
        assert!(matches!(root.plant_etc("hosts"), Err(Error::Hostile(_))));
        assert_eq!(fs::read_dir(outside.path()).expect("outside").count(), 0);
    }

    #[test]
    fn working_directories_are_made_inside_the_root_only() {
        let outside = tempfile::tempdir().expect("tempdir");
        let (dir, root) = root();
        symlink(outside.path(), dir.path().join("out")).expect("link");
        symlink("/", dir.path().join("here")).expect("link");
        root.ensure_dir("/srv/app/../app/x").expect("made");
        assert!(dir.path().join("srv/app/x").is_dir());

        root.ensure_dir("/here/inside").expect("an absolute link is the image's own root");
        assert!(dir.path().join("inside").is_dir());
        // The link's target does not exist inside the root, so it dangles there.
        assert!(root.ensure_dir("/out/escaped").is_err());
        assert_eq!(fs::read_dir(outside.path()).expect("outside").count(), 0);
    }

    #[test]
    fn mount_points_stay_inside_the_root_and_avoid_protected_paths() {
        let outside = tempfile::tempdir().expect("tempdir");
        let (dir, root) = root();
        for name in ["etc/app", "proc", "dev/shm", "run"] {
            fs::create_dir_all(dir.path().join(name)).expect("folder");
        }

        symlink("/run", dir.path().join("data")).expect("link");
        symlink("../../../../run/x", dir.path().join("up")).expect("link");
        for (name, to) in [("a", "/"), ("b", "proc"), ("c", "/dev/shm"), ("d", "etc")] {
            symlink(to, dir.path().join(name)).expect("link");
        }

        symlink(outside.path(), dir.path().join("out")).expect("link");
        for path in ["/data", "/srv/new/deep", "/etc/app", "/data/below"] {
            root.mount_point(path).unwrap_or_else(|error| panic!("{path}: {error}"));
        }
        assert!(dir.path().join("run/below").is_dir(), "a link of the image is followed in its root");

        for path in ["/a", "/b", "/c", "/d", "/etc"] {
            let refused = root.mount_point(path);
            assert!(matches!(refused, Err(Error::MountPoint { .. })), "{path} was given");
        }

        // Its target is not in the root, so it dangles there.
        assert!(root.mount_point("/out").is_err());
        assert_eq!(fs::read_dir(outside.path()).expect("outside").count(), 0);
    }

    #[test]
    fn image_symlink_cannot_redirect_a_mount_into_proc_or_dev() {
        let (dir, root) = root();
        for (link, target) in [
            ("a", "/proc"),
            ("b", "a/sys"),
            ("c", "../../b/kernel"),
            ("d", "/data"),
            ("loop", "/loop"),
            ("dev2", "/dev"),
            ("top", "/"),
        ] {
            symlink(target, dir.path().join(link)).expect("a link");
        }

        for path in ["/a/sys", "/b", "/c/x", "d/../a", "/dev2", "/top", "/top/dev"] {
            root.refuse_detour(Path::new(path), true).expect_err(path);
        }
        for path in ["/proc/sys", "/sys", "/d/x", "/new/proc", "/loop/x", "/", "/dev", "/dev2/shm"] {
            root.refuse_detour(Path::new(path), true).expect(path);
        }
    }

    #[test]
    fn files_are_read_inside_the_root_only() {
        let outside = tempfile::tempdir().expect("tempdir");
        fs::write(outside.path().join("passwd"), "secret").expect("write");
        let (dir, root) = root();
        fs::create_dir(dir.path().join("etc")).expect("etc");
        symlink(outside.path().join("passwd"), dir.path().join("etc/passwd")).expect("link");
        assert_eq!(root.read("etc/passwd").expect("read"), "");

        rustix::fs::mknodat(
            rustix::fs::CWD,
            dir.path().join("etc/group"),
            rustix::fs::FileType::Fifo,
            Mode::from_raw_mode(0o644),
            0,
        )
        .expect("fifo");
        assert!(matches!(root.read("etc/group"), Err(Error::NotAFile(_))), "a pipe would block for ever");
    }
}
