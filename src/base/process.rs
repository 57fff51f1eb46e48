//! Reads the kernel's record of a process.

use procfs_core::FromRead;
use procfs_core::process::Stat;

/// The fields of proc_pid_stat(5). `None` if the process is gone, and without Linux's /proc.
pub fn stat(pid: impl std::fmt::Display) -> Option<Stat> {
    Stat::from_file(format!("/proc/{pid}/stat")).ok()
}
