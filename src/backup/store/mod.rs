//! A backup store: files by path, in a directory or a bucket. Writes are atomic, durable and read back.
//! A file counts as absent only if the store's listing agrees.

mod directory;
mod machine_role;
mod retry;
mod s3;

pub use directory::Directory;
pub use s3::S3Settings;

use crate::error::{Error, Result};
use crate::key::random;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The file that names the store's owner. Its absence reveals a network file system that is not mounted.
const MARKER: &str = "nodectl-store";
/// Part of the name of a file that is still being written.
pub const TEMPORARY: &str = ".tmp-";
const SMALL_FILE_BYTES_MAX: usize = 1 << 20;
/// The waits before a read is repeated whose result contradicts a listing or a write.
const REREAD_DELAYS: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(250), Duration::from_secs(1)];

/// The operations that a kind of store provides. Paths are relative, with slashes.
pub trait Files: Send + Sync {
    /// Creates the store if that is possible, and fails if it is absent afterwards.
    fn create(&self) -> Result<()>;
    /// `None` if the file does not exist. A range is cut at the end of the file.
    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>>;
    fn put(&self, path: &str, content: &[Bytes]) -> Result<()>;
    /// Whether the stored file has this content. Avoids caches, and holds only a part in memory.
    fn holds(&self, path: &str, content: &[Bytes]) -> Result<bool>;
    /// Succeeds if the file does not exist.
    fn delete(&self, path: &str) -> Result<()>;
    /// The names and sizes of the files at any depth below a directory.
    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>>;
    /// The names of the files, and of the directories, right below a directory.
    fn children(&self, directory: &str) -> Result<(Vec<String>, Vec<String>)>;

    fn is_listed(&self, path: &str) -> Result<bool> {
        let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok(self.children(directory)?.0.iter().any(|listed| listed == name))
    }

    /// The failure after which a request is being repeated.
    fn delay(&self) -> Option<String> {
        None
    }
}

/// The work that this process has done on a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub uploaded_bytes: u64,
    pub downloaded_bytes: u64,
    /// Includes those that an interrupted restore left.
    pub restored_bytes: u64,
    /// The size of the snapshot that is being restored.
    pub snapshot_bytes: u64,
    /// The failure after which a request is being repeated.
    pub delay: Option<String>,
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Store(Arc<Shared>);

struct Shared {
    url: String,
    files: Box<dyn Files>,
    is_abandoned: AtomicBool,
    is_read_only: AtomicBool,
    /// The lock files of this process.
    locks: Mutex<BTreeSet<String>>,
    /// The files that the store refused to delete.
    undeletable: Mutex<BTreeSet<String>>,
    progress: Mutex<Progress>,
}

impl Store {
    /// # Errors
    /// The path is not absolute.
    pub fn directory(path: &Path) -> Result<Self> {
        if !path.is_absolute() {
            return Err(Error::Invalid(format!(
                "the backup store {} must be an absolute path",
                path.display()
            )));
        }
        Ok(Self::new(path.display().to_string(), Box::new(Directory::new(path))))
    }

    /// Sends no request yet. `client` should follow no redirects.
    ///
    /// # Errors
    /// The settings are invalid, or lack credentials.
    pub fn s3(settings: &S3Settings, client: reqwest::Client) -> Result<Self> {
        Ok(Self::new(settings.url.clone(), Box::new(s3::Bucket::new(settings, client)?)))
    }

    /// A store of another kind. `url` names it in messages.
    pub fn new(url: String, files: Box<dyn Files>) -> Self {
        let url = url.trim_end_matches('/').to_owned();
        Self(Arc::new(Shared {
            url,
            files,
            is_abandoned: AtomicBool::new(false),
            is_read_only: AtomicBool::new(false),
            locks: Mutex::default(),
            undeletable: Mutex::default(),
            progress: Mutex::default(),
        }))
    }

    /// Tests the store and writes `marker`, unless it has one and `take_over` is false. Returns its marker.
    ///
    /// # Errors
    /// The store is absent or does not work.
    pub fn claim(&self, marker: &str, take_over: bool) -> Result<String> {
        self.check_active()?;
        self.0.files.create()?;
        let found = self.marker()?;
        if let Some(other) = found.as_ref().filter(|found| *found != marker && !take_over) {
            return Ok(other.clone());
        }

        self.probe()?;
        if found.as_deref() != Some(marker) && !marker.is_empty() {
            self.put(MARKER, &[Bytes::from(format!("{marker}\n"))])?;
        }
        Ok(marker.to_owned())
    }

    /// # Errors
    /// The store has no marker, or another.
    pub fn check_marker(&self, marker: &str) -> Result<()> {
        let store = self.0.url.clone();
        match self.marker()? {
            Some(found) if found == marker => Ok(()),
            Some(_) => Err(Error::ForeignStore { store }),
            None => {
                let advice = match store.starts_with('/') {
                    true => "every node must mount the same file system there",
                    false => "if it was emptied, run `nodectl backups set` again",
                };
                Err(Error::NoStore { store, cause: format!("it has no file {MARKER}; {advice}") })
            }
        }
    }

    /// Writes, reads, lists and deletes a file.
    ///
    /// # Errors
    /// One of these fails.
    pub fn probe(&self) -> Result<()> {
        let name = format!("probe-{}", HEXLOWER.encode(&random::<8>()));
        self.put(&name, &[Bytes::from(name.clone())])?;
        let listed = self.0.files.children("");
        // Unlike a prune, this does not put up with a missing permission.
        match self.0.files.delete(&name) {
            Err(Error::Protected { .. }) => {}
            deleted => deleted?,
        }

        match listed?.0.contains(&name) {
            true => Ok(()),
            false => Err(Error::Failed(format!("the backup store {} does not list new files", self.0.url))),
        }
    }

    /// Reads a file of at most 1 MiB; `None` if it does not exist.
    ///
    /// # Errors
    /// The store fails, or the file is larger.
    pub fn read_file(&self, path: &str) -> Result<Option<Bytes>> {
        let content = self.get(check_path(path)?, Some(0..SMALL_FILE_BYTES_MAX as u64 + 1))?;
        content.as_ref().map_or(Ok(()), |content| check_size(path, content))?;
        Ok(content)
    }

    /// Replaces a file of at most 1 MiB.
    ///
    /// # Errors
    /// The store fails, or the content is larger.
    pub fn write_file(&self, path: &str, content: Bytes) -> Result<()> {
        check_size(path, &content)?;
        self.put(check_path(path)?, &[content])
    }

    /// The paths of the repositories below a directory, sorted.
    ///
    /// # Errors
    /// The store fails.
    pub fn repositories(&self, under: &str) -> Result<Vec<String>> {
        let under = if under.is_empty() { under } else { check_path(under)? };
        let (mut found, mut left) = (Vec::new(), vec![under.to_owned()]);
        while let Some(directory) = left.pop() {
            let (files, directories) = self.0.files.children(&directory)?;
            if files.iter().any(|name| name == "config") {
                found.push(directory);
            } else {
                let join = |name| format!("{directory}/{name}").trim_start_matches('/').to_owned();
                left.extend(directories.iter().map(join));
            }
        }

        found.sort_unstable();
        Ok(found)
    }

    /// Refuses every change from now on. A verification then takes no lock and repairs nothing.
    pub fn make_read_only(&self) {
        self.0.is_read_only.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.0.is_read_only.load(Ordering::SeqCst)
    }

    /// Refuses further changes and removes this process's locks, because it is about to exit.
    pub fn abandon(&self) {
        self.0.is_abandoned.store(true, Ordering::SeqCst);
        let locks = std::mem::take(&mut *self.locks());
        for path in locks {
            let _ = self.0.files.delete(&path);
        }
    }

    pub fn progress(&self) -> Progress {
        Progress { delay: self.0.files.delay(), ..self.counters().clone() }
    }

    pub(crate) fn counters(&self) -> MutexGuard<'_, Progress> {
        self.0.progress.lock().expect("no panic while it is held")
    }

    pub(crate) fn url(&self) -> &str {
        &self.0.url
    }

    pub(crate) fn locks(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.locks.lock().expect("no panic while it is held")
    }

    pub(crate) fn undeletable(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.undeletable.lock().expect("no panic while it is held")
    }

    /// `None` if the store neither returns nor lists the file.
    pub(crate) fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let mut delays = REREAD_DELAYS.into_iter();
        loop {
            if let Some(content) = self.0.files.get(path, range.clone())? {
                self.counters().downloaded_bytes += content.len() as u64;
                return Ok(Some(content));
            }
            if !self.0.files.is_listed(path)? {
                return Ok(None);
            }

            let Some(delay) = delays.next() else {
                let cause = format!("the store lists {path}, but answers that it does not exist");
                return Err(Error::Unavailable { store: self.0.url.clone(), cause });
            };
            std::thread::sleep(delay);
        }
    }

    pub(crate) fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        self.0.files.list(directory)
    }

    /// Writes a file and reads it back.
    pub(crate) fn put(&self, path: &str, content: &[Bytes]) -> Result<()> {
        self.check_active()?;
        match self.0.files.put(path, content) {
            // An earlier attempt may have stored it.
            Err(Error::Protected { .. }) if self.0.files.holds(path, content)? => return Ok(()),
            written => written?,
        }
        self.counters().uploaded_bytes += content.iter().map(|piece| piece.len() as u64).sum::<u64>();

        let outcome = match self.read_back(path, content) {
            Ok(true) => return Ok(()),
            Ok(false) => Error::Corrupt {
                repository: self.0.url.clone(),
                cause: format!("the store accepted {path}, but did not return the same content"),
            },
            Err(error) => error,
        };
        // A snapshot that was not read back must not be found later. Other files may have replaced one.
        if path.rsplit('/').next().is_some_and(|name| name.parse::<rustic_core::Id>().is_ok()) {
            let _ = self.0.files.delete(path);
        }
        Err(outcome)
    }

    /// Leaves a file that the store protects.
    pub(crate) fn delete(&self, path: &str) -> Result<()> {
        self.try_delete(path).map(drop)
    }

    /// Returns false if the store protects the file. Some services call that a lock, and others only deny access.
    pub(crate) fn try_delete(&self, path: &str) -> Result<bool> {
        self.check_active()?;
        match self.0.files.delete(path) {
            Err(Error::Protected { .. }) => {}
            Err(Error::Credentials { cause, .. }) if cause.contains("AccessDenied") => {}
            deleted => return deleted.map(|()| true),
        }
        self.undeletable().insert(path.to_owned());
        Ok(false)
    }

    fn read_back(&self, path: &str, content: &[Bytes]) -> Result<bool> {
        for delay in REREAD_DELAYS {
            if self.0.files.holds(path, content)? {
                return Ok(true);
            }
            std::thread::sleep(delay);
        }
        self.0.files.holds(path, content)
    }

    fn check_active(&self) -> Result<()> {
        if self.is_read_only() {
            return Err(Error::failed("this cluster is a rehearsal, so it does not change the backup store"));
        }
        match self.0.is_abandoned.load(Ordering::SeqCst) {
            true => Err(Error::failed("the job was cancelled")),
            false => Ok(()),
        }
    }

    fn marker(&self) -> Result<Option<String>> {
        Ok(self.read_file(MARKER)?.map(|content| String::from_utf8_lossy(&content).trim().to_owned()))
    }
}

/// Accepts only paths that stay inside the store and mean the same in a directory and in a bucket.
///
/// # Errors
/// It is another path.
pub fn check_path(path: &str) -> Result<&str> {
    let is_plain = |name: &str| {
        !matches!(name, "" | "." | "..")
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    };
    match path.split('/').all(is_plain) {
        true => Ok(path),
        false => Err(Error::Invalid(format!("invalid path {path:?} in the backup store"))),
    }
}

fn check_size(path: &str, content: &[u8]) -> Result<()> {
    match content.len() <= SMALL_FILE_BYTES_MAX {
        true => Ok(()),
        false => Err(Error::Invalid(format!("{path} in the backup store is larger than 1 MiB"))),
    }
}

/// Compares a stream of pieces with content that is split differently.
struct Comparison<'a> {
    current: &'a [u8],
    rest: std::slice::Iter<'a, Bytes>,
}

impl<'a> Comparison<'a> {
    fn new(content: &'a [Bytes]) -> Self {
        Self { current: &[], rest: content.iter() }
    }

    fn accepts(&mut self, mut piece: &[u8]) -> bool {
        while !piece.is_empty() {
            if self.current.is_empty() {
                let Some(next) = self.rest.next() else { return false };
                self.current = next;
            }

            let length = piece.len().min(self.current.len());
            if piece[..length] != self.current[..length] {
                return false;
            }
            (piece, self.current) = (&piece[length..], &self.current[length..]);
        }
        true
    }

    fn is_complete(&mut self) -> bool {
        self.current.is_empty() && self.rest.all(Bytes::is_empty)
    }
}
