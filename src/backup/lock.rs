//! restic's lock files, which keep a prune from meeting a write, also one by stock restic.
//!
//! A holder replaces its file every few seconds. A lock of nodectl whose file stays for [`SILENCE_MAX`] is
//! therefore dead, whatever the machines' clocks say. A holder that was only slow finds its file removed
//! before its next change, and fails. A bucket that refuses deletions keeps the files of released locks, which
//! then look like those of dead holders.

use crate::error::{Error, Result};
use crate::key::hash;
use crate::repository::Repository;
use rustic_core::jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const USER: &str = "nodectl";
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const SILENCE_MAX: Duration = Duration::from_secs(40);
/// Long enough to recognize a dead holder.
pub(crate) const PATIENCE: Duration = Duration::from_secs(50);
/// restic's own limit.
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Shared,
    Exclusive,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LockFile {
    pub time: Timestamp,
    pub exclusive: bool,
    #[serde(default)]
    pub hostname: String,
    #[serde(default)]
    pub username: String,
    #[serde(default)]
    pub pid: u32,
    /// The boot and the namespace in which `pid` is valid. Stock restic omits it.
    #[serde(default)]
    pub pid_scope: String,
}

impl LockFile {
    pub fn new(mode: Mode) -> Self {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        let scope = boot.zip(std::fs::read_link("/proc/self/ns/pid").ok());
        Self {
            time: Timestamp::now(),
            exclusive: mode == Mode::Exclusive,
            hostname: hostname(),
            username: USER.into(),
            pid: std::process::id(),
            pid_scope: scope
                .map(|(boot, ns)| format!("{} {}", boot.trim(), ns.display()))
                .unwrap_or_default(),
        }
    }

    /// `unchanged_for` is the time for which `own`'s process has seen this file.
    fn is_stale(&self, own: &Self, unchanged_for: Duration) -> bool {
        let is_local = !own.pid_scope.is_empty() && self.pid_scope == own.pid_scope;
        is_local && !Path::new(&format!("/proc/{}", self.pid)).exists()
            || self.username == USER && !self.pid_scope.is_empty() && unchanged_for > SILENCE_MAX
            || own.time.duration_since(self.time) > STALE_AFTER
    }

    fn holder(&self) -> String {
        let program = if self.pid_scope.is_empty() { "restic" } else { USER };
        format!("{program} (process {} on {:?})", self.pid, self.hostname)
    }
}

/// Held until dropped.
pub(crate) struct Lock {
    held: Arc<Held>,
    _stop_refreshing: mpsc::Sender<()>,
}

struct Held {
    repository: Repository,
    mode: Mode,
    /// The lock's file and the start of its upload; `None` once the lock is released or lost.
    file: Mutex<Option<(String, Instant)>>,
}

impl Lock {
    /// Waits up to `patience` for conflicting locks to be released or to become stale.
    pub fn acquire(repository: &Repository, mode: Mode, patience: Duration) -> Result<Self> {
        let (began, mut first_seen) = (Instant::now(), BTreeMap::new());
        let held = Arc::new(Held { repository: repository.clone(), mode, file: Mutex::default() });
        let (stop, stopped) = mpsc::channel();
        let lock = Self { held: held.clone(), _stop_refreshing: stop };

        loop {
            // Checked again after writing, so that at least one of two contenders sees the other.
            let mut conflict = held.find_conflict(None, &mut first_seen)?;
            if conflict.is_none() {
                let file = held.write()?;
                *held.file() = Some(file.clone());
                conflict = held.find_conflict(Some(&file.0), &mut first_seen)?;
            }

            let Some(holder) = conflict else { break };
            held.release();
            if began.elapsed() >= patience {
                return Err(Error::Locked { repository: repository.url(), holder });
            }
            std::thread::sleep(Duration::from_millis(rand::random_range(500..1500)));
        }

        std::thread::spawn(move || {
            while stopped.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // A failure is repeated, and reported, by `confirm`.
                let _ = held.refresh(Duration::ZERO);
            }
        });
        Ok(lock)
    }

    /// Fails if another process may have taken the lock for dead.
    pub fn confirm(&self) -> Result<()> {
        self.held.refresh(SILENCE_MAX / 2)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.held.release();
    }
}

impl Held {
    fn file(&self) -> std::sync::MutexGuard<'_, Option<(String, Instant)>> {
        self.file.lock().expect("no panic while it is held")
    }

    fn write(&self) -> Result<(String, Instant)> {
        let Repository { store, key, path } = &self.repository;
        let (began, content) = (Instant::now(), key.encrypt_json(&LockFile::new(self.mode)));
        let path = format!("{path}/locks/{}", hash(&content).to_hex().as_str());

        store.locks().insert(path.clone());
        store.put(&path, &[content.into()])?;
        Ok((path, began))
    }

    fn remove(&self, path: &str) {
        // A file that remains becomes stale.
        let _ = self.repository.store.delete(path);
        self.repository.store.locks().remove(path);
    }

    fn release(&self) {
        if let Some((path, _)) = self.file().take() {
            self.remove(&path);
        }
    }

    /// Replaces the file if it is older than `age_max`.
    fn refresh(&self, age_max: Duration) -> Result<()> {
        let lost = || Error::Locked {
            repository: self.repository.url(),
            holder: "another process, which removed this one's lock".into(),
        };
        let mut file = self.file();
        let (old, written) = file.clone().ok_or_else(lost)?;
        if written.elapsed() < age_max {
            return Ok(());
        }

        let new = self.write()?;
        let found = self.repository.store.get(&old, None).inspect_err(|_| self.remove(&new.0))?;
        let is_overdue = written.elapsed() > SILENCE_MAX && !self.repository.store.undeletable().is_empty();
        if found.is_none() || is_overdue {
            *file = None;
            self.remove(&new.0);
            return Err(lost());
        }

        *file = Some(new);
        self.remove(&old);
        Ok(())
    }

    /// Removes stale locks, and names the holder of one that conflicts.
    fn find_conflict(
        &self,
        own_path: Option<&str>,
        first_seen: &mut BTreeMap<String, Instant>,
    ) -> Result<Option<String>> {
        let Repository { store, key, path } = &self.repository;
        let own = LockFile::new(self.mode);
        'listing: loop {
            // All at once, so that the waits for several dead holders overlap.
            let mut listed = Vec::new();
            for (name, _) in store.list(&format!("{path}/locks"))? {
                let is_new = !first_seen.contains_key(&name);
                let seen = *first_seen.entry(name.clone()).or_insert_with(Instant::now);
                listed.push((name, is_new, seen.elapsed()));
            }

            for (name, is_new, unchanged_for) in listed {
                let path = format!("{path}/locks/{name}");
                let is_void = store.undeletable().contains(&path) || name.parse::<rustic_core::Id>().is_err();
                if Some(path.as_str()) == own_path || is_void {
                    continue;
                }

                let other = match store.get(&path, None)? {
                    Some(content) => key.decrypt_json::<LockFile>(&content),
                    // Its holder may have replaced it with one that the listing lacks.
                    None if is_new => continue 'listing,
                    None => continue,
                };
                match other {
                    Some(other) if other.is_stale(&own, unchanged_for) => store.delete(&path)?,
                    Some(other) if other.exclusive || own.exclusive => return Ok(Some(other.holder())),
                    Some(_) => {}
                    None if unchanged_for > SILENCE_MAX => store.delete(&path)?,
                    None => return Ok(Some("an unreadable lock file".into())),
                }
            }
            return Ok(None);
        }
    }
}

pub(crate) fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_stale_when_its_holder_is_dead_silent_or_old() {
        let own = LockFile::new(Mode::Exclusive);
        let remote = LockFile { pid_scope: "another machine".into(), pid: u32::MAX, ..own.clone() };
        let restic = LockFile { pid_scope: String::new(), username: "root".into(), ..own.clone() };
        let (brief, long) = (Duration::from_secs(1), SILENCE_MAX * 2);

        assert!(!own.is_stale(&own, brief));
        assert!(LockFile { pid: u32::MAX, ..own.clone() }.is_stale(&own, brief));
        assert!(!remote.is_stale(&own, brief) && remote.is_stale(&own, long));
        assert!(!restic.is_stale(&own, long), "restic refreshes only every five minutes");
        assert!(LockFile { time: own.time - STALE_AFTER * 2, ..restic }.is_stale(&own, brief));
    }
}
