//! Identifies the current run of this machine.

use std::fs::read_to_string;

/// The kernel's boot id and the start time of PID 1, since a container restarts without its kernel. `None`
/// without Linux's /proc.
pub fn id() -> Option<String> {
    let kernel = read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let started = crate::process::stat(1)?.starttime;
    Some(format!("{}-{started}", kernel.trim()))
}
