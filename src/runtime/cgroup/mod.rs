//! Locates, kills, measures and removes container cgroups on v1, v2 and hybrid hosts.
//!
//! libcontainer creates the cgroups and writes the limits on v2, and the `v1` submodule does so on
//! v1. This module manages them afterwards.
//! A container's group is `<parent>/nodectl-<tag>/<instance>.<attempt>`, the same in each
//! hierarchy; on v2 shims live beside them in `<parent>/nodectl-<tag>/shims`, outside every
//! container's limits.

pub(super) mod cpu_weights;
pub(super) mod device_filter;
mod freezer;
pub mod memory;
pub mod protection;
pub(super) mod v1;

use nodectl_model::backoff::Backoff;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) const MOUNT: &str = "/sys/fs/cgroup";

/// The host's cgroup layout. libcgroups checks the same mount points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// One tree with all controllers.
    V2,
    /// A tree for each controller (also hybrid, where v2 has none).
    V1,
}

/// Reads the host's layout.
///
/// # Errors
/// No cgroups are mounted at the standard mount point.
pub fn layout() -> io::Result<Layout> {
    if Path::new(MOUNT).join("cgroup.controllers").exists() {
        return Ok(Layout::V2);
    }
    if Path::new(MOUNT).join("memory/memory.limit_in_bytes").exists() {
        return Ok(Layout::V1);
    }
    Err(io::Error::new(io::ErrorKind::NotFound, "no control groups at /sys/fs/cgroup"))
}

/// A group by its name in every hierarchy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CgroupPath {
    pub layout: Layout,
    /// Absolute within each hierarchy: `/nodectl-ab12/7.1`.
    pub path: String,
}

impl CgroupPath {
    /// The root of each hierarchy.
    pub fn root(layout: Layout) -> CgroupPath {
        CgroupPath { layout, path: "/".to_owned() }
    }

    /// The group of this name below this one.
    pub fn child(&self, name: &str) -> CgroupPath {
        CgroupPath { layout: self.layout, path: format!("{}/{name}", self.path.trim_end_matches('/')) }
    }

    pub fn parent(&self) -> CgroupPath {
        let path = self.path.rsplit_once('/').map_or("", |(parent, _)| parent);
        CgroupPath { layout: self.layout, path: path.to_owned() }
    }

    /// The cgroup's directory in each hierarchy where it exists.
    pub fn dirs(&self) -> Vec<PathBuf> {
        let relative = self.path.trim_start_matches('/');
        match self.layout {
            Layout::V2 => vec![Path::new(MOUNT).join(relative)],
            Layout::V1 => {
                let hierarchies = fs::read_dir(MOUNT).into_iter().flatten().flatten();
                hierarchies.map(|hierarchy| hierarchy.path().join(relative)).collect()
            }
        }
        .into_iter()
        .filter(|dir| dir.is_dir() && is_group(dir))
        .collect()
    }

    /// A file of one controller.
    pub fn file(&self, controller: &str, file: &str) -> PathBuf {
        let relative = self.path.trim_start_matches('/');
        match self.layout {
            Layout::V2 => Path::new(MOUNT).join(relative).join(file),
            Layout::V1 => Path::new(MOUNT).join(controller).join(relative).join(file),
        }
    }

    /// Makes the group on a v2 host and moves this process into it.
    ///
    /// # Errors
    /// The cgroup cannot be created or joined.
    pub fn enter(&self) -> io::Result<()> {
        fs::create_dir_all(self.file("", ""))?;
        self.join()
    }

    /// Moves this process, which has one thread, into the group, wherever it exists.
    ///
    /// # Errors
    /// The cgroup does not exist, or the kernel rejects the move.
    pub fn join(&self) -> io::Result<()> {
        self.door()?.enter()
    }

    /// Opens a handle for joining the cgroup later.
    ///
    /// # Errors
    /// The cgroup does not exist, or permission is denied.
    pub fn door(&self) -> io::Result<CgroupHandle> {
        let open = |dir: PathBuf| {
            // On v1, a thread that moves itself through `tasks` does not block; v2 has only `cgroup.procs`.
            let tasks = dir.join("tasks");
            let file = if tasks.exists() { tasks } else { dir.join("cgroup.procs") };
            fs::OpenOptions::new().write(true).open(file)
        };
        let files = self.dirs().into_iter().map(open).collect::<io::Result<Vec<_>>>()?;
        match files.is_empty() {
            true => Err(io::ErrorKind::NotFound.into()),
            false => Ok(CgroupHandle(files)),
        }
    }

    /// Every process in the group, and in those that a container made below it.
    pub fn pids(&self) -> Vec<i32> {
        self.pids_but(&[])
    }

    /// Like `pids`, but omits processes that are only in the directories in `kept`.
    pub fn pids_but(&self, kept: &[PathBuf]) -> Vec<i32> {
        let mut pids = Vec::new();
        self.dirs_but(kept).iter().for_each(|dir| add_processes(dir, &mut pids));
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    fn dirs_but(&self, kept: &[PathBuf]) -> Vec<PathBuf> {
        self.dirs().into_iter().filter(|dir| !kept.contains(dir)).collect()
    }

    /// Sends SIGKILL to every process currently in the cgroup.
    pub fn kill(&self) {
        self.kill_but(&[]);
    }

    fn kill_but(&self, kept: &[PathBuf]) {
        if self.layout == Layout::V2
            && kept.is_empty()
            && is_group(&self.file("", ""))
            && fs::write(self.file("", "cgroup.kill"), "1").is_ok()
        {
            return;
        }

        for pid in self.pids_but(kept) {
            // SAFETY: plain integers; the pid was in our group a moment ago and is positive.
            unsafe { libc::kill(pid, libc::SIGKILL) };
        }
        // On v1, a frozen process does not exit until it is thawed.
        if self.layout == Layout::V1 && !kept.contains(&self.file("freezer", "")) {
            self.thaw();
        }
    }

    /// Kills the cgroup's processes and removes it from every hierarchy; idempotent.
    ///
    /// # Errors
    /// A process does not exit within `timeout` (it is stuck in the kernel).
    pub fn destroy(&self, timeout: Duration) -> io::Result<()> {
        self.destroy_but(&[], timeout)
    }

    /// Like `destroy`, but spares the directories in `kept` and processes that are only in them.
    ///
    /// # Errors
    /// As [`destroy`](Self::destroy).
    pub fn destroy_but(&self, kept: &[PathBuf], timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        let backoff = Backoff::new(Duration::from_micros(200), Duration::from_millis(20));
        let mut pause = backoff.first;
        loop {
            // The kernel refuses to remove a group with processes, and a group may outlast
            // its last process for a moment: so try first, kill where that fails.
            let refused: Vec<io::Error> =
                self.dirs_but(kept).iter().filter_map(|dir| remove_tree(dir).err()).collect();
            let Some(error) = refused.into_iter().next() else { return Ok(()) };
            if Instant::now() > deadline {
                return Err(error);
            }
            self.kill_but(kept);
            std::thread::sleep(pause);
            pause = backoff.after(pause);
        }
    }

    /// Destroys the groups below this one, then this one.
    ///
    /// # Errors
    /// As [`destroy`](Self::destroy).
    pub fn destroy_tree(&self, timeout: Duration) -> io::Result<()> {
        for name in self.children() {
            self.child(&name).destroy(timeout)?;
        }
        self.destroy(timeout)
    }

    /// The names of the groups right below this one.
    pub fn children(&self) -> BTreeSet<String> {
        let entries =
            self.dirs().into_iter().flat_map(|dir| fs::read_dir(dir).into_iter().flatten().flatten());
        entries.filter(|e| e.path().is_dir()).filter_map(|e| e.file_name().into_string().ok()).collect()
    }

    /// The number of OOM kills in this cgroup.
    pub fn oom_kills(&self) -> u64 {
        let file = match self.layout {
            Layout::V2 => self.file("memory", "memory.events"),
            Layout::V1 => self.file("memory", "memory.oom_control"),
        };
        value_of(&read_counters(file).unwrap_or_default(), "oom_kill").unwrap_or(0)
    }

    /// Bytes in use, without page cache that could be dropped (as `docker stats` counts).
    pub fn memory_bytes(&self) -> Option<u64> {
        let (usage, inactive) = match self.layout {
            Layout::V2 => ("memory.current", "inactive_file"),
            Layout::V1 => ("memory.usage_in_bytes", "total_inactive_file"),
        };
        let used: u64 = read_counters(self.file("memory", usage)).ok()?.trim().parse().ok()?;
        let stat = read_counters(self.file("memory", "memory.stat")).unwrap_or_default();
        Some(used.saturating_sub(value_of(&stat, inactive).unwrap_or(0)))
    }

    /// CPU time used, in microseconds.
    pub fn cpu_us(&self) -> Option<u64> {
        match self.layout {
            Layout::V2 => value_of(&read_counters(self.file("cpu", "cpu.stat")).ok()?, "usage_usec"),
            Layout::V1 => {
                let text = read_counters(self.file("cpuacct", "cpuacct.usage")).ok()?;
                Some(text.trim().parse::<u64>().ok()? / 1000)
            }
        }
    }

    /// The time for which the CPU limit has held the group back.
    pub(crate) fn throttled_us(&self) -> Option<u64> {
        let stat = read_counters(self.file("cpu", "cpu.stat")).ok()?;
        match self.layout {
            Layout::V2 => value_of(&stat, "throttled_usec"),
            Layout::V1 => Some(value_of(&stat, "throttled_time")? / 1000),
        }
    }

    /// Sets the cgroup's CPU weight relative to its siblings, in thousandths of a core.
    ///
    /// # Errors
    /// The host has no CPU controller, or the write fails.
    pub fn set_cpu(&self, milli: u32) -> io::Result<()> {
        let (file, weight) = match self.layout {
            Layout::V1 => ("cpu.shares", v1::shares(milli)),
            // The default is 100 on v2, and 1,024 on v1.
            Layout::V2 => ("cpu.weight", (u64::from(milli) / 10).clamp(1, 10_000)),
        };
        fs::write(self.file("cpu", file), weight.to_string())
    }

    /// Lets the group use all idle CPU time.
    pub(crate) fn remove_cpu_cap(&self) -> io::Result<()> {
        match self.layout {
            Layout::V2 => fs::write(self.file("cpu", "cpu.max"), "max"),
            Layout::V1 => fs::write(self.file("cpu", "cpu.cfs_quota_us"), "-1"),
        }
    }

    /// Processes and threads in the group.
    pub fn pids_current(&self) -> Option<u64> {
        read_counters(self.file("pids", "pids.current")).ok()?.trim().parse().ok()
    }

    /// Whether the cgroup is frozen or freezing.
    pub fn is_frozen(&self) -> bool {
        let (file, frozen) = match self.layout {
            Layout::V2 => ("cgroup.freeze", "1"),
            Layout::V1 => ("freezer.state", "FR"), // FREEZING, FROZEN
        };
        fs::read_to_string(self.file("freezer", file)).is_ok_and(|state| state.starts_with(frozen))
    }

    /// Reserves a quarter of the host's pids, however many containers the cgroup has: with none left, even
    /// login fails. Best effort, since each container has its own limit.
    pub fn leave_processes_to_host(&self) {
        let number = |file: &str| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok();
        let most =
            ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"].into_iter().filter_map(number).min();
        if let Some(most) = most {
            let _ = fs::write(self.file("pids", "pids.max"), (most / 4 * 3).to_string());
        }
    }

    /// One out-of-memory kill ends the whole container rather than one process of it (v2).
    pub fn kill_as_one(&self) {
        if self.layout == Layout::V2 {
            let _ = fs::write(self.file("memory", "memory.oom.group"), "1");
        }
    }
}

/// Open cgroup files, through which a process can join from another mount namespace or after
/// dropping privileges: the kernel checks the opener's permissions.
pub struct CgroupHandle(Vec<fs::File>);

impl CgroupHandle {
    /// Moves this process, which has one thread, into the group.
    ///
    /// # Errors
    /// The kernel rejects the move.
    pub fn enter(&self) -> io::Result<()> {
        self.0.iter().try_for_each(|mut file| file.write_all(b"0"))
    }
}

/// Whether `dir` is a real cgroup. If a hierarchy is unmounted, crun writes plain directories and files,
/// whose pids may have been reused. A mount over a cgroup is excluded too: it may be the root cgroup, with
/// every process of the host.
fn is_group(dir: &Path) -> bool {
    let kinds = [libc::CGROUP_SUPER_MAGIC, libc::CGROUP2_SUPER_MAGIC];
    let is_in_hierarchy =
        |dir: &Path| rustix::fs::statfs(dir).is_ok_and(|found| kinds.contains(&found.f_type));
    let found = rustix::fs::statx(CWD, dir, AtFlags::empty(), StatxFlags::empty());
    let is_mount = found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT));
    is_in_hierarchy(dir) && !(is_mount && dir.parent().is_some_and(is_in_hierarchy))
}

fn groups_below(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir() && is_group(path))
}

fn add_processes(dir: &Path, pids: &mut Vec<i32>) {
    let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    pids.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|pid| *pid > 0));
    groups_below(dir).for_each(|below| add_processes(&below, pids));
}

/// Removes a group and those that a container made below it.
fn remove_tree(dir: &Path) -> io::Result<()> {
    match fs::remove_dir(dir) {
        Ok(()) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(_) => {}
    }
    groups_below(dir).try_for_each(|below| remove_tree(&below))?;
    fs::remove_dir(dir)
}

/// Reads a file that is sampled every second. It reports a size of 0, so `fs::read_to_string` would ask for the size
/// and then read in pieces that start at 32 bytes.
fn read_counters(path: PathBuf) -> io::Result<String> {
    let mut text = String::with_capacity(4096);
    fs::File::open(path)?.take(u64::MAX).read_to_string(&mut text)?;
    Ok(text)
}

/// The number behind `key` in a file of `key value` lines.
fn value_of(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_lookup_matches_the_whole_key() {
        let events = "low 0\nhigh 0\nmax 3\noom 2\noom_kill 1\noom_group_kill 7\n";
        assert_eq!(value_of(events, "oom_kill"), Some(1));
        assert_eq!(value_of(events, "oom"), Some(2));
        assert_eq!(value_of(events, "absent"), None);
    }

    #[test]
    fn child_cgroup_path_nests_under_its_parent() {
        let cgroup = CgroupPath { layout: Layout::V2, path: "/nodectl-x".into() };
        assert_eq!(cgroup.child("7.1").path, "/nodectl-x/7.1");
        assert_eq!(cgroup.child("7.1").parent(), cgroup);
    }
}
