//! The data directory: node identity, format version and exclusive lock.

use nodectl_base::{clock, durable};
use nodectl_model::ids::NodeId;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Incremented when an older nodectl could not read what a newer one writes.
const FORMAT: &str = "nodectl data folder, format 1";
/// Makes version 0.2 name the reason that it cannot start, instead of calling the keys damaged.
const FORMAT_WITH_WRAPPED_KEYS: &str = "nodectl data folder, format 1, with keys wrapped by version 0.3";
/// The last line of the identity file, in trial mode.
const TRIAL_LINE: &str = "mode trial\n";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("could not {doing} {path}")]
    Io {
        doing: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "another node is running on {path}{owner}: stop it first, or choose another directory with --data-dir"
    )]
    InUse { path: PathBuf, owner: String },
    #[error(
        "{path} was written by another version of nodectl ({found:?}; this one reads \
         {FORMAT:?}): run that version, or choose another directory with --data-dir"
    )]
    OtherVersion { path: PathBuf, found: String },
    #[error("{path} is a file: choose a directory with --data-dir")]
    NotAFolder { path: PathBuf },
    #[error(
        "{path} is not a nodectl data directory and is not empty: choose an empty directory with --data-dir"
    )]
    NotOurs { path: PathBuf },
    #[error(
        "{path} is damaged ({problem}): restore it from a backup, or choose another directory with --data-dir"
    )]
    Damaged { path: PathBuf, problem: String },
}

/// An open data directory. Dropping it releases the lock.
pub struct DataDir {
    pub path: PathBuf,
    pub node: NodeId,
    /// Whether this process created the directory and the identity file.
    made: Made,
    _lock: Lock,
}

/// Unlocks explicitly: closing is not enough while a child that has not reached `exec` shares the descriptor.
struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

#[derive(Clone, Copy)]
struct Made {
    dir: bool,
    identity: bool,
}

impl DataDir {
    /// Opens or creates `path`, accessible only to its owner.
    ///
    /// # Errors
    /// The directory cannot be created or read, is locked by another node, or has another format.
    pub fn open(path: &Path) -> Result<DataDir, Error> {
        Self::open_as(path, None)
    }

    /// Like [`DataDir::open`], but a new directory gets the node id `issued`, if given.
    ///
    /// # Errors
    /// As [`DataDir::open`].
    pub fn open_as(path: &Path, issued: Option<NodeId>) -> Result<DataDir, Error> {
        let io = |doing: &'static str, path: &Path| {
            let path = path.to_owned();
            move |source| Error::Io { doing, path, source }
        };
        if path.is_file() {
            return Err(Error::NotAFolder { path: path.to_owned() });
        }

        let made_dir = !path.exists();
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(io("create the data directory", path))?;

        let path = fs::canonicalize(path).map_err(io("find the data directory", path))?;
        let identity = path.join("identity");
        if !identity.exists() && !is_empty(&path).map_err(io("read the data directory", &path))? {
            return Err(Error::NotOurs { path });
        }

        nodectl_agent::disk::reserve::release_if_full(&path);
        let lock_path = path.join("lock");
        let made_lock = !lock_path.exists();
        let mut lock = open_lock(&lock_path).map_err(io("open", &lock_path))?;
        if lock.try_lock().is_err() {
            let pid = io::read_to_string(&lock).unwrap_or_default();
            let owner = match pid.trim() {
                "" => String::new(),
                pid => format!(" (process {pid})"),
            };
            return Err(Error::InUse { path, owner });
        }

        // A concurrent failed start may have deleted the lock file, which makes this lock meaningless.
        let is_it = |now: fs::Metadata| lock.metadata().is_ok_and(|ours| ours.ino() == now.ino());
        if !fs::metadata(&lock_path).is_ok_and(is_it) {
            return Err(Error::InUse { path, owner: String::new() });
        }

        fs::set_permissions(&path, fs::Permissions::from_mode(0o700))
            .map_err(io("set the permissions of", &path))?;
        let mut made = Made { dir: made_dir, identity: false };
        // The process id only improves an error message, so a full disk must not stop an existing node here.
        // It is overwritten in place, which needs no new block.
        let pid = std::process::id().to_string();
        if let Err(error) = lock.write_all(pid.as_bytes()).and_then(|()| lock.set_len(pid.len() as u64))
            && !(error.kind() == io::ErrorKind::StorageFull && identity.exists())
        {
            made.identity = made_lock && !identity.exists();
            DataDir { path, node: NodeId(0), made, _lock: Lock(lock) }.withdraw();
            return Err(io("write", &lock_path)(error));
        }

        let node = match fs::read_to_string(&identity) {
            Ok(text) => read_identity(&path, &text)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let node = issued.unwrap_or_else(clock::random_node_id);
                made.identity = true;
                if let Err(error) = write_identity(&path, FORMAT, node, nodectl_base::trial::is_enabled()) {
                    DataDir { path, node, made, _lock: Lock(lock) }.withdraw();
                    return Err(io("write", &identity)(error));
                }
                node
            }
            Err(error) => return Err(io("read", &identity)(error)),
        };

        Ok(DataDir { path, node, made, _lock: Lock(lock) })
    }

    /// Whether this process created the node's identity.
    pub fn is_new(&self) -> bool {
        self.made.identity
    }

    /// Records in the directory's format whether its keys are wrapped. Writes only if that has changed.
    ///
    /// # Errors
    /// The identity file cannot be read or written.
    pub fn mark_keys(&self, is_wrapped: bool) -> Result<(), Error> {
        let format = if is_wrapped { FORMAT_WITH_WRAPPED_KEYS } else { FORMAT };
        let path = self.path.join("identity");
        let marked = fs::read_to_string(&path).and_then(|text| match text.lines().next() == Some(format) {
            true => Ok(()),
            false => write_identity(&self.path, format, self.node, text.ends_with(TRIAL_LINE)),
        });
        marked.map_err(|source| Error::Io { doing: "update", path, source })
    }

    /// Removes what `open` created, so that an early startup failure leaves no trace. Keeps anything that
    /// existed before or was added since, and then also the identity, without which `open` would refuse the directory.
    pub fn withdraw(self) {
        if !self.made.identity || is_empty_except(&self.path, &["identity"]).is_ok_and(|is_empty| !is_empty) {
            return;
        }
        for name in ["identity", "identity.tmp", "lock"] {
            let _ = fs::remove_file(self.path.join(name));
        }
        if self.made.dir {
            let _ = fs::remove_dir(&self.path);
        }
    }

    /// Six characters that distinguish this node's bridges, cgroups and directories from those of other nodes
    /// on the same host.
    pub fn tag(&self) -> String {
        self.node.to_string()[..6].to_owned()
    }
}

/// Whether the node in `dir` is in trial mode; `None` if the directory holds no node.
pub(crate) fn is_trial(dir: &Path) -> io::Result<Option<bool>> {
    match fs::read_to_string(dir.join("identity")) {
        Ok(text) => Ok(Some(text.ends_with(TRIAL_LINE))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn open_lock(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).truncate(false).read(true).write(true).mode(0o600).open(path)
}

/// Whether the directory is empty, ignoring `lost+found` and leftovers of an interrupted first start.
pub(crate) fn is_empty(path: &Path) -> io::Result<bool> {
    is_empty_except(path, &[])
}

fn is_empty_except(path: &Path, ignored: &[&str]) -> io::Result<bool> {
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        if !["lock", "identity.tmp", "lost+found"].iter().chain(ignored).any(|known| name == *known) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn read_identity(path: &Path, text: &str) -> Result<NodeId, Error> {
    let mut lines = text.lines();
    let format = lines.next().unwrap_or_default();
    if format != FORMAT && format != FORMAT_WITH_WRAPPED_KEYS {
        return Err(Error::OtherVersion { path: path.to_owned(), found: format.to_owned() });
    }
    lines.next().and_then(|line| line.strip_prefix("node ")).and_then(|id| id.parse().ok()).ok_or_else(|| {
        Error::Damaged { path: path.to_owned(), problem: "its identity file names no node".into() }
    })
}

fn write_identity(dir: &Path, format: &str, node: NodeId, is_trial: bool) -> io::Result<()> {
    let mode = if is_trial { TRIAL_LINE } else { "" };
    let text = format!("{format}\nnode {node}\n{mode}");
    durable::replace(&dir.join("identity"), &dir.join("identity.tmp"), 0o600, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_id_persists_across_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let first = DataDir::open(&path).unwrap().node;
        assert_eq!(DataDir::open(&path).unwrap().node, first);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn failed_start_removes_only_the_files_it_created() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        DataDir::open(&path).unwrap().withdraw();
        assert!(!path.exists());

        fs::create_dir(&path).unwrap();
        DataDir::open(&path).unwrap().withdraw();
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0, "an empty folder of the user's stays");

        let node = DataDir::open(&path).unwrap().node;
        DataDir::open(&path).unwrap().withdraw();
        assert_eq!(DataDir::open(&path).unwrap().node, node, "a node that was here before stays");
    }

    #[test]
    fn directory_opens_after_a_failed_start_that_left_files() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path()).unwrap();
        fs::create_dir_all(dir.path().join("run/proxy")).unwrap();
        first.withdraw();

        DataDir::open(dir.path()).unwrap();
    }

    #[test]
    fn locked_data_directory_error_names_the_holder_pid() {
        let dir = tempfile::tempdir().unwrap();
        let _first = DataDir::open(dir.path()).unwrap();
        let error = DataDir::open(dir.path()).err().unwrap().to_string();
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
    }

    #[test]
    fn lock_is_released_although_its_descriptor_has_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path()).unwrap();
        let _inherited = first._lock.0.try_clone().unwrap();

        drop(first);
        assert!(DataDir::open(dir.path()).is_ok());
    }

    #[test]
    fn incompatible_or_foreign_data_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("identity"), "nodectl data folder, format 9\nnode 1\n").unwrap();
        assert!(matches!(DataDir::open(dir.path()), Err(Error::OtherVersion { .. })));
        fs::write(dir.path().join("identity"), format!("{FORMAT}\nnode\n")).unwrap();
        assert!(matches!(DataDir::open(dir.path()), Err(Error::Damaged { .. })));

        let other = tempfile::tempdir().unwrap();
        fs::write(other.path().join("thesis.tex"), "").unwrap();
        assert!(matches!(DataDir::open(other.path()), Err(Error::NotOurs { .. })));
        assert_eq!(fs::read_dir(other.path()).unwrap().count(), 1);
        assert!(matches!(DataDir::open(&other.path().join("thesis.tex")), Err(Error::NotAFolder { .. })));
    }
}
