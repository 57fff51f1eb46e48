//! Identifies the current run of this machine.

use std::fs::read_to_string;

/// The kernel's boot id and the start time of PID 1, since a container restarts without its kernel. `None`
/// without Linux's /proc.
pub fn id() -> Option<String> {
    let kernel = read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let init = read_to_string("/proc/1/stat").ok()?;
    // Field 22 in proc_pid_stat(5). Field 2, the name, may contain spaces.
    let started = init.rsplit_once(')')?.1.split_whitespace().nth(22 - 3)?;
    Some(format!("{}-{started}", kernel.trim()))
}
