//! Lists and reads the programs of a container, without running anything in it.

use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The sorted names of the executable files in `directory`, except hidden ones. Links are followed
/// inside `root` only. A broken link is listed, so that it fails visibly when it is run.
pub(crate) fn list(root: &File, directory: &str) -> io::Result<Vec<String>> {
    let directory = Path::new(directory);

    let mut names = Vec::new();
    for entry in Dir::new(open(root, directory, OFlags::RDONLY | OFlags::DIRECTORY)?)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name.as_bytes().starts_with(b".") {
            continue;
        }

        let is_listed = match open(root, &directory.join(name), OFlags::PATH).and_then(rustix::fs::fstat) {
            Ok(file) => {
                FileType::from_raw_mode(file.st_mode) == FileType::RegularFile && file.st_mode & 0o111 != 0
            }
            Err(_) => true,
        };
        if is_listed {
            names.push(name.to_string_lossy().into_owned());
        }
    }

    names.sort();
    Ok(names)
}

/// The start of a regular file in `root`. Any other is not opened, since that could block or reach a device.
pub(crate) fn read(root: &File, path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let found = open(root, path, OFlags::PATH)?;
    let file = rustix::fs::fstat(&found)?;
    // The files of /proc, some of which block too, have no size.
    if FileType::from_raw_mode(file.st_mode) != FileType::RegularFile || file.st_size == 0 {
        return Err(io::Error::other("it is empty or not a regular file"));
    }

    let mut content = Vec::new();
    File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?.take(bytes_max).read_to_end(&mut content)?;
    Ok(content)
}

fn open(root: &File, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    rustix::fs::openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn executables_are_listed_and_links_resolve_inside_the_root() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("u/sub")).unwrap();
        for (path, mode) in
            [("u/b", 0o755), ("u/README", 0o644), ("u/.swp", 0o755), ("run", 0o700), ("x", 0o600)]
        {
            fs::write(root.path().join(path), "").unwrap();
            fs::set_permissions(root.path().join(path), fs::Permissions::from_mode(mode)).unwrap();
        }

        for (target, link) in [("/run", "u/a"), ("/x", "u/data"), ("/gone", "u/broken"), ("/u", "link")] {
            symlink(target, root.path().join(link)).unwrap();
        }

        let root = File::open(root.path()).unwrap();
        assert_eq!(list(&root, "/link").unwrap(), ["a", "b", "broken"]);
        assert_eq!(list(&root, "/none").unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(list(&root, "/x").unwrap_err().kind(), io::ErrorKind::NotADirectory);
    }
}
