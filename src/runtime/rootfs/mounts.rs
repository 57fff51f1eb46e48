//! Mounts a container's volumes and tmpfs file systems.
//!
//! A volume's directory holds its content in `data`, with unshifted ids. An id-mapped mount maps it into the
//! container's user namespace without chown, so it works for any later container's id range. A volume without
//! `data` is new: it is filled as `new`, synced and renamed, so a fill interrupted by a crash starts over. One that
//! has taken over the files of an earlier container has them in `inherited`, which is filled in place of `new`.
//!
//! A new volume inside an older one starts with a copy of the files that it covers.
//!
//! `volume_content` provides a volume's initial content, and `sync` keeps one up to date with a read-only seed.
//! `volumes` manages ownership and lifecycle.

use crate::group::Namespaces;
use crate::host::sys;
use crate::launch::{Mount, MountSource, MountedFile};
use crate::rootfs::layer_files::{self, path_in_root};
use crate::rootfs::placeholders;
use crate::rootfs::remove::remove_all;
use crate::rootfs::rootdir::{Error, Root, io_error};
use crate::rootfs::staging::{self, Stage};
use crate::rootfs::sync;
use crate::rootfs::users::{self, Identity};
use crate::rootfs::volume_content;
use rustix::fs::{CWD, FlockOperation, Gid, Mode, OFlags, ResolveFlags, Uid};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// Names in a volume's directory: the content, and the content while it is being filled.
pub(crate) const CONTENT: &str = "data";
pub(crate) const FILLING: &str = "new";
/// The files of an earlier container's layer, until the image's files have been added.
pub(crate) const INHERITED: &str = "inherited";
/// An empty file that is present while several containers may mount the volume.
pub(crate) const SHARED: &str = "shared";

/// A configured mount with its source, opened before the host's paths are hidden.
pub(crate) struct Opened<'a> {
    mount: &'a Mount,
    /// A volume's directory, or a detached mount of a host path.
    source: Option<OwnedFd>,
    /// The source's path in the container's root, or that of a volume's seed; see `layer_files`.
    in_root: Option<&'a Path>,
    /// The seed that the volume is kept in sync with.
    synced_with: Option<sync::Upload>,
    secrets: Vec<&'a MountedFile>,
    /// The directory of another volume that this new one is about to hide.
    covered: Option<OwnedFd>,
}

/// Opens the mounts' sources, outermost path first: an image's symlinks may nest one mount in another.
pub fn open<'a>(all: &'a [Mount], layers: &[PathBuf]) -> Result<Vec<Opened<'a>>, Error> {
    let is_volume = |mount: &Mount| matches!(mount.source, MountSource::Volume { .. });
    let is_seed = |mount: &Mount| {
        path_in_root(mount, layers).is_some()
            && all.iter().any(|other| other.path == mount.path && is_volume(other))
    };
    let in_root = |path: &str| {
        all.iter().filter(|mount| mount.path == path).find_map(|mount| path_in_root(mount, layers))
    };

    let mut mounts: Vec<&Mount> = all.iter().filter(|mount| !is_seed(mount)).collect();
    mounts.sort_by_key(|mount| (mount.path.matches('/').count(), &mount.path));
    let synced_with = |path: &str| {
        let seed = all.iter().find(|seed| seed.path == path && seed.read_only && is_seed(seed))?;
        let MountSource::Host { path } = &seed.source else { return None };
        Some(path.as_path())
    };
    let open = |mount: &'a Mount| {
        let secrets = placeholders::secrets(all);
        let upload =
            synced_with(&mount.path).map(|path| sync::Upload::open(path)?.with_secrets(&secrets)).transpose();
        let synced_with = upload.map_err(io_error(format!("open the files for {}", mount.path)))?;
        Ok(Opened { synced_with, secrets, ..open_one(mount, in_root(&mount.path))? })
    };
    let mut opened: Vec<Opened<'a>> = Vec::new();
    for mount in mounts {
        let mut next = open(mount)?;
        next.covered =
            find_covered(&next, &opened).map_err(io_error(format!("read the files below {}", mount.path)))?;
        opened.push(next);
    }
    Ok(opened)
}

/// The files that `inner` hides in the nearest of `outer` that has content, if `inner` is a new volume.
fn find_covered(inner: &Opened<'_>, outer: &[Opened<'_>]) -> io::Result<Option<OwnedFd>> {
    let Some(own) = inner.volume() else { return Ok(None) };
    if inner.synced_with.is_some() || sys::fd_path(own).join(CONTENT).try_exists()? {
        return Ok(None);
    }

    for outer in outer.iter().rev() {
        let Ok(relative) = Path::new(&inner.mount.path).strip_prefix(&outer.mount.path) else { continue };
        let Some(dir) = outer.volume() else { continue };
        let part = match outer.mounted_part(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            part => part?,
        };
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        let covered = match rustix::fs::openat2(&part, relative, flags, Mode::empty(), resolve) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::XDEV | Errno::LOOP) => return Ok(None),
            covered => covered?,
        };

        // An empty one may be only the mount point of an earlier volume, which belongs to root.
        let has_files = std::fs::read_dir(sys::fd_path(&covered))?.next().is_some();
        return Ok(has_files.then_some(covered));
    }
    Ok(None)
}

fn open_one<'a>(mount: &'a Mount, in_root: Option<&'a Path>) -> Result<Opened<'a>, Error> {
    let source = match &mount.source {
        MountSource::Host { .. } if in_root.is_some() => None,
        MountSource::Volume { folder: dir } => {
            let opened = File::open(dir).map_err(io_error(format!("open the volume {}", dir.display())))?;
            Some(opened.into())
        }
        MountSource::Host { path } => {
            Some(open_host_path(path).map_err(io_error(format!("open the host path {}", path.display())))?)
        }
        MountSource::Tmpfs { .. } | MountSource::Files { .. } | MountSource::Holder { .. } => None,
    };

    Ok(Opened { mount, source, in_root, synced_with: None, secrets: Vec::new(), covered: None })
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
    /// The directory of a named volume.
    fn volume(&self) -> Option<&OwnedFd> {
        match self.mount.source {
            MountSource::Volume { .. } => self.source.as_ref(),
            _ => None,
        }
    }

    /// Gives a new volume its first content. An empty shared one gets it from any later container too, as in
    /// Docker, because the first to start may be the one whose image has nothing there.
    pub(crate) fn fill(&self, root: &Root, user: &Identity, id_base: Option<u32>) -> Result<(), Error> {
        let Some(dir) = self.volume() else { return Ok(()) };

        let fill = || -> io::Result<()> {
            let is_shared = sys::fd_path(dir).join(SHARED).try_exists()?;
            if is_shared {
                rustix::fs::flock(dir, FlockOperation::LockExclusive)?;
            }

            match sys::open_dir(dir, CONTENT) {
                Ok(_) if is_shared && self.synced_with.is_none() => {
                    self.fill_if_empty(dir, root, user, id_base)?
                }
                Ok(_) => {}
                Err(Errno::NOENT) if sys::fd_path(dir).join(INHERITED).try_exists()? => {
                    self.fill_inherited(dir, root, user, id_base)?
                }
                Err(Errno::NOENT) => self.fill_new(dir, root, user, id_base)?,
                Err(error) => return Err(error.into()),
            }

            // After an error, the end of this process releases the lock.
            if is_shared {
                rustix::fs::flock(dir, FlockOperation::Unlock)?;
            }
            Ok(())
        };

        fill().map_err(io_error(format!("make the volume for {}", self.mount.path)))
    }

    fn fill_new(&self, dir: &OwnedFd, root: &Root, user: &Identity, id_base: Option<u32>) -> io::Result<()> {
        remove_all(&sys::fd_path(dir).join(FILLING))?;
        rustix::fs::mkdirat(dir, FILLING, Mode::from_raw_mode(0o755))?;
        let new = open_for_copy(dir, FILLING)?;
        self.copy_covered(&new)?;
        match self.first_content(root)? {
            None if self.synced_with.is_some() || self.covered.is_some() => {}
            Some(content) => self.copy_content(&content, &new, user, id_base)?,
            None => rustix::fs::fchown(&new, Some(Uid::from_raw(user.uid)), Some(Gid::from_raw(user.gid)))?,
        }

        // Sync before the rename: the final name marks the volume as filled.
        rustix::fs::syncfs(&new)?;
        rustix::fs::renameat(dir, FILLING, dir, CONTENT)?;
        Ok(rustix::fs::fsync(dir)?)
    }

    /// Adds the image's files, except those that the earlier container had changed or removed.
    fn fill_inherited(
        &self,
        dir: &OwnedFd,
        root: &Root,
        user: &Identity,
        id_base: Option<u32>,
    ) -> io::Result<()> {
        let inherited = open_for_copy(dir, INHERITED)?;
        self.copy_covered(&inherited)?;
        if let Some(content) = self.first_content(root)? {
            self.copy_content(&content, &inherited, user, id_base)?;
        }
        crate::layers::remove_whiteouts(&sys::fd_path(dir).join(INHERITED));

        rustix::fs::syncfs(&inherited)?;
        rustix::fs::renameat(dir, INHERITED, dir, CONTENT)?;
        Ok(rustix::fs::fsync(dir)?)
    }

    /// Copies in place, since other containers may have the directory mounted.
    fn fill_if_empty(
        &self,
        dir: &OwnedFd,
        root: &Root,
        user: &Identity,
        id_base: Option<u32>,
    ) -> io::Result<()> {
        let is_empty =
            |dir: &OwnedFd| std::fs::read_dir(sys::fd_path(dir)).map(|mut entries| entries.next().is_none());
        let volume = open_for_copy(dir, CONTENT)?;
        if !is_empty(&volume)? {
            return Ok(());
        }
        let Some(content) = self.first_content(root)? else {
            // A container that runs as root, such as a proxy, may have started before the one that writes here.
            if !self.mount.read_only && user.uid != 0 && rustix::fs::fstat(&volume)?.st_uid == 0 {
                rustix::fs::fchown(&volume, Some(Uid::from_raw(user.uid)), Some(Gid::from_raw(user.gid)))?;
            }
            return Ok(());
        };

        // An empty directory of the image must not take the volume from the user that it was given to.
        if !is_empty(&content)? || rustix::fs::fstat(&volume)?.st_uid == 0 {
            self.copy_content(&content, &volume, user, id_base)?;
            rustix::fs::syncfs(&volume)?;
        }
        Ok(())
    }

    /// The originals stay, for a release that lacks this volume. Both volumes have unshifted ids.
    fn copy_covered(&self, to: &OwnedFd) -> io::Result<()> {
        self.covered.as_ref().map_or(Ok(()), |covered| volume_content::copy(covered, to, None))
    }

    /// The volume's seed, or else the image's directory at its path, unless another volume had hidden that.
    fn first_content(&self, root: &Root) -> io::Result<Option<OwnedFd>> {
        if self.synced_with.is_some() || self.covered.is_some() && self.in_root.is_none() {
            return Ok(None);
        }
        let path = self.in_root.and_then(Path::to_str).unwrap_or(&self.mount.path);
        Ok(root.folder(path)?)
    }

    /// The image's files keep their owners. A seed has none of its own, so it goes to the container's user.
    fn copy_content(
        &self,
        from: &OwnedFd,
        to: &OwnedFd,
        user: &Identity,
        id_base: Option<u32>,
    ) -> io::Result<()> {
        volume_content::copy(from, to, id_base)?;
        match self.in_root {
            Some(_) => layer_files::set_owner(to, user.uid, user.gid),
            None => Ok(()),
        }
    }

    /// Whether a guest may call [`Self::sync`]. A job of the old release would undo a deploy, but a release command needs
    /// the new files. Content that was never synced is mounted as it is, because its instance may be running.
    pub(crate) fn prepare_for_guest(&mut self, is_release_command: bool) -> Result<bool, Error> {
        let (Some(_), Some(dir)) = (&self.synced_with, &self.source) else { return Ok(false) };
        let content = sys::fd_path(dir).join(CONTENT);
        let inspect = || -> io::Result<(bool, bool)> {
            Ok((std::fs::read_dir(&content)?.next().is_none(), sync::was_synced(&content)?))
        };
        let (is_empty, was_synced) =
            inspect().map_err(io_error(format!("read the volume for {}", self.mount.path)))?;

        if !is_empty && !was_synced {
            self.synced_with = None;
        }
        Ok(is_empty || is_release_command)
    }

    /// Applies the seed's changes to a volume that is kept in sync with it, and returns notes for the container's log.
    /// `name` is that of the container. Call after [`Self::fill`].
    pub(crate) fn sync(&self, name: &str, user: &Identity) -> Result<Vec<String>, Error> {
        let (Some(upload), Some(dir)) = (&self.synced_with, &self.source) else { return Ok(Vec::new()) };
        let sync = || -> io::Result<Vec<String>> {
            // After an error, the end of this process releases the lock.
            let is_shared = sys::fd_path(dir).join(SHARED).try_exists()?;
            if is_shared {
                rustix::fs::flock(dir, FlockOperation::LockExclusive)?;
            }

            let process = name.rsplit_once('.').map_or(name, |(process, _slot)| process);
            let writer = (!self.mount.read_only).then_some((user.uid, user.gid));
            let conflicts = sync::apply(upload, &open_for_copy(dir, CONTENT)?, process, writer)?;
            if is_shared {
                rustix::fs::flock(dir, FlockOperation::Unlock)?;
            }
            Ok(conflicts.iter().map(|path| sync::conflict_note(&self.mount.path, path)).collect())
        };
        sync().map_err(io_error(format!("update the files at {}", self.mount.path)))
    }

    /// The part of a volume's directory that is mounted.
    fn mounted_part(&self, dir: &OwnedFd) -> io::Result<OwnedFd> {
        let content = Path::new(CONTENT);
        let is_in_files = self.synced_with.is_some() || sync::is_converted(&sys::fd_path(dir).join(content))?;
        let part = if is_in_files { content.join(sync::FILES) } else { content.to_owned() };
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        Ok(rustix::fs::openat2(dir, part, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)?)
    }

    /// Opens a source that is a mount of the container's holder.
    pub(crate) fn open_in_holder(&mut self, holder: &Namespaces) -> Result<(), Error> {
        let mount = self.mount;
        if let MountSource::Holder { path } = &mount.source {
            let tree = holder.open_mount(path);
            self.source = Some(tree.map_err(io_error(format!("open the shared mount for {}", mount.path)))?);
        }
        Ok(())
    }

    /// Opens a source that lies in the container's root. Call before other mounts hide it.
    pub(crate) fn open_in_root(
        &mut self,
        root: &Root,
        stage: &Stage,
        user: &Identity,
        owner: u32,
    ) -> Result<(), Error> {
        let mount = self.mount;
        if let (MountSource::Host { .. }, Some(path)) = (&mount.source, self.in_root) {
            let open = || -> io::Result<OwnedFd> {
                let files = root.open_plain(path)?;
                let files = placeholders::open_filled(files, &self.secrets, &stage.path("filled"))?;
                layer_files::open(&files, mount, user, owner)
            };
            let tree = open();
            self.source = Some(tree.map_err(io_error(format!("open the files for {}", mount.path)))?);
        }
        Ok(())
    }

    /// Creates the mount points of those `mounts` that lie inside this one. That is impossible once it is
    /// attached: it may be read-only, and the host's root has no id in an id-mapped mount.
    pub(crate) fn make_inner_mount_points(&self, mounts: &[Mount], owner: u32) {
        let part;
        let (content, owner) = match (&self.mount.source, &self.source) {
            (MountSource::Volume { .. }, Some(dir)) => {
                let Ok(opened) = self.mounted_part(dir) else { return };
                part = opened;
                (sys::fd_path(&part), 0)
            }
            (MountSource::Host { .. }, Some(tree)) if self.in_root.is_some() => (sys::fd_path(tree), owner),
            (MountSource::Host { .. }, Some(tree)) if !self.mount.read_only => (sys::fd_path(tree), 0),
            _ => return,
        };

        for inner in mounts.iter().filter(|inner| inner.path != self.mount.path) {
            let Ok(relative) = Path::new(&inner.path).strip_prefix(&self.mount.path) else { continue };
            let relative = format!("/{}", relative.display());
            // A volume that is synced with one file has that file's mount at its path too.
            let mut at_path = mounts.iter().filter(|other| other.path == inner.path);
            let is_file =
                at_path.any(|it| matches!(&it.source, MountSource::Host { path } if !path.is_dir()));

            // A symlink may resolve only in the container's root. Attaching `inner` reports any real failure.
            let _ = Root::open(&content, owner).and_then(|root| {
                if is_file { root.ensure_file(&relative) } else { root.ensure_dir(&relative) }
            });
        }
    }

    /// Attaches the mount in the root, creating the mount point if needed.
    pub(crate) fn attach(
        mut self,
        root: &Root,
        owner: u32,
        user: &Identity,
        user_namespace: Option<&OwnedFd>,
    ) -> Result<(), Error> {
        let Mount { path, read_only, source } = self.mount;
        let access = if *read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
        let bind_attributes = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | access;
        let tree = match (source, self.source.take()) {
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
                let tree = self
                    .mounted_part(&dir)
                    .and_then(|part| sys::open_tree(&sys::fd_path(&part)))
                    .map_err(io_error(format!("open the volume for {path}")))?;
                sys::mount_setattr(&tree, bind_attributes, user_namespace).map_err(io_error(format!(
                    "map the user ids of the volume for {path} (its file system must be \
                     able to: keep the data directory on ext4, xfs or btrfs)"
                )))?;
                tree
            }
            (MountSource::Host { .. }, Some(tree)) => {
                // The overlay has mapped the owners of its files already.
                restrict_host_path(&tree, bind_attributes, user_namespace.filter(|_| self.in_root.is_none()))
                    .map_err(io_error(format!("prepare the host path for {path}")))?;
                tree
            }
            (MountSource::Holder { .. }, Some(tree)) => {
                // The holder has the same user ids.
                sys::mount_setattr(&tree, bind_attributes, None)
                    .map_err(io_error(format!("prepare the shared mount for {path}")))?;
                tree
            }
            (_, None) => unreachable!("volumes, host paths and a holder's mounts are open"),
        };

        let is_dir = sys::fd_path(&tree).is_dir();
        let target = if is_dir { root.mount_point(path)? } else { root.file_mount_point(path)? };
        staging::mount_over(&tree, target).map_err(io_error(format!("mount at {path}")))
    }
}

fn open_for_copy(dir: &OwnedFd, name: &str) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(dir, name, flags, Mode::empty())?)
}
