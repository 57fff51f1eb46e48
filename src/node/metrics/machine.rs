//! The metrics of the node's machine: its memory, and the disk of its data directory.

use super::page::{Family, Value};
use nodectl_runtime::cgroup::memory;
use prometheus_client::registry::Unit;
use std::path::Path;

pub(super) fn families(data_dir: &Path) -> Vec<Family> {
    let disk = rustix::fs::statvfs(data_dir).ok();
    let disk_bytes = disk.as_ref().map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize));
    let free_bytes = disk.as_ref().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    // The total is that of the node's cgroup, if that has a limit.
    let memory_bytes = memory::total_bytes();
    let available_bytes = memory::available_bytes().min(memory_bytes);

    let gauge = |name, help, bytes: Option<u64>| {
        Some(Family::new(name, help, Some(Unit::Bytes)).with(Vec::new(), Value::Gauge(bytes? as f64)))
    };
    let gauges = [
        gauge("nodectl_machine_memory", "Memory of the machine", memory_bytes),
        gauge("nodectl_machine_memory_available", "Memory that is free or can be reclaimed", available_bytes),
        gauge("nodectl_machine_disk", "Size of the data directory's file system", disk_bytes),
        gauge("nodectl_machine_disk_available", "Free space on that file system", free_bytes),
    ];
    gauges.into_iter().flatten().collect()
}
