//! Mounts a container's volumes and tmpfs file systems.
//!
//! A volume's directory holds its content in `data`, with unshifted ids. An id-mapped mount maps it into the
//! container's user namespace without chown, so it works for any later container's id range. A volume without
//! `data` is new: it is filled as `new`, synced and renamed, so a fill interrupted by a crash starts over.
//!
//! `volume_content` provides a volume's initial content; `volumes` manages ownership and lifecycle.

use crate::host::sys;
use crate::launch::{Mount, MountSource, MountedFile};
use crate::rootfs::remove::remove_all;
use crate::rootfs::rootdir::{Error, Root, io_error};
use crate::rootfs::staging;
use crate::rootfs::users::{self, Identity};
use crate::rootfs::volume_content;
use rustix::fs::{CWD, Gid, Mode, OFlags, ResolveFlags, Uid};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

/// Names in a volume's directory: the content, and the content while it is being filled.
pub(crate) const CONTENT: &str = "data";
pub(crate) const FILLING: &str = "new";

/// A configured mount with its source, opened before the host's paths are hidden.
pub(crate) struct Opened<'a> {
    mount: &'a Mount,
    /// A volume's directory, or a detached mount of a host path.
    source: Option<OwnedFd>,
}

/// Opens the mounts' sources, outermost path first: an image's symlinks may nest one mount in another.
pub fn open(mounts: &[Mount]) -> Result<Vec<Opened<'_>>, Error> {
    let mut mounts: Vec<&Mount> = mounts.iter().collect();
    mounts.sort_by_key(|mount| (mount.path.matches('/').count(), &mount.path));
    mounts.into_iter().map(open_one).collect()
}

fn open_one(mount: &Mount) -> Result<Opened<'_>, Error> {
    let source = match &mount.source {
        MountSource::Volume { folder: dir } => {
            let opened = File::open(dir).map_err(io_error(format!("open the volume {}", dir.display())))?;
            Some(opened.into())
        }
        MountSource::Host { path } => {
            Some(open_host_path(path).map_err(io_error(format!("open the host path {}", path.display())))?)
        }
        MountSource::Tmpfs { .. } | MountSource::Files { .. } => None,
    };

    Ok(Opened { mount, source })
}

/// A detached bind mount. The path was resolved when it was checked against the allow-list, so a
/// symlink in it means that it was swapped since.
fn open_host_path(path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let opened = rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
    sys::open_tree(&sys::fd_path(&opened))
}

/// Makes a bind mount of a host path safe, and maps its owners where the file system can.
fn restrict_host_path(tree: &OwnedFd, attributes: u64, user_namespace: Option<&OwnedFd>) -> io::Result<()> {
    // NFS and FUSE have no id mapping; their files then appear to belong to nobody.
    sys::mount_setattr(tree, attributes, user_namespace)
        .or_else(|_| sys::mount_setattr(tree, attributes, None))
}

/// Looks `user[:group]` up in the image.
fn look_up(root: &Root, user: &str, is_limited: bool) -> io::Result<Identity> {
    let read = |path| root.read(path).map_err(io::Error::other);
    users::resolve(user, &read("etc/passwd")?, &read("etc/group")?, is_limited).map_err(io::Error::other)
}

/// Creates a read-only tmpfs with these files.
fn files_of(files: &[MountedFile], root: &Root, owner: u32, user: &Identity) -> io::Result<OwnedFd> {
    let page = rustix::param::page_size();
    let (bytes, id) = (files.iter().map(|file| file.content.len() + page).sum::<usize>(), owner.to_string());
    let size = (bytes + page).to_string();
    let options = [("size", size.as_str()), ("mode", "755"), ("uid", id.as_str()), ("gid", id.as_str())];

    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    let tree = staging::tmpfs(&options, attributes)?;

    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    for file in files {
        let made = rustix::fs::openat(&tree, file.name.as_str(), flags, Mode::from_raw_mode(0o400))?;
        let mut made = File::from(made);
        made.write_all(&file.content)?;
        let named = file.user.as_deref().map(|name| look_up(root, name, owner != 0)).transpose()?;
        // Only a process that starts as root can switch to another user.
        let default_mode = if named.is_none() && user.uid == 0 { 0o444 } else { 0o400 };
        rustix::fs::fchmod(&made, Mode::from_raw_mode(file.mode.unwrap_or(default_mode)))?;
        let user = named.as_ref().unwrap_or(user);
        let (uid, gid) = (Uid::from_raw(owner + user.uid), Gid::from_raw(owner + user.gid));
        rustix::fs::fchown(&made, Some(uid), Some(gid))?;
    }

    sys::mount_setattr(&tree, libc::MOUNT_ATTR_RDONLY, None)?;
    Ok(tree)
}

impl Opened<'_> {
    /// Seeds a new volume with the image's files at its path, preserving owners, or else with an empty
    /// directory owned by the container's user.
    pub(crate) fn fill(&self, root: &Root, user: &Identity, id_base: Option<u32>) -> Result<(), Error> {
        let (MountSource::Volume { .. }, Some(dir)) = (&self.mount.source, &self.source) else {
            return Ok(());
        };

        let path = &self.mount.path;
        let wrap = || io_error::<io::Error>(format!("make the volume for {path}"));
        match sys::open_dir(dir, CONTENT) {
            Ok(_) => return Ok(()),
            Err(Errno::NOENT) => {}
            Err(error) => return Err(wrap()(error.into())),
        }

        let filling = sys::fd_path(dir).join(FILLING);
        remove_all(&filling).map_err(wrap())?;

        let fill = || -> io::Result<()> {
            rustix::fs::mkdirat(dir, FILLING, Mode::from_raw_mode(0o755))?;
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let new = rustix::fs::openat(dir, FILLING, flags, Mode::empty())?;
            match root.folder(path)? {
                Some(image) => volume_content::copy(&image, &new, id_base)?,
                None => {
                    let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
                    rustix::fs::fchown(&new, Some(uid), Some(gid))?;
                }
            }

            // Sync before the rename: the final name marks the volume as filled.
            rustix::fs::syncfs(&new)?;
            rustix::fs::renameat(dir, FILLING, dir, CONTENT)?;
            Ok(rustix::fs::fsync(dir)?)
        };

        fill().map_err(wrap())
    }

    /// Creates the mount points of those `mounts` that lie inside this one. That is impossible once it is
    /// attached: it may be read-only, and the host's root has no id in an id-mapped mount.
    pub(crate) fn make_inner_mount_points(&self, mounts: &[Mount]) {
        let content = match (&self.mount.source, &self.source) {
            (MountSource::Volume { .. }, Some(dir)) => sys::fd_path(dir).join(CONTENT),
            (MountSource::Host { .. }, Some(tree)) if !self.mount.read_only => sys::fd_path(tree),
            _ => return,
        };

        for inner in mounts.iter().filter(|inner| inner.path != self.mount.path) {
            let Ok(relative) = Path::new(&inner.path).strip_prefix(&self.mount.path) else { continue };
            let relative = format!("/{}", relative.display());
            let is_file = matches!(&inner.source, MountSource::Host { path } if !path.is_dir());

            // A symlink may resolve only in the container's root. Attaching `inner` reports any real failure.
            let _ = Root::open(&content, 0).and_then(|root| {
                if is_file { root.ensure_file(&relative) } else { root.ensure_dir(&relative) }
            });
        }
    }

    /// Attaches the mount in the root, creating the mount point if needed.
    pub(crate) fn attach(
        self,
        root: &Root,
        owner: u32,
        user: &Identity,
        user_namespace: Option<&OwnedFd>,
    ) -> Result<(), Error> {
        let Mount { path, read_only, source } = self.mount;
        let access = if *read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
        let bind_attributes = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | access;
        let tree = match (source, self.source) {
            (MountSource::Tmpfs { size_bytes, mode }, _) => {
                let (size, mode, id) = (size_bytes.to_string(), format!("{mode:o}"), owner.to_string());
                let options = [
                    ("size", size.as_str()),
                    ("mode", mode.as_str()),
                    ("uid", id.as_str()),
                    ("gid", id.as_str()),
                ];
                let mut attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
                attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, *read_only);
                staging::tmpfs(&options, attributes)
                    .map_err(io_error(format!("make the memory file system for {path}")))?
            }
            (MountSource::Files { files }, _) => {
                files_of(files, root, owner, user).map_err(io_error(format!("make the files in {path}")))?
            }
            (MountSource::Volume { .. }, Some(dir)) => {
                let tree = sys::open_tree(&sys::fd_path(&dir).join(CONTENT))
                    .map_err(io_error(format!("open the volume for {path}")))?;
                sys::mount_setattr(&tree, bind_attributes, user_namespace).map_err(io_error(format!(
                    "map the user ids of the volume for {path} (its file system must be \
                     able to: keep the data directory on ext4, xfs or btrfs)"
                )))?;
                tree
            }
            (MountSource::Host { .. }, Some(tree)) => {
                restrict_host_path(&tree, bind_attributes, user_namespace)
                    .map_err(io_error(format!("prepare the host path for {path}")))?;
                tree
            }
            (_, None) => unreachable!("volumes and host paths are open"),
        };

        let is_dir = sys::fd_path(&tree).is_dir();
        let target = if is_dir { root.mount_point(path)? } else { root.file_mount_point(path)? };
        staging::mount_over(&tree, target).map_err(io_error(format!("mount at {path}")))
    }
}
