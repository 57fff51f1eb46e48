//! Detects the machine facts that a node registers with.

use nodectl_model::resources::Resources;
use nodectl_runtime::cgroup::protection::reserved_bytes;
use std::path::Path;

/// The resources available to instances, within the limits of the node's own cgroup. Disk is the free
/// space on the file system of `data`.
pub fn capacity(data: &Path) -> Resources {
    let cores = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
    let memory = nodectl_runtime::cgroup::memory::total_bytes().unwrap_or(0);
    let disk = nix::sys::statvfs::statvfs(data)
        .map(|stat| stat.blocks_available().saturating_mul(stat.fragment_size()))
        .unwrap_or(0);
    Resources {
        cpu_milli: cores * 1000,
        memory_bytes: memory.saturating_sub(reserved_bytes(memory)),
        disk_bytes: disk,
    }
}

/// This process's CPU time in seconds and resident memory in bytes. `None` if /proc does not have the Linux
/// format (proc_pid_stat(5)).
pub fn own_usage() -> Option<(f64, u64)> {
    let stat = nodectl_base::process::stat("self")?;
    let ticks = rustix::param::clock_ticks_per_second() as f64;
    let pages = rustix::param::page_size() as u64;
    Some(((stat.utime + stat.stime) as f64 / ticks, stat.rss.saturating_mul(pages)))
}

/// `linux/amd64`: the OCI names of this program's target.
pub fn platform() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!("linux/{arch}")
}

/// The host name converted to a DNS label, or `node-1` if it is unusable.
pub fn host_name() -> String {
    let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    nodectl_model::ids::NodeName::label_of_host(&name)
}
