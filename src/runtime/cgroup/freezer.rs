//! Freezes and thaws a container's processes.
//!
//! On v1, containers start outside the freezer hierarchy, because most are never frozen. Their processes are
//! moved there before the first freeze.

use super::{CgroupPath, Layout, add_processes};
use std::fs;
use std::io;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_micros(500);

impl CgroupPath {
    /// On v1, moves the group's processes into its freezer group. Returns whether all were there already.
    pub(crate) fn join_freezer(&self) -> io::Result<bool> {
        if self.layout == Layout::V2 {
            return Ok(true);
        }
        if !CgroupPath::root(Layout::V1).file("freezer", "tasks").exists() {
            return Err(io::Error::other("the cgroup controller freezer is not mounted"));
        }

        let (mut outside, mut inside) = (self.pids(), Vec::new());
        add_processes(&self.file("freezer", ""), &mut inside);
        outside.retain(|pid| !inside.contains(pid));
        for pid in &outside {
            fs::create_dir_all(self.file("freezer", ""))?;
            match fs::write(self.file("freezer", "cgroup.procs"), pid.to_string()) {
                Err(error) if error.raw_os_error() != Some(libc::ESRCH) => return Err(error),
                _ => {}
            }
        }
        Ok(outside.is_empty())
    }

    /// Returns once no process of the group runs. Call [`Self::join_freezer`] before, and [`Self::thaw`]
    /// afterwards, also after a failure.
    pub(crate) fn freeze(&self, deadline: Instant) -> io::Result<()> {
        let (control, value, status, frozen) = match self.layout {
            Layout::V2 => ("cgroup.freeze", "1", "cgroup.events", "frozen 1"),
            Layout::V1 => ("freezer.state", "FROZEN", "freezer.state", "FROZEN"),
        };
        loop {
            // v1 tries again only when it is asked again.
            fs::write(self.file("freezer", control), value)?;
            // A process that was forked during the move is frozen by joining.
            if fs::read_to_string(self.file("freezer", status))?.contains(frozen) && self.join_freezer()? {
                return Ok(());
            }

            if Instant::now() > deadline {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "a process kept waiting for the disk"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Does nothing to a group that is not frozen, or does not exist.
    pub(crate) fn thaw(&self) {
        let (control, value) = match self.layout {
            Layout::V2 => ("cgroup.freeze", "0"),
            Layout::V1 => ("freezer.state", "THAWED"),
        };
        if self.is_frozen() {
            let _ = fs::write(self.file("freezer", control), value);
        }
    }
}
