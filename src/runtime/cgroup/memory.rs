//! Memory limits of cgroups, and the memory that the host has in total and free.

use super::{CgroupPath, Layout, read_counters, value_of};
use std::fs;
use std::path::PathBuf;

/// The memory that this node may use: the machine's, or the lowest limit on this process's cgroup and its
/// ancestors. `None` if /proc is not mounted.
pub fn total_bytes() -> Option<u64> {
    let machine = meminfo_bytes("MemTotal:")?;
    let ancestors = own_cgroup().into_iter().flat_map(CgroupPath::with_ancestors);
    Some(ancestors.filter_map(|group| group.memory_limit_bytes()).fold(machine, u64::min))
}

/// The memory that a new container can take without causing an OOM kill elsewhere.
pub fn available_bytes() -> Option<u64> {
    let machine = meminfo_bytes("MemAvailable:")?;

    // Containers are created below the root, which has a limit if the node itself runs in a container.
    let root = CgroupPath::root(super::layout().ok()?);
    let headroom =
        root.memory_limit_bytes().zip(root.memory_bytes()).map(|(limit, used)| limit.saturating_sub(used));
    Some(machine.min(headroom.unwrap_or(u64::MAX)))
}

/// The machine's available memory plus its free swap space.
pub fn available_with_swap_bytes() -> Option<u64> {
    Some(meminfo_bytes("MemAvailable:")? + meminfo_bytes("SwapFree:").unwrap_or(0))
}

impl CgroupPath {
    /// Whether the group ran into its own limit, as opposed to a shortage on the host. `None` once it is gone.
    pub(crate) fn reached_memory_limit(&self) -> Option<bool> {
        match self.layout {
            Layout::V2 => {
                let events = fs::read_to_string(self.file("memory", "memory.events")).ok()?;
                Some(value_of(&events, "oom")? > 0)
            }
            // v1 has no such counter. The peak can stay a few pages below the limit.
            Layout::V1 => {
                let peak = self.memory_number("memory.max_usage_in_bytes")?;
                Some(peak >= self.memory_limit_bytes()? / 10 * 9)
            }
        }
    }

    /// No limit is `None` on v2, and a huge number on v1.
    pub(super) fn memory_limit_bytes(&self) -> Option<u64> {
        fs::read_to_string(self.memory_limit_file()).ok()?.trim().parse().ok()
    }

    pub(super) fn memory_limit_file(&self) -> PathBuf {
        self.file("memory", if self.layout == Layout::V2 { "memory.max" } else { "memory.limit_in_bytes" })
    }

    pub(super) fn with_ancestors(self) -> impl Iterator<Item = CgroupPath> {
        std::iter::successors(Some(self), |group| {
            (!group.path.trim_matches('/').is_empty()).then(|| group.parent())
        })
    }

    pub(super) fn memory_number(&self, file: &str) -> Option<u64> {
        fs::read_to_string(self.file("memory", file)).ok()?.trim().parse().ok()
    }
}

pub(super) fn own_cgroup() -> Option<CgroupPath> {
    let layout = super::layout().ok()?;
    let memberships = read_counters("/proc/self/cgroup".into()).ok()?;
    Some(CgroupPath { layout, path: memory_cgroup(&memberships, layout).unwrap_or("/").to_owned() })
}

/// The path for the memory controller in the text of /proc/PID/cgroup (cgroups(7)).
fn memory_cgroup(memberships: &str, layout: Layout) -> Option<&str> {
    let wanted = if layout == Layout::V2 { "" } else { "memory" };
    memberships.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers.split(',').any(|controller| controller == wanted).then_some(path)
    })
}

pub(super) fn meminfo_bytes(key: &str) -> Option<u64> {
    let text = read_counters("/proc/meminfo".into()).ok()?;
    let kib = text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next())?;
    Some(kib.parse::<u64>().ok()? * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_cgroup_is_found_in_both_layouts() {
        let hybrid = "9:name=systemd:/a\n4:cpu,memory:/docker/b:c\n0::/system.slice/nodectl.service\n";
        assert_eq!(memory_cgroup(hybrid, Layout::V1), Some("/docker/b:c"));
        assert_eq!(memory_cgroup(hybrid, Layout::V2), Some("/system.slice/nodectl.service"));
        assert_eq!(memory_cgroup("0::/\n", Layout::V1), None);
    }
}
