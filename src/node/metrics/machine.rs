//! The metrics of the node's machine: its CPU, its memory, and the disk of its data directory.

use super::page::{Family, Value};
use nodectl_proto::v1;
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

/// `None` if the kernel does not give one of the values.
pub(super) fn sample(data_dir: &Path) -> Option<v1::MachineSample> {
    let disk = rustix::fs::statvfs(data_dir).ok()?;
    let ticks = busy_ticks(&std::fs::read_to_string("/proc/stat").ok()?)?;
    Some(v1::MachineSample {
        cpu_us: ticks.saturating_mul(1_000_000 / rustix::param::clock_ticks_per_second()),
        memory_bytes: memory::total_bytes()?.saturating_sub(memory::available_bytes()?),
        disk_bytes: disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize),
    })
}

/// The sum of the columns user, nice, system, irq and softirq; see proc_stat(5).
fn busy_ticks(stat: &str) -> Option<u64> {
    let columns: Vec<&str> = stat.lines().next()?.split_whitespace().collect();
    [1, 2, 3, 6, 7].into_iter().map(|column: usize| columns.get(column)?.parse::<u64>().ok()).sum()
}
