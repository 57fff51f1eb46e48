//! Makes a command the first victim of the OOM killer, without taking its container along.
//!
//! The helper inherits the node's protective `oom_score_adj`, and its command would too. All files are opened
//! before the helper enters the container, from where they are out of reach.

use crate::cgroup::CgroupPath;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;

const SCORE_FILE: &str = "/proc/self/oom_score_adj";
/// The kernel's maximum: such a process is killed before any app, whatever their sizes.
const FIRST_VICTIM: i32 = 1000;

/// The helper's own `oom_score_adj`, which a forked command inherits.
pub(super) struct Score {
    file: File,
    /// The score of the container's own processes.
    of_apps: i32,
}

impl Score {
    /// Gives this process the score of an app. A privileged write also sets the lowest score that the process
    /// and its children can give themselves.
    pub(super) fn drop_protection() -> io::Result<Self> {
        let inherited: i32 = fs::read_to_string(SCORE_FILE)?.trim().parse().unwrap_or(0);
        let score =
            Self { file: OpenOptions::new().write(true).open(SCORE_FILE)?, of_apps: inherited.max(0) };
        score.set(score.of_apps)?;
        Ok(score)
    }

    pub(super) fn raise(&self) -> io::Result<()> {
        self.set(FIRST_VICTIM)
    }

    /// Lets the helper outlive its command, to report the status. Best effort.
    pub(super) fn restore(&self) {
        let _ = self.set(self.of_apps);
    }

    fn set(&self, score: i32) -> io::Result<()> {
        self.file.write_all_at(score.to_string().as_bytes(), 0)
    }
}

/// While this lives, an OOM kill in the container ends one process instead of all (`memory.oom.group`).
///
/// Each helper holds a shared lock on the file, so that only the last one restores the setting.
pub(super) struct SingleKills(File);

impl SingleKills {
    /// `None` on cgroup v1, which always kills single processes.
    pub(super) fn begin(cgroup: &CgroupPath) -> Option<Self> {
        let file = OpenOptions::new().write(true).open(cgroup.file("memory", "memory.oom.group")).ok()?;
        file.lock_shared().ok()?;
        file.write_all_at(b"0", 0).ok()?;
        Some(Self(file))
    }
}

impl Drop for SingleKills {
    fn drop(&mut self) {
        // Unlock first, or two helpers that end together would each leave the work to the other.
        if self.0.unlock().is_ok() && self.0.try_lock().is_ok() {
            let _ = self.0.write_all_at(b"1", 0);
        }
    }
}
