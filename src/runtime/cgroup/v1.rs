//! Creates cgroups and sets limits directly on v1 and hybrid hosts.
//!
//! libcontainer would look up twelve controllers in the mount table and join each through `cgroup.procs`,
//! which waits for a grace period on all CPUs. This module creates cgroups only for controllers that limit or
//! account something, and the maker joins them through `tasks`, which does not block for a thread that moves
//! itself. libcontainer's manager is shown a tree with nothing left to do ([`hide_from_libcontainer`]).

use crate::cgroup::{CgroupPath, Layout};
use crate::host::sys;
use crate::launch::Resources;
use crate::rootfs::staging::{self, Stage};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The controllers for limits (memory, pids, cpu) and accounting (cpuacct).
const CONTROLLERS: [&str; 4] = ["memory", "cpu", "cpuacct", "pids"];

/// The kernel's own default: long enough to be cheap, short enough not to be felt.
pub(crate) const PERIOD_US: u64 = 100_000;

/// Converts thousandths of a core to CPU shares: 1,024 per core, clamped to the kernel's 2 to 262,144.
pub(crate) fn shares(milli: u32) -> u64 {
    (u64::from(milli) * 1024 / 1000).clamp(2, 262_144)
}

/// The quota for each period; the kernel takes no less than one millisecond.
pub(crate) fn quota_us(milli: u32) -> u64 {
    (u64::from(milli) * PERIOD_US / 1000).max(1000)
}

/// Makes the group wherever its controllers are mounted.
///
/// # Errors
/// A directory cannot be created.
pub fn make(cgroup: &CgroupPath) -> io::Result<()> {
    for controller in CONTROLLERS {
        if CgroupPath::root(cgroup.layout).file(controller, "tasks").exists() {
            fs::create_dir_all(cgroup.file(controller, ""))?;
        }
    }
    Ok(())
}

/// Moves this process, which has one thread, into the group.
///
/// # Errors
/// The kernel rejects the move.
pub fn join(cgroup: &CgroupPath) -> io::Result<()> {
    for controller in CONTROLLERS {
        match fs::write(cgroup.file(controller, "tasks"), "0") {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Moves this process out of the pids cgroup, since it may still be exiting at the app's first fork. Best
/// effort: it exits shortly anyway.
pub(crate) fn leave(cgroup: &CgroupPath) {
    let _ = fs::write(cgroup.parent().file("pids", "tasks"), "0");
}

/// Sets the limits.
///
/// # Errors
/// A controller is missing, or the kernel rejects a value, such as a memory limit below current usage.
pub(crate) fn limit(cgroup: &CgroupPath, limits: &Resources) -> io::Result<()> {
    // Kernels can be built or booted without swap accounting.
    let counts_swap = cgroup.file("memory", "memory.memsw.limit_in_bytes").exists();
    let counts_sockets = cgroup.file("memory", "memory.kmem.tcp.limit_in_bytes").exists();
    for (controller, file, value) in settings(limits, counts_swap, counts_sockets) {
        fs::write(cgroup.file(controller, file), value.to_string())
            .map_err(|error| io::Error::new(error.kind(), format!("{file} to {value}: {error}")))?;
    }
    Ok(())
}

/// (controller, file, value), in the order in which the kernel takes them.
fn settings(
    limits: &Resources,
    counts_swap: bool,
    counts_sockets: bool,
) -> Vec<(&'static str, &'static str, u64)> {
    let mut settings = Vec::new();
    if let Some(milli) = limits.cpu_milli {
        settings.push(("cpu", "cpu.shares", shares(milli)));
    }
    if let Some(milli) = limits.cpu_max_milli {
        settings.push(("cpu", "cpu.cfs_period_us", PERIOD_US));
        settings.push(("cpu", "cpu.cfs_quota_us", quota_us(milli)));
    }

    if let Some(bytes) = limits.memory_bytes {
        settings.push(("memory", "memory.limit_in_bytes", bytes));
        if counts_swap {
            // Memory and swap together: none beyond memory.
            settings.push(("memory", "memory.memsw.limit_in_bytes", bytes));
        }
    }

    if let (Some(bytes), true) = (limits.memory_bytes, counts_sockets) {
        // Socket buffers do not count against the limits above.
        settings.push(("memory", "memory.kmem.tcp.limit_in_bytes", bytes));
    }
    if let Some(max) = limits.pids_max {
        settings.push(("pids", "pids.max", u64::from(max)));
    }

    settings
}

/// The directory of this process's cpuset, which its containers share, because they have no such limit.
pub(crate) fn inherited_cpuset() -> Option<PathBuf> {
    let path = fs::read_to_string("/proc/self/cpuset").ok()?.trim_end().to_owned();
    Some(CgroupPath { layout: Layout::V1, path }.file("cpuset", ""))
}

/// Whether this is a hybrid host, where libcontainer can be shown a decoy v2 tree.
pub(crate) fn has_v2_tree() -> bool {
    CgroupPath::root(Layout::V1).file("unified", "cgroup.controllers").exists()
}

/// Mounts the node's empty v2 cgroup over /sys/fs/cgroup in this mount namespace, with a plain file as
/// `cgroup.procs`. libcontainer then sees a v2 host with an existing cgroup, and its write to join moves no
/// process. Returns the path to give libcontainer; `None` if the host has no v2 tree, in which case
/// libcontainer manages the cgroups itself.
///
/// # Errors
/// A mount or file operation fails.
pub(crate) fn hide_from_libcontainer(cgroup: &CgroupPath, stage: &Stage) -> io::Result<Option<&'static str>> {
    let unified = CgroupPath { layout: Layout::V1, path: cgroup.parent().path }.file("unified", "");
    if !has_v2_tree() {
        return Ok(None);
    }

    // Not the root cgroup: on failure, libcontainer kills every process in the cgroup that it sees.
    fs::create_dir_all(&unified)?;
    let tree = sys::open_tree(&unified)?;
    stage.write("procs", "").map_err(io::Error::other)?;

    let plain = sys::open_tree(&stage.path("procs"))?;
    let mount = Path::new(crate::cgroup::MOUNT);
    sys::move_mount(&tree, mount)?;
    staging::mount_over(&plain, fs::File::open(mount.join("cgroup.procs"))?)?;

    Ok(Some("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memsw_limit_equals_and_follows_the_memory_limit() {
        let limits = Resources { memory_bytes: Some(64), ..Resources::default() };
        let files = |counts_swap| {
            settings(&limits, counts_swap, false).into_iter().map(|(_, file, value)| (file, value))
        };
        assert!(files(true).eq([("memory.limit_in_bytes", 64), ("memory.memsw.limit_in_bytes", 64)]));
        assert!(files(false).eq([("memory.limit_in_bytes", 64)]));
        assert_eq!(
            settings(&limits, false, true).last(),
            Some(&("memory", "memory.kmem.tcp.limit_in_bytes", 64))
        );
    }

    #[test]
    fn cpu_values_are_clamped_to_kernel_minimums() {
        assert_eq!((shares(1), shares(1000)), (2, 1024));
        assert_eq!((quota_us(1), quota_us(500)), (1000, 50_000));
    }
}
