//! Keeps a volume in sync with a release's files, without losing what containers write there.
//!
//! ```text
//! files          the file or directory that is mounted
//! state.json     the upload that was applied last
//! ```
//! Both are in the volume's content, so a backup or a move keeps them together. Only the differences between two
//! uploads are applied: `merge` decides for each path. `import` gives other content this layout.
//!
//! Other containers may be writing to the volume, so no path in it is resolved through a link.

mod import;
mod merge;
mod single_file;

pub(super) use import::is_converted;

use crate::host::sys::fd_path;
use crate::launch::MountedFile;
use crate::rootfs::placeholders;
use crate::rootfs::remove::remove_all;
use merge::{Action, History, Versions};
use nodectl_base::durable;
use nodectl_base::tree::Walk;
use nodectl_model::app::files::CONFLICT_NOTE;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(super) const FILES: &str = nodectl_model::app::files::SYNCED_DIRECTORY;
const STATE: &str = "state.json";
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

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct State {
    /// The upload that each process last started with. Processes that share the volume are deployed one after
    /// another, and the restart of one must not undo the deploy of another.
    uploads: BTreeMap<String, PathBuf>,
    #[serde(with = "hex_paths")]
    entries: Entries,
    /// The paths that both a container and a release have changed.
    #[serde(default, with = "hex_paths")]
    histories: BTreeMap<PathBuf, History>,
    /// The changes that a run is about to make; `None` is a removal. After an interruption, they tell its
    /// writes from those of a container.
    #[serde(default, with = "hex_paths")]
    pending: BTreeMap<PathBuf, Option<Entry>>,
}

/// Stores the keys of a map in hexadecimal, since paths need not be UTF-8.
mod hex_paths {
    use super::*;

    pub fn serialize<S: serde::Serializer, T: Serialize>(
        map: &BTreeMap<PathBuf, T>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_map(map.iter().map(|(path, value)| (hex::encode(path.as_os_str().as_bytes()), value)))
    }

    pub fn deserialize<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(
        from: D,
    ) -> Result<BTreeMap<PathBuf, T>, D::Error> {
        let decode = |(path, value): (String, T)| -> Result<(PathBuf, T), D::Error> {
            let bytes = hex::decode(path).map_err(serde::de::Error::custom)?;
            Ok((OsString::from_vec(bytes).into(), value))
        };
        BTreeMap::<String, T>::deserialize(from)?.into_iter().map(decode).collect()
    }
}

/// A file or directory of a release.
pub(super) struct Upload {
    /// It includes the digest of the release's files, and so identifies the content.
    host_path: PathBuf,
    place: Place,
}

impl Upload {
    /// Replaces it with a copy in memory whose placeholders are filled.
    pub(super) fn with_secrets(self, secrets: &[&MountedFile]) -> io::Result<Self> {
        if secrets.is_empty() {
            return Ok(self);
        }

        let metadata = fs::symlink_metadata(&self.place.path)?;
        let is_copyable = metadata.is_dir() || metadata.is_file();
        if !is_copyable || placeholders::find(&self.place.path, secrets)?.is_empty() {
            return Ok(self);
        }
        let parent = placeholders::filled_copy(&self.place.path, FILES, secrets)?;
        let path = fd_path(&parent).join(FILES);

        // A changed secret is a new upload.
        let mut hasher = blake3::Hasher::new();
        for secret in secrets {
            hasher.update(&secret.content);
        }
        Ok(Self {
            host_path: self.host_path.join(hasher.finalize().to_string()),
            place: Place { parent, path },
        })
    }

    pub(super) fn open(host_path: &Path) -> io::Result<Self> {
        let (parent, name) = host_path.parent().zip(host_path.file_name()).ok_or(ErrorKind::InvalidInput)?;
        let parent = OwnedFd::from(File::open(parent)?);
        Ok(Self {
            host_path: host_path.to_owned(),
            place: Place { path: fd_path(&parent).join(name), parent },
        })
    }
}

/// Applies `upload` to `volume`, and returns the paths in conflict, relative to the mount. `writer` has the ids
/// of the process's user, if it may write.
pub(super) fn apply(
    upload: &Upload,
    volume: &OwnedFd,
    process: &str,
    writer: Option<(u32, u32)>,
) -> io::Result<Vec<PathBuf>> {
    let run = Run { volume, upload: &upload.place.path };
    import::convert(&run)?;

    let is_empty = !exists(&fd_path(volume).join(FILES))?;
    let mut state = if is_empty { State::default() } else { run.read_state()? };
    run.recover(&mut state)?;

    let is_due = state.uploads.get(process) != Some(&upload.host_path) || !state.pending.is_empty();
    if is_due || state.histories.values().any(History::is_conflict) {
        let new = list(run.upload)?;
        // A restart notices conflicts that were resolved.
        if is_due || new == state.entries {
            run.merge(&mut state, new, is_empty)?;
            state.uploads.insert(process.to_owned(), upload.host_path.clone());
        }
        // A restart must not need disk space.
        if is_due || state != run.read_state()? {
            run.write_state(&state)?;
        }
    }

    if let Some(user) = writer.filter(|(uid, _)| *uid != 0) {
        run.hand_over(&state.entries, user)?;
    }
    let conflicts = state.histories.iter().filter(|(_, history)| history.is_conflict());
    Ok(conflicts.map(|(path, _)| path.components().skip(1).collect()).collect())
}

/// Whether a volume's content has this module's layout.
pub(super) fn was_synced(content: &Path) -> io::Result<bool> {
    Ok(exists(&content.join(STATE))? && exists(&content.join(FILES))?)
}

/// The line in the container's log for a conflict in the mount at `mount_path`.
pub(super) fn conflict_note(mount_path: &str, relative: &Path) -> String {
    let path: PathBuf = Path::new(mount_path).join(relative).components().collect();
    format!("{CONFLICT_NOTE}{path:?} was changed by both the app and the release; the app's version is kept")
}

struct Run<'a> {
    volume: &'a OwnedFd,
    upload: &'a Path,
}

/// A name in an open directory.
struct Place {
    parent: OwnedFd,
    path: PathBuf,
}

impl Run<'_> {
    /// Enters the changes that an interrupted run has made.
    fn recover(&self, state: &mut State) -> io::Result<()> {
        if let Some(Some(intended)) = state.pending.get(Path::new(FILES)) {
            single_file::recover(self.volume, intended)?;
        }

        for (path, intended) in &state.pending {
            let current = self.current(path)?;
            // A power cut can leave a new file without its content.
            let is_unwritten = !state.entries.contains_key(path)
                && matches!(&current, Some(Entry::File(hash, _)) if *hash == blake3::hash(b"").to_string());
            if is_unwritten || merge::is_same(current.as_ref(), intended.as_ref()) {
                state.histories.remove(path);
                state.entries.remove(path);
                state.entries.extend(current.map(|entry| (path.clone(), entry)));
            }
        }
        Ok(())
    }

    fn merge(&self, state: &mut State, new: Entries, is_empty: bool) -> io::Result<()> {
        let mut paths: BTreeSet<PathBuf> = state.entries.keys().chain(new.keys()).cloned().collect();
        paths.retain(|path| {
            state.entries.get(path) != new.get(path)
                || state.histories.get(path).is_some_and(History::is_conflict)
        });
        paths.retain(|path| is_empty || state.pending.contains_key(path) || !is_sqlite_journal(path));

        state.pending.clear();
        for path in &paths {
            if self.decide(state, path, new.get(path))?.0 == Action::Apply {
                state.pending.insert(path.clone(), new.get(path).cloned());
            }
        }
        if !state.pending.is_empty() {
            self.write_state(state)?;
        }

        // Removals come first, and children before their directory.
        let removed = paths.iter().rev().filter(|path| !new.contains_key(*path));
        for path in removed.chain(paths.iter().filter(|path| new.contains_key(*path))) {
            self.merge_path(state, path, new.get(path))?;
        }

        state.entries = new;
        state.pending.clear();
        Ok(())
    }

    /// Decides again, because another container may have written to the path meanwhile.
    fn merge_path(&self, state: &mut State, path: &Path, new: Option<&Entry>) -> io::Result<()> {
        let (action, mut history) = self.decide(state, path, new)?;
        let old = state.entries.get(path);
        match (action, new) {
            (Action::Keep, _) => {}
            (Action::SetMode(mode), _) => self.set_mode(path, mode)?,
            (Action::Remove, _) | (Action::Apply, None) => self.remove(path)?,
            (Action::Apply, Some(new)) => {
                if !self.write(path, new)? {
                    history = state.histories.get(path).cloned().unwrap_or_default();
                    history.add_conflict(old, Some(new));
                }
            }
        }

        state.histories.remove(path);
        if !history.is_empty() {
            state.histories.insert(path.to_owned(), history);
        }
        Ok(())
    }

    fn decide(&self, state: &State, path: &Path, new: Option<&Entry>) -> io::Result<(Action, History)> {
        let current = self.current(path)?;
        // An imported file that equals the first upload belongs to that upload.
        if state.uploads.is_empty() && merge::is_same(current.as_ref(), new) {
            return Ok((Action::Keep, History::default()));
        }

        let mut history = state.histories.get(path).cloned().unwrap_or_default();
        let action =
            history.decide(Versions { old: state.entries.get(path), new, current: current.as_ref() });
        Ok((action, history))
    }

    /// The entry in the volume. A database with a journal equals no upload.
    fn current(&self, path: &Path) -> io::Result<Option<Entry>> {
        let Some(place) = self.find(path)? else { return Ok(None) };
        match inspect(&place.path)? {
            Some(Entry::File(..)) if has_sqlite_journal(&place) && is_sqlite(&place.path)? => {
                Ok(Some(Entry::Other))
            }
            entry => Ok(entry),
        }
    }

    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        let Some(place) = self.find(path)? else { return Ok(()) };
        open_file(&place.path)?.set_permissions(fs::Permissions::from_mode(mode))
    }

    /// Leaves a directory that has a container's files.
    fn remove(&self, path: &Path) -> io::Result<()> {
        let Some(place) = self.find(path)? else { return Ok(()) };
        let removed = match fs::remove_file(&place.path) {
            Err(error) if error.kind() == ErrorKind::IsADirectory => fs::remove_dir(&place.path),
            removed => removed,
        };
        match removed {
            Err(error) if matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::NotFound) => {
                Ok(())
            }
            removed => removed,
        }
    }

    /// Writes the upload's entry. Returns false if a container's files are in its way.
    fn write(&self, path: &Path, new: &Entry) -> io::Result<bool> {
        let Some(place) = self.make_parents(path)? else { return Ok(false) };
        // A new entry gets the owner of its directory.
        let before = fs::symlink_metadata(&place.path).or_else(|_| fs::metadata(fd_path(&place.parent)))?;
        if before.is_dir() || *new == Entry::Directory {
            self.remove(path)?;
            if exists(&place.path)? {
                return Ok(false);
            }
        }
        let staged = self.stage(path, new, (before.uid(), before.gid()))?;

        // A single file is itself mounted, perhaps by a running container, so it keeps its inode.
        if path == Path::new(FILES) && before.is_file() && matches!(new, Entry::File(..)) {
            single_file::overwrite(self.volume)?;
        } else {
            fs::rename(staged, &place.path)?;
        }
        Ok(true)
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

    /// As [`Self::find`], but restores the directories that a container has removed.
    fn make_parents(&self, path: &Path) -> io::Result<Option<Place>> {
        if let Some(place) = self.find(path)? {
            return Ok(Some(place));
        }
        if let Some(parent) = path.parent()
            && self.current(parent)?.is_none()
        {
            self.write(parent, &Entry::Directory)?;
        }
        self.find(path)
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
        serde_json::from_reader(text).map_err(|error| {
            let kind = error.io_error_kind().unwrap_or(ErrorKind::InvalidData);
            io::Error::new(kind, format!("{STATE} in the volume: {error}"))
        })
    }

    fn write_state(&self, state: &State) -> io::Result<()> {
        let volume = fd_path(self.volume);
        remove_all(&volume.join(STAGED))?;
        fs::write(volume.join(STAGED), serde_json::to_vec(state)?)?;

        rustix::fs::syncfs(self.volume)?;
        durable::rename(volume.join(STAGED), volume.join(STATE))
    }
}

fn list(upload: &Path) -> io::Result<Entries> {
    let top = inspect(upload)?.ok_or(ErrorKind::NotFound)?;
    let is_directory = top == Entry::Directory;
    let mut entries = Entries::from([(PathBuf::from(FILES), top)]);
    if !is_directory {
        return Ok(entries);
    }

    for found in Walk::new(&Arc::new(File::open(upload)?)) {
        let path = found?.entry.path;
        let entry = inspect(&upload.join(&path))?.ok_or(ErrorKind::NotFound)?;
        if entry != Entry::Other {
            entries.entry(Path::new(FILES).join(path)).or_insert(entry);
        }
    }
    Ok(entries)
}

/// Follows no link.
fn exists(path: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        metadata => metadata.map(|_| true),
    }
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
