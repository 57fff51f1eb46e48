//! Deletes a container's files without recursion. An app can nest tens of thousands of directories,
//! which would exhaust the node's stack or descriptors.

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, openat, renameat, unlinkat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Removes a file or directory tree; a missing path is not an error. Follows no symlinks, and keeps only two
/// directories open at a time by moving nested ones up to the top.
///
/// # Errors
/// Disk I/O fails, or the tree contains a mount.
pub fn remove_all(path: &Path) -> io::Result<()> {
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
        Ok(found) if !found.is_dir() => return std::fs::remove_file(path),
        Ok(_) => {}
    }

    let root = open(CWD, path)?;
    let mut moved = 0;
    // Repeat until empty: a directory that was moved up may land before the read position.
    while each(&root, |name| remove(&root, name, &mut moved))? > 0 {}
    drop(root);

    std::fs::remove_dir(path)
}

fn open(at: impl std::os::fd::AsFd, name: impl rustix::path::Arg) -> rustix::io::Result<OwnedFd> {
    openat(at, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
}

/// Calls `of` for each entry and returns the number of entries.
fn each(dir: &OwnedFd, mut of: impl FnMut(&CStr) -> io::Result<()>) -> io::Result<u64> {
    let mut count = 0;
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
            count += 1;
            of(entry.file_name())?;
        }
    }
    Ok(count)
}

/// Removes an entry; returns `false` if it is a non-empty directory.
fn try_remove(dir: &OwnedFd, name: &CStr) -> io::Result<bool> {
    match unlinkat(dir, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => return Ok(true),
        // For a directory, Linux returns `EISDIR` and POSIX specifies `EPERM`.
        Err(Errno::ISDIR | Errno::PERM) => {}
        Err(error) => return Err(error.into()),
    }

    match unlinkat(dir, name, AtFlags::REMOVEDIR) {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Removes an entry of `root`, moving its non-empty subdirectories up into `root`.
fn remove(root: &OwnedFd, name: &CStr, moved: &mut u64) -> io::Result<()> {
    while !try_remove(root, name)? {
        let dir = open(root, name)?;
        each(
            &dir,
            |inner| {
                if try_remove(&dir, inner)? { Ok(()) } else { move_up(&dir, inner, root, moved) }
            },
        )?;
    }

    Ok(())
}

fn move_up(from: &OwnedFd, name: &CStr, to: &OwnedFd, moved: &mut u64) -> io::Result<()> {
    loop {
        let fresh = CString::new(format!(".removed-{moved}")).expect("no zero in it");
        *moved += 1;
        match renameat(from, name, to, &fresh) {
            Ok(()) => return Ok(()),
            // The name is taken; try the next.
            Err(Errno::NOTEMPTY | Errno::EXIST | Errno::NOTDIR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Nests directories as an app would: one level at a time, through descriptors.
    fn nest(at: &Path, levels: u32) {
        let mut dir = open(CWD, at).expect("a folder");
        for level in 0..levels {
            rustix::fs::mkdirat(&dir, "d", Mode::RWXU).expect("made");
            if level % 1000 == 0 {
                drop(openat(&dir, "f", OFlags::CREATE | OFlags::WRONLY, Mode::RWXU).expect("made"));
            }
            dir = open(&dir, "d").expect("a folder");
        }
    }

    #[test]
    #[ignore = "long: just test-full"]
    fn deep_tree_is_removed_without_following_symlinks() {
        let at = tempfile::tempdir().expect("a folder");
        let (root, beside) = (at.path().join("root"), at.path().join("beside"));
        for dir in [&root, &beside] {
            fs::create_dir(dir).expect("made");
        }

        fs::write(beside.join("kept"), "x").expect("written");
        nest(&root, 50_000);
        fs::create_dir_all(root.join(".removed-0/full")).expect("made");
        std::os::unix::fs::symlink(&beside, root.join("link")).expect("made");
        std::os::unix::fs::symlink("..", root.join("d/up")).expect("made");
        remove_all(&root).expect("removed");
        assert!(!root.exists());
        assert_eq!(fs::read_to_string(beside.join("kept")).expect("it is there"), "x");

        remove_all(&root).expect("nothing is no error");
        remove_all(&beside.join("kept")).expect("a file");
        assert_eq!(fs::read_dir(&beside).expect("a folder").count(), 0);
    }
}
