//! Persists a container's state between invocations, in a directory under `--root`.
//!
//! ```text
//!  ROOT/ID/  record         what [`Record`] says; whole or not there
//!            config.json    the bundle's, as it was when the container was made
//!            start          a pipe: why the process was not executed, or its end when it was
//!            bundle/ lib/   for libcontainer: the specification as it sees it, its own state
//! ```
//!
//! Its status is never written down: it follows from the process (runtime-spec 1.2, runtime.md,
//! "State"). Whoever makes or changes a container holds a lock on its folder meanwhile: one that is
//! not made to its end, and locked by nobody, has lost its maker and counts as stopped.

use super::Error;
use crate::cgroup::CgroupPath;
use crate::host::sys;
use oci_spec::runtime::{Hook, Hooks, Spec};
use rustix::fs::{AtFlags, FlockOperation, RenameFlags, StatxFlags};
use rustix::mount::UnmountFlags;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The version of the specification that this runtime follows.
pub(super) const SPEC_VERSION: &str = "1.2.0";

const RECORD: &str = "record";
const CONFIG: &str = "config.json";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub id: String,
    pub bundle: PathBuf,
    pub rootfs: PathBuf,
    pub created: String,
    pub annotations: BTreeMap<String, String>,
    pub cgroup: CgroupPath,
    /// Folders of it that were there before the container: they stay, and so does what is in them.
    pub groups_before: Vec<PathBuf>,
    /// For one without a mount namespace of its own: the mount that its root was on before, statx(2).
    #[serde(default)]
    pub root_mount: Option<u64>,
    /// 0 until it is made.
    pub pid: i32,
    /// With the pid it names the process, for one boot.
    pub start_time: u64,
    pub boot: String,
    /// Its making has come to its end.
    pub is_made: bool,
    /// Pid and start time of the process that makes it.
    pub creator: (i32, u64),
}

/// By its number, the mount that a folder is on.
pub(super) fn mount_of(dir: &Path) -> Option<u64> {
    let flags = AtFlags::SYMLINK_NOFOLLOW;
    let found = rustix::fs::statx(rustix::fs::CWD, dir, flags, StatxFlags::MNT_ID);
    found.ok().map(|found| found.stx_mnt_id)
}

impl Record {
    /// Takes away what it mounted over its root for all to see.
    pub(super) fn unmount_root(&self) {
        let before = self.root_mount.filter(|_| self.boot == boot_id());
        if before.is_some_and(|before| mount_of(&self.rootfs).is_some_and(|now| now != before)) {
            let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
            let _ = rustix::mount::unmount(&self.rootfs, flags);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Creating,
    Created,
    Running,
    Paused,
    Stopped,
}

impl Status {
    /// As the specification spells them; `paused` is runc's.
    pub(super) fn name(self) -> &'static str {
        match self {
            Status::Creating => "creating",
            Status::Created => "created",
            Status::Running => "running",
            Status::Paused => "paused",
            Status::Stopped => "stopped",
        }
    }
}

/// A container's folder and what is in it.
pub(super) struct Container {
    pub dir: PathBuf,
    pub record: Record,
    lock: Option<OwnedFd>,
}

/// Ids are names of folders: runc's letters, and no more than a file name has.
pub(super) fn check_id(id: &str) -> Result<(), Error> {
    let is_fine = |c: char| c.is_ascii_alphanumeric() || "_+-.".contains(c);
    if id.is_empty() || id.len() > 255 || id == "." || id == ".." || !id.chars().all(is_fine) {
        return Err(Error::Refused(format!(
            "the id {id:?} is refused: it may have up to 255 letters, digits, and `_+-.`"
        )));
    }
    Ok(())
}

/// # Errors
/// It is no id, or a container has it.
pub(super) fn refuse_taken(root: &Path, id: &str) -> Result<(), Error> {
    check_id(id)?;
    match root.join(id).exists() {
        true => Err(taken(id)),
        false => Ok(()),
    }
}

fn taken(id: &str) -> Error {
    Error::Refused(format!("a container with the id {id} exists already"))
}

/// Removes what makers of containers left who were killed before they had one.
fn sweep(root: &Path) {
    let left = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        let maker =
            name.to_str().and_then(|name| name.strip_prefix('~')?.split('.').next()?.parse::<i32>().ok());
        maker.is_some_and(|pid| sys::start_time(pid).is_none())
    };
    for entry in fs::read_dir(root).into_iter().flatten().flatten().filter(left) {
        // A folder, or a socket for a terminal.
        let _ = fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path()));
    }
}

impl Container {
    /// Makes the folder of a new container, and locks it. It comes there whole: what is killed
    /// before that leaves a folder that is no container's.
    pub(super) fn make(root: &Path, record: Record, config: &[u8]) -> Result<Self, Error> {
        let dir = root.join(&record.id);
        let wrap = |error| Error::io(format!("make {}", dir.display()), error);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(root).map_err(wrap)?;

        // No id: `~` is not for those.
        let unnamed = root.join(format!("~{}", std::process::id()));
        sweep(root);

        // Of another process that had this one's number.
        let _ = fs::remove_dir_all(&unnamed);
        let mut container = Self { dir: unnamed.clone(), record, lock: None };
        let mut fill = || -> io::Result<()> {
            fs::DirBuilder::new().mode(0o700).create(&unnamed)?;
            container.lock = Some(locked(&unnamed)?);
            fs::write(container.file(CONFIG), config)?;
            for name in ["bundle", "lib"] {
                fs::DirBuilder::new().mode(0o700).create(container.file(name))?;
            }
            nix::unistd::mkfifo(&container.file("start"), nix::sys::stat::Mode::from_bits_truncate(0o600))?;
            container.write()?;
            let (from, to) = ((rustix::fs::CWD, &unnamed), (rustix::fs::CWD, &dir));
            Ok(rustix::fs::renameat_with(from.0, from.1, to.0, to.1, RenameFlags::NOREPLACE)?)
        };

        if let Err(error) = fill() {
            let _ = fs::remove_dir_all(&unnamed);
            return Err(match error.kind() {
                io::ErrorKind::AlreadyExists => taken(&container.record.id),
                _ => wrap(error),
            });
        }

        container.dir = dir;
        Ok(container)
    }

    pub(super) fn load(root: &Path, id: &str) -> Result<Self, Error> {
        check_id(id)?;
        Self::read(root.join(id)).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::Missing(id.to_owned()),
            _ => Error::io(format!("read the state of container {id}"), error),
        })
    }

    fn read(dir: PathBuf) -> io::Result<Self> {
        let record = serde_json::from_slice(&fs::read(dir.join(RECORD))?)?;
        Ok(Self { dir, record, lock: None })
    }

    /// Every container of a root, by id.
    pub(super) fn all(root: &Path) -> Vec<Self> {
        let entries = fs::read_dir(root).into_iter().flatten().flatten();
        let is_one = |entry: &fs::DirEntry| entry.file_name().to_str().is_some_and(|id| check_id(id).is_ok());
        let mut all: Vec<Self> =
            entries.filter(is_one).filter_map(|entry| Self::read(entry.path()).ok()).collect();
        all.sort_by(|a, b| a.record.id.cmp(&b.record.id));
        all
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Writes the record so that readers see all of it or the former one.
    pub(super) fn write(&self) -> io::Result<()> {
        let temporary = self.file("record.new");
        fs::write(&temporary, serde_json::to_vec(&self.record)?)?;
        fs::rename(temporary, self.file(RECORD))
    }

    /// Keeps other calls that change this container waiting until it is dropped; the record is
    /// read anew.
    ///
    /// # Errors
    /// It is being created: hooks of that would wait for themselves. Or it is gone by now.
    pub(super) fn lock(&mut self) -> Result<(), Error> {
        match self.status() {
            Status::Creating => Err(Error::Refused(format!("container {} is being created", self.record.id))),
            _ => self.wait_to_lock(),
        }
    }

    /// Likewise, and waits for a creation, too.
    pub(super) fn wait_to_lock(&mut self) -> Result<(), Error> {
        let locked = locked(&self.dir).and_then(|lock| {
            // Whoever had it may have removed the folder, and somebody made another of this name.
            let (held, named) = (rustix::fs::fstat(&lock)?, rustix::fs::stat(&self.dir)?);
            match (held.st_dev, held.st_ino) == (named.st_dev, named.st_ino) {
                true => Ok((lock, Self::read(self.dir.clone())?.record)),
                false => Err(io::ErrorKind::NotFound.into()),
            }
        });
        let (lock, record) = locked.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::Missing(self.record.id.clone()),
            _ => Error::io(format!("lock container {}", self.record.id), error),
        })?;
        (self.lock, self.record) = (Some(lock), record);
        Ok(())
    }

    pub(super) fn unlock(&mut self) {
        self.lock = None;
    }

    /// In a forked child: the lock is its parent's alone.
    pub(super) fn leave_lock(&self) {
        if let Some(lock) = &self.lock {
            sys::close_copy(lock.as_raw_fd());
        }
    }

    fn is_locked_by_others(&self) -> bool {
        let try_it = || {
            let dir = File::open(&self.dir).ok()?;
            Some(rustix::fs::flock(&dir, FlockOperation::NonBlockingLockShared))
        };
        self.lock.is_none() && try_it() == Some(Err(rustix::io::Errno::WOULDBLOCK))
    }

    /// The specification as it was when the container was made.
    pub(super) fn spec(&self) -> Result<Spec, Error> {
        super::config::read(&self.file(CONFIG)).map(|config| config.spec)
    }

    pub(super) fn hooks(&self, of: impl Fn(&Hooks) -> &Option<Vec<Hook>>) -> Vec<Hook> {
        let spec = self.spec().ok();
        spec.and_then(|spec| spec.hooks().as_ref().and_then(|hooks| of(hooks).clone())).unwrap_or_default()
    }

    pub(super) fn status(&self) -> Status {
        let record = &self.record;
        if !record.is_made {
            return if self.is_locked_by_others() { Status::Creating } else { Status::Stopped };
        }
        if record.boot != boot_id() || !sys::is_alive(record.pid, record.start_time) {
            return Status::Stopped;
        }

        match self.waits_for_start() {
            true => Status::Created,
            false if record.cgroup.is_frozen() => Status::Paused,
            false => Status::Running,
        }
    }

    /// Its process has the pipe open until it executes, and so has who starts it: without either
    /// there is no reader, and no writer can come (fifo(7)).
    fn waits_for_start(&self) -> bool {
        let mut options = fs::OpenOptions::new();
        options.write(true).custom_flags(libc::O_NONBLOCK).open(self.file("start")).is_ok()
    }

    /// The state as the specification has it, with what runc adds for its callers.
    pub(super) fn state(&self) -> Value {
        let status = self.status();
        let mut state = self.state_as(status, if status == Status::Stopped { 0 } else { self.record.pid });
        state["rootfs"] = self.record.rootfs.display().to_string().into();
        state["created"] = self.record.created.clone().into();
        state["owner"] = "root".into();
        state
    }

    /// The state that hooks receive at a lifecycle point. A pid of 0 is omitted.
    pub(super) fn state_as(&self, status: Status, pid: i32) -> Value {
        // The specification has no `paused`, and hooks never meet it.
        let mut state = json!({
            "ociVersion": SPEC_VERSION,
            "id": self.record.id,
            "status": status.name(),
            "bundle": self.record.bundle,
        });
        if pid != 0 {
            state["pid"] = pid.into();
        }
        if !self.record.annotations.is_empty() {
            state["annotations"] = json!(self.record.annotations);
        }

        state
    }
}

fn locked(dir: &Path) -> io::Result<OwnedFd> {
    let dir = File::open(dir)?;
    rustix::fs::flock(&dir, FlockOperation::LockExclusive)?;
    Ok(dir.into())
}

/// This boot's name: pids and start times of another one name nothing.
pub(super) fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_id_must_be_a_single_path_component() {
        for id in ["a", "A_b+c-d.e", "..a", "0"] {
            check_id(id).unwrap_or_else(|error| panic!("{id}: {error}"));
        }
        for id in ["", ".", "..", "a/b", "a b", "ä", "a\0", &"x".repeat(256)] {
            assert!(check_id(id).is_err(), "{id:?} was accepted");
        }
    }
}
