//! Changes the files of a layer that no container writes to any more. Follows no link.

use crate::host::sys;
use crate::rootfs::remove::remove_all;
use crate::rootfs::volume_content;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, lchown};
use std::path::{Component, Path};

/// Converts host ids to container ids, as a volume has them. Can be repeated.
pub(super) fn prepare(layer: &Path, id_base: Option<u32>) {
    let unshifted = |id: u32| id_base.and_then(|base| id.checked_sub(base));
    visit(layer, |path, metadata| {
        let uid = unshifted(metadata.uid());
        let gid = unshifted(metadata.gid());
        if uid.is_none() && gid.is_none() {
            return Ok(());
        }
        lchown(path, uid, gid)
    });
}

/// Deletes the overlay's marks for files that the container removed from its image.
pub(crate) fn remove_whiteouts(directory: &Path) {
    visit(
        directory,
        |path, metadata| {
            if metadata.file_type().is_char_device() { fs::remove_file(path) } else { Ok(()) }
        },
    );
}

/// Moves the directory at `path` in `layer` to `target`, durably. Returns whether there was one.
pub(super) fn move_directory(layer: &Path, path: &str, target: &Path) -> io::Result<bool> {
    let relative = path.trim_start_matches('/');
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let source = match rustix::fs::openat2(File::open(layer)?, relative, flags, Mode::empty(), resolve) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(false),
        source => source?,
    };

    match rustix::fs::renameat(CWD, layer.join(relative), CWD, target) {
        // The volumes have a disk of their own.
        Err(Errno::XDEV) => {
            copy_directory(&source, target)?;
            remove_all(&layer.join(relative))?;
        }
        renamed => renamed?,
    }
    rustix::fs::syncfs(File::open(target)?)?;
    Ok(true)
}

/// Moves `from` to `to`, which are absolute paths in `layer`, if there is such a file or directory.
pub(super) fn move_within(layer: &Path, from: &Path, to: &Path) -> io::Result<()> {
    let Some((old_name, new_name)) = from.file_name().zip(to.file_name()) else { return Ok(()) };
    let source = match open_parent(layer, from, false) {
        Err(Errno::NOENT) => return Ok(()),
        source => source?,
    };
    if rustix::fs::statat(&source, old_name, AtFlags::SYMLINK_NOFOLLOW).is_err() {
        return Ok(());
    }

    // Only the mount point can be there, since the mount hid it from the container.
    let target = open_parent(layer, to, true)?;
    remove_all(&sys::fd_path(&target).join(new_name))?;
    Ok(rustix::fs::renameat(&source, old_name, &target, new_name)?)
}

fn open_parent(layer: &Path, path: &Path, creates: bool) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut directory = rustix::fs::open(layer, flags, Mode::empty())?;
    for component in path.parent().into_iter().flat_map(Path::components) {
        let Component::Normal(name) = component else { continue };
        if creates {
            // Opening it reports any failure that matters.
            let _ = rustix::fs::mkdirat(&directory, name, Mode::from_raw_mode(0o755));
        }
        directory = rustix::fs::openat(&directory, name, flags, Mode::empty())?;
    }
    Ok(directory)
}

fn copy_directory(source: &OwnedFd, target: &Path) -> io::Result<()> {
    let partial = target.with_extension("partial");
    remove_all(&partial)?;
    fs::create_dir(&partial)?;

    let copy = OwnedFd::from(File::open(&partial)?);
    volume_content::copy(source, &copy, None).inspect_err(|_| drop(remove_all(&partial)))?;
    rustix::fs::syncfs(&copy)?;
    fs::rename(partial, target)?;
    Ok(rustix::fs::syncfs(&copy)?)
}

/// A failure spares the other files. Paths beyond the maximum length are the only expected cause.
fn visit(root: &Path, change: impl Fn(&Path, &Metadata) -> io::Result<()>) {
    let mut failure = None;
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let changed = path.symlink_metadata().and_then(|metadata| {
            if metadata.is_dir() {
                pending.extend(fs::read_dir(&path)?.flatten().map(|entry| entry.path()));
            }
            change(&path, &metadata)
        });
        failure = failure.or(changed.err());
    }

    if let Some(error) = failure {
        tracing::warn!(%error, path = %root.display(), "could not change some files of a layer");
    }
}
