//! Keeps a volume in sync with a release's files, without losing what containers write there.
//!
//! ```text
//! files          the file or directory that is mounted
//! state.json     the upload that was applied last
//! replaced/N/…   the containers' versions of the files that an upload has replaced
//! ```
//! Only the differences between two uploads are applied. All three are in the volume's content, so a backup or a
//! move keeps them together. The state is written last, and an interrupted run is repeated.
//!
//! Other containers may be writing to the volume, so no path in it is resolved through a link.

use crate::host::sys::fd_path;
use crate::rootfs::remove::remove_all;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

pub(super) const FILES: &str = "files";
const STATE: &str = "state.json";
const REPLACED: &str = "replaced";
/// An entry that is being written.
const STAGED: &str = "staged";
const SQLITE_HEADER: &[u8] = b"SQLite format 3\0";
const SQLITE_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

/// By path in the volume. Parents come before their children.
type Entries = BTreeMap<PathBuf, Entry>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Entry {
    Directory,
    /// With the hash of its content, and its permissions.
    File(String, u32),
    /// With the hash of its target.
    Link(String),
    Other,
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    /// The upload that each process last started with. Processes that share the volume are deployed one after
    /// another, and the restart of one must not undo the deploy of another.
    uploads: BTreeMap<String, PathBuf>,
    /// Paths are in hexadecimal, since they need not be UTF-8.
    entries: BTreeMap<String, Entry>,
}

/// A file or directory of a release.
pub(super) struct Upload {
    /// It includes the digest of the release's files, and so identifies the content.
    host_path: PathBuf,
    place: Place,
}

impl Upload {
    pub(super) fn open(host_path: &Path) -> io::Result<Self> {
        let (parent, name) = host_path.parent().zip(host_path.file_name()).ok_or(ErrorKind::InvalidInput)?;
        let parent = OwnedFd::from(File::open(parent)?);
        Ok(Self {
            host_path: host_path.to_owned(),
            place: Place { path: fd_path(&parent).join(name), parent },
        })
    }
}

/// Applies `upload` to `volume`, and returns a note on each conflict. `writer` has the ids of the process's user,
/// if it may write.
pub(super) fn apply(
    upload: &Upload,
    volume: &OwnedFd,
    process: &str,
    writer: Option<(u32, u32)>,
) -> io::Result<Vec<String>> {
    let mut run = Run { volume, upload: &upload.place.path, replaced: None, notes: Vec::new() };
    let mut state = run.read_state()?;
    let is_empty = inspect(&fd_path(volume).join(FILES))?.is_none();
    let decode = |(path, entry): (&String, &Entry)| {
        Some((PathBuf::from(OsString::from_vec(hex::decode(path).ok()?)), entry.clone()))
    };
    let mut entries: Entries = state.entries.iter().filter(|_| !is_empty).filter_map(decode).collect();

    if is_empty || state.uploads.get(process) != Some(&upload.host_path) {
        let new = list(run.upload)?;
        run.merge(&entries, &new)?;
        entries = new;

        let encode =
            |(path, entry): (&PathBuf, &Entry)| (hex::encode(path.as_os_str().as_bytes()), entry.clone());
        state.entries = entries.iter().map(encode).collect();
        state.uploads.insert(process.to_owned(), upload.host_path.clone());
        run.write_state(&state)?;
    }

    if let Some(user) = writer.filter(|(uid, _)| *uid != 0) {
        run.hand_over(&entries, user)?;
    }
    Ok(run.notes)
}

struct Run<'a> {
    volume: &'a OwnedFd,
    upload: &'a Path,
    /// This run's directory in [`REPLACED`], once it has one.
    replaced: Option<PathBuf>,
    notes: Vec<String>,
}

/// A name in an open directory.
struct Place {
    parent: OwnedFd,
    path: PathBuf,
}

impl Run<'_> {
    fn merge(&mut self, old: &Entries, new: &Entries) -> io::Result<()> {
        for (path, entry) in old.iter().rev().filter(|(path, _)| !new.contains_key(*path)) {
            self.remove(path, entry)?;
        }

        for (path, entry) in new.iter().filter(|(path, entry)| old.get(*path) != Some(entry)) {
            if !old.is_empty() && is_sqlite_journal(path) {
                continue;
            }
            self.update(path, old.get(path), entry)?;
        }
        Ok(())
    }

    /// Removes an entry that the upload no longer has, unless a container has changed it.
    fn remove(&self, path: &Path, old: &Entry) -> io::Result<()> {
        let Some(place) = self.find(path)? else { return Ok(()) };
        if inspect(&place.path)?.as_ref() != Some(old)
            || is_sqlite_journal(path)
            || has_sqlite_journal(&place)
        {
            return Ok(());
        }

        match if *old == Entry::Directory {
            fs::remove_dir(&place.path)
        } else {
            fs::remove_file(&place.path)
        } {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
            result => result,
        }
    }

    fn update(&mut self, path: &Path, old: Option<&Entry>, new: &Entry) -> io::Result<()> {
        let place = self.make_parents(path)?;
        let current = inspect(&place.path)?;
        if current.as_ref() == Some(new) {
            return Ok(());
        }

        let is_file = matches!(current, Some(Entry::File(..)));
        let is_changed =
            current.as_ref().is_some_and(|current| !old.is_some_and(|old| old.has_content_of(current)));
        if is_file && (is_changed || has_sqlite_journal(&place)) && is_sqlite(&place.path)? {
            self.notes.push(format!(
                "{} is a database in use, so the release's version is ignored",
                path.display()
            ));
            return Ok(());
        }

        let owner = fs::symlink_metadata(&place.path).or_else(|_| fs::metadata(fd_path(&place.parent)))?;
        let staged = self.stage(path, new, (owner.uid(), owner.gid()))?;

        // A single file is itself mounted, perhaps by a running container, so it keeps its inode.
        if path == Path::new(FILES) && is_file && matches!(new, Entry::File(..)) {
            if is_changed {
                let copy = self.replaced_path(path)?;
                fs::copy(&place.path, &copy)?;
                File::open(copy)?.sync_all()?;
            }
            fs::copy(&staged, &place.path)?;
            return fs::remove_file(staged);
        }

        if is_changed || current == Some(Entry::Directory) {
            fs::rename(&place.path, self.replaced_path(path)?)?;
        } else if current.is_some() && *new == Entry::Directory {
            fs::remove_file(&place.path)?;
        }
        fs::rename(staged, &place.path)
    }

    /// Copies one entry of the upload to [`STAGED`].
    fn stage(&self, path: &Path, entry: &Entry, (uid, gid): (u32, u32)) -> io::Result<PathBuf> {
        let staged = fd_path(self.volume).join(STAGED);
        let source: PathBuf = self.upload.components().chain(path.components().skip(1)).collect();
        remove_all(&staged)?;

        match entry {
            Entry::Link(_) => symlink(fs::read_link(&source)?, &staged)?,
            Entry::Directory => {
                fs::create_dir(&staged)?;
                fs::set_permissions(&staged, fs::metadata(&source)?.permissions())?;
            }
            Entry::File(..) | Entry::Other => _ = fs::copy(&source, &staged)?,
        }
        lchown(&staged, Some(uid), Some(gid))?;
        Ok(staged)
    }

    /// A new path for the containers' version of `path`.
    fn replaced_path(&mut self, path: &Path) -> io::Result<PathBuf> {
        let volume = fd_path(self.volume);
        if self.replaced.is_none() {
            if inspect(&volume.join(REPLACED))?.is_some_and(|entry| entry != Entry::Directory) {
                return Err(io::Error::other(format!("{REPLACED} in the volume is not a directory")));
            }
            let mut numbered = (1_u32..).map(|number| Path::new(REPLACED).join(number.to_string()));
            self.replaced = numbered.find(|path| volume.join(path).symlink_metadata().is_err());
        }

        let kept = self.replaced.clone().unwrap_or_default().join(path);
        let (path, shown) = (path.display(), kept.display());
        self.notes.push(format!(
            "the release replaces {path}, which a container had changed; the volume keeps it as {shown}"
        ));

        let kept = volume.join(kept);
        fs::create_dir_all(kept.parent().unwrap_or(&volume))?;
        Ok(kept)
    }

    /// `None` if a parent is not a directory.
    fn find(&self, path: &Path) -> io::Result<Option<Place>> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        match rustix::fs::openat2(self.volume, Path::new(".").join(parent), flags, Mode::empty(), resolve) {
            Ok(parent) => Ok(Some(Place { path: fd_path(&parent).join(name), parent })),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// As [`Self::find`], but restores the directories that a container has removed or replaced.
    fn make_parents(&mut self, path: &Path) -> io::Result<Place> {
        if let Some(place) = self.find(path)? {
            return Ok(place);
        }
        if let Some(parent) = path.parent() {
            self.update(parent, None, &Entry::Directory)?;
        }
        self.find(path)?.ok_or_else(|| io::Error::other(format!("{} keeps changing", path.display())))
    }

    /// Gives the uploaded files to the first user other than root that writes there.
    fn hand_over(&self, entries: &Entries, (uid, gid): (u32, u32)) -> io::Result<()> {
        if fs::symlink_metadata(fd_path(self.volume).join(FILES))?.uid() != 0 {
            return Ok(());
        }

        // The top comes last, since its owner marks the work as done.
        for path in entries.keys().rev() {
            match self.find(path)?.map(|place| lchown(&place.path, Some(uid), Some(gid))) {
                Some(Err(error)) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn read_state(&self) -> io::Result<State> {
        let path = fd_path(self.volume).join(STATE);
        if path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(State::default());
        }

        // An imported volume may have anything here. The largest upload needs a fraction of this.
        let text = io::BufReader::new(open_file(&path)?.take(256 << 20));
        serde_json::from_reader(text)
            .map_err(|error| io::Error::other(format!("{STATE} in the volume: {error}")))
    }

    fn write_state(&self, state: &State) -> io::Result<()> {
        let volume = fd_path(self.volume);
        remove_all(&volume.join(STAGED))?;
        fs::write(volume.join(STAGED), serde_json::to_vec(state)?)?;

        rustix::fs::syncfs(self.volume)?;
        fs::rename(volume.join(STAGED), volume.join(STATE))?;
        Ok(rustix::fs::fsync(self.volume)?)
    }
}

impl Entry {
    /// Entrypoints often change the permissions of files, which is no conflict.
    fn has_content_of(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::File(own, _), Self::File(other, _)) => own == other,
            _ => self == other,
        }
    }
}

fn list(upload: &Path) -> io::Result<Entries> {
    let (mut entries, mut pending) = (Entries::new(), vec![(upload.to_owned(), PathBuf::from(FILES))]);
    while let Some((source, path)) = pending.pop() {
        let entry = inspect(&source)?.ok_or(ErrorKind::NotFound)?;
        if entry == Entry::Directory {
            for child in fs::read_dir(&source)? {
                let name = child?.file_name();
                pending.push((source.join(&name), path.join(name)));
            }
        }
        if entry != Entry::Other {
            entries.insert(path, entry);
        }
    }
    Ok(entries)
}

fn inspect(path: &Path) -> io::Result<Option<Entry>> {
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        metadata => metadata?,
    };

    Ok(Some(if metadata.is_dir() {
        Entry::Directory
    } else if metadata.is_symlink() {
        Entry::Link(blake3::hash(fs::read_link(path)?.as_os_str().as_bytes()).to_string())
    } else if metadata.is_file() {
        let hash = blake3::Hasher::new().update_reader(open_file(path)?)?.finalize();
        Entry::File(hash.to_string(), metadata.mode() & 0o777)
    } else {
        Entry::Other
    }))
}

/// Opens a regular file. Its type is checked first, since opening a device or a pipe has effects.
fn open_file(path: &Path) -> io::Result<File> {
    let opened = rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    if !rustix::fs::FileType::from_raw_mode(rustix::fs::fstat(&opened)?.st_mode).is_file() {
        return Err(io::Error::other("expected a regular file"));
    }
    File::open(fd_path(&opened))
}

fn is_sqlite(path: &Path) -> io::Result<bool> {
    let mut header = Vec::new();
    open_file(path)?.take(SQLITE_HEADER.len() as u64).read_to_end(&mut header)?;
    Ok(header == SQLITE_HEADER)
}

/// A journal belongs to one copy of a database, and would corrupt another.
fn is_sqlite_journal(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.contains('.') && SQLITE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// A database with a journal has changes that its own file does not show.
fn has_sqlite_journal(place: &Place) -> bool {
    SQLITE_SUFFIXES.iter().any(|suffix| {
        let mut path = place.path.clone().into_os_string();
        path.push(suffix);
        fs::symlink_metadata(path).is_ok()
    })
}

#[cfg(test)]
mod tests;
