//! Selects the files of a directory that belong to a static site.

use super::Error;
use super::mirror::Index;
use nodectl_images::Limits;
use nodectl_project::source::order_key;
use nodectl_project::staticfile::AUTH_FILE;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// One entry below the folder.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Item {
    /// Relative to the folder.
    pub path: PathBuf,
    pub kind: ItemKind,
    /// 0 unless it is a file.
    pub size_bytes: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ItemKind {
    Folder,
    File,
    Link(PathBuf),
}

/// The site's entries, parents before what is in them, in the order of their bytes.
pub(super) fn read(dir: &Path, limits: &Limits) -> Result<Vec<Item>, Error> {
    if !dir.is_dir() {
        return Err(Error::NotAFolder(dir.to_owned()));
    }
    if !dir.join("index.html").is_file() {
        return Err(Error::NoIndex(dir.to_owned()));
    }

    let root = File::open(dir).map_err(io("open", dir))?;
    let mut items = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(parent) = pending.pop() {
        let listed = dir.join(&parent);
        for entry in fs::read_dir(&listed).map_err(io("list", &listed))? {
            let entry = entry.map_err(|error| io("list", &listed)(error))?;
            if is_left_out(&entry.file_name()) {
                continue;
            }

            let path = parent.join(entry.file_name());
            let metadata = entry.metadata().map_err(|error| io("look at", &entry.path())(error))?;
            let size_bytes = if metadata.is_file() { metadata.len() } else { 0 };
            let kind = kind(&root, dir, &path, metadata.file_type())?;
            if kind == ItemKind::Folder {
                pending.push(path.clone());
            }

            items.push(Item { path, kind, size_bytes });
            if items.len() as u64 * 2 > limits.max_layer_entries {
                let problem = format!("it has more than {} files", limits.max_layer_entries / 2);
                return Err(Error::NotForASite { path: dir.to_owned(), problem });
            }
        }
    }

    items.sort_by_cached_key(|item| order_key(&item.path));
    Ok(items)
}

/// Identifies the layer of these items.
pub(super) fn fingerprint(dir: &Path, items: &[&Item], index: &Index) -> Result<String, Error> {
    let mut bytes = Vec::new();
    for item in items {
        bytes.extend_from_slice(item.path.as_os_str().as_bytes());
        match &item.kind {
            ItemKind::Folder => bytes.extend_from_slice(b"\0d"),
            ItemKind::Link(target) => {
                bytes.extend([&b"\0l"[..], target.as_os_str().as_bytes(), b"\0"].concat())
            }
            ItemKind::File => {
                let file = dir.join(&item.path);
                bytes.extend_from_slice(b"\0f");
                bytes.extend_from_slice(&index.hash(&file).map_err(|error| io("read", &file)(error))?);
            }
        }
    }
    Ok(blake3::hash(&bytes).to_string())
}

/// Names that start with a dot are tools' and secrets, but for the one that the web uses
/// (RFC 8615). `Staticfile.auth` holds password hashes.
pub(super) fn is_left_out(name: &OsStr) -> bool {
    (name.as_bytes().starts_with(b".") && name != ".well-known") || name == AUTH_FILE
}

fn kind(root: &File, dir: &Path, path: &Path, kind: fs::FileType) -> Result<ItemKind, Error> {
    let not = |problem: &str| Error::NotForASite { path: dir.join(path), problem: problem.to_owned() };
    if kind.is_dir() {
        Ok(ItemKind::Folder)
    } else if kind.is_file() {
        Ok(ItemKind::File)
    } else if kind.is_symlink() {
        let full = dir.join(path);
        check_link(root, path).map_err(|errno| match errno {
            Errno::XDEV => not("it is a symbolic link out of the directory; copy its target instead"),
            Errno::NOENT => not("it is a dangling symbolic link"),
            Errno::LOOP => not("it is a loop of symbolic links"),
            other => io("follow", &full)(other.into()),
        })?;
        Ok(ItemKind::Link(fs::read_link(&full).map_err(io("read", &full))?))
    } else {
        Err(not("it is not a file, a directory or a link"))
    }
}

/// Follows a link as the server will: never out of the folder.
fn check_link(root: &File, path: &Path) -> Result<(), Errno> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    rustix::fs::openat2(root, path, flags, Mode::empty(), inside).map(drop)
}

fn io(action: &'static str, path: &Path) -> impl Fn(std::io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { action, path: path.clone(), source }
}
