//! Mounts a path of one of the container's own layers elsewhere in its root.
//!
//! A [`MountSource::Host`] inside a layer is opened through the container's overlay, not on the host. It therefore
//! has mapped owners, and writes go to the container's writable layer and never to the shared image. The files of
//! a release arrive this way. Those with secret content are mounted from a copy; see `placeholders`.

use crate::host::sys;
use crate::launch::{Mount, MountSource};
use crate::rootfs::users::Identity;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, chown, lchown};
use std::path::{Path, PathBuf};

/// The source of `mount` as a path in the container's root, if it lies in one of `layers`.
pub(crate) fn path_in_root<'a>(mount: &'a Mount, layers: &[PathBuf]) -> Option<&'a Path> {
    let MountSource::Host { path } = &mount.source else { return None };
    layers.iter().find_map(|layer| path.strip_prefix(layer).ok())
}

/// Returns a detached mount of an open file or directory. `id_base` is the host id of the container's root.
pub(super) fn open(opened: &OwnedFd, mount: &Mount, user: &Identity, id_base: u32) -> io::Result<OwnedFd> {
    let opened_path = sys::fd_path(opened);

    // A change of owner copies every file, so it is left out where the user can do without.
    let is_readable = fs::metadata(&opened_path)?.mode() & 0o004 != 0;
    if user.uid != 0 && !(mount.read_only && is_readable) {
        set_owner(opened, id_base + user.uid, id_base + user.gid)?;
    }

    sys::open_tree(&opened_path)
}

/// Sets the owner of an open file or directory, and of everything in it. Follows no links.
pub(super) fn set_owner(top: &OwnedFd, uid: u32, gid: u32) -> io::Result<()> {
    let top = sys::fd_path(top);
    chown(&top, Some(uid), Some(gid))?;

    let mut directories = Vec::from_iter(top.is_dir().then_some(top));
    while let Some(directory) = directories.pop() {
        // Listed first, because a change of owner in an overlay rewrites the directory.
        for entry in fs::read_dir(&directory)?.collect::<io::Result<Vec<_>>>()? {
            lchown(entry.path(), Some(uid), Some(gid))?;
            if entry.file_type()?.is_dir() {
                directories.push(entry.path());
            }
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_path_inside_a_layer_is_taken_from_the_root() {
        let layers = [PathBuf::from("/data/layers/a"), PathBuf::from("/data/layers/b")];
        for (path, expected) in
            [("/data/layers/b/dev/files/1", Some("dev/files/1")), ("/data/layers/bb/x", None), ("/srv", None)]
        {
            let mount = Mount {
                path: "/x".into(),
                read_only: false,
                source: MountSource::Host { path: path.into() },
            };
            assert_eq!(path_in_root(&mount, &layers), expected.map(Path::new), "{path}");
        }
    }
}
