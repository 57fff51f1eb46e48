//! Gives uploaded files their secret content. A release has only a placeholder for such a file, so the content
//! reaches a tmpfs or a synced volume, and never the image store or the container's writable layer.

use crate::host::sys;
use crate::launch::{Mount, MountSource, MountedFile};
use crate::rootfs::{staging, volume_content};
use nodectl_model::app::secret::{MOUNTED_PREFIX, placeholder};
use rustix::mount::MountAttrFlags;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

/// The secret files that may have a placeholder.
pub(super) fn secrets(mounts: &[Mount]) -> Vec<&MountedFile> {
    let mut secrets = Vec::new();
    for mount in mounts {
        if let MountSource::Files { files } = &mount.source {
            secrets.extend(files.iter().filter(|file| file.name.starts_with(MOUNTED_PREFIX)));
        }
    }
    secrets
}

/// Returns `files` if it has no placeholder, or else a filled copy on a tmpfs that is mounted over `mount_point`.
pub(super) fn open_filled(
    files: OwnedFd,
    secrets: &[&MountedFile],
    mount_point: &Path,
) -> io::Result<OwnedFd> {
    let source = sys::fd_path(&files);
    if find(&source, secrets)?.is_empty() {
        return Ok(files);
    }

    let name = "files";
    let tmpfs = filled_copy(&source, name, secrets)?;
    // Kernels before 6.15 cannot bind-mount a part of a detached mount.
    sys::move_mount(&tmpfs, mount_point)?;
    Ok(File::open(sys::fd_path(&tmpfs).join(name))?.into())
}

/// Returns a detached tmpfs in which `name` is a filled copy of a file or directory, with its owners and modes.
pub(super) fn filled_copy(source: &Path, name: &str, secrets: &[&MountedFile]) -> io::Result<OwnedFd> {
    let tmpfs = staging::tmpfs(&[("size", "64m"), ("mode", "700")], MountAttrFlags::MOUNT_ATTR_NODEV)?;
    let copy = sys::fd_path(&tmpfs).join(name);
    let metadata = fs::metadata(source)?;
    if metadata.is_dir() {
        fs::create_dir(&copy)?;
        volume_content::copy(&File::open(source)?.into(), &File::open(&copy)?.into(), None)?;
    } else {
        fs::copy(source, &copy)?;
        chown(&copy, Some(metadata.uid()), Some(metadata.gid()))?;
        // A change of owner clears set-uid bits.
        fs::set_permissions(&copy, metadata.permissions())?;
    }

    fill(&copy, secrets)?;
    Ok(tmpfs)
}

/// Replaces the placeholders in a file or directory that no container uses yet.
fn fill(path: &Path, secrets: &[&MountedFile]) -> io::Result<()> {
    for (path, secret) in find(path, secrets)? {
        File::options().write(true).truncate(true).open(path)?.write_all(&secret.content)?;
    }
    Ok(())
}

/// The placeholders at or below `path`, each with its secret. Follows no link below `path`.
pub(super) fn find<'a>(
    path: &Path,
    secrets: &[&'a MountedFile],
) -> io::Result<Vec<(PathBuf, &'a MountedFile)>> {
    let mut found = Vec::new();
    if secrets.is_empty() {
        return Ok(found);
    }

    let mut pending = vec![(path.to_owned(), fs::metadata(path)?)];
    while let Some((path, metadata)) = pending.pop() {
        if metadata.is_dir() {
            for entry in fs::read_dir(&path)? {
                let entry = entry?;
                pending.push((entry.path(), entry.metadata()?));
            }
        }
        for secret in secrets.iter().filter(|_| metadata.is_file()) {
            let text = placeholder(&secret.name);
            if metadata.len() == text.len() as u64 && fs::read(&path)? == text.as_bytes() {
                found.push((path.clone(), *secret));
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_replaced_but_not_through_links() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("upload")).unwrap();
        fs::write(path("upload/conf"), "${secret:a}").unwrap();
        fs::write(path("other"), "${secret:a}").unwrap();
        std::os::unix::fs::symlink("../other", path("upload/link")).unwrap();
        let secret = MountedFile { name: "a".into(), content: b"pw".to_vec().into(), mode: None, user: None };

        fill(&path("upload"), &[&secret]).unwrap();

        assert_eq!(fs::read_to_string(path("upload/conf")).unwrap(), "pw");
        assert_eq!(fs::read_to_string(path("other")).unwrap(), "${secret:a}");
    }
}
