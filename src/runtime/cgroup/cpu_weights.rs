//! Fixed CPU weights. A container's weight is its reservation, set by its shim. The proxy runs in
//! a sibling cgroup with a high weight, so that busy containers cannot starve request handling.

use crate::cgroup::CgroupPath;
use crate::launch::ContainerConfig;
use std::{fs, io};

/// The name of the proxy's cgroup.
pub(crate) const PROXY_GROUP: &str = "proxy";
/// The weight of a ten-core reservation: every app on the node depends on the proxy.
const PROXY_CPU_MILLI: u32 = 10_000;

/// Moves the proxy into its cgroup below `base`. Only the CPU controllers apply to it.
pub(crate) fn prioritize_proxy(base: &CgroupPath, pid: u32) -> io::Result<()> {
    let group = base.child(PROXY_GROUP);
    for controller in ["cpu", "cpuacct"] {
        if base.file(controller, "cgroup.procs").exists() {
            fs::create_dir_all(group.file(controller, ""))?;
            fs::write(group.file(controller, "cgroup.procs"), pid.to_string())?;
        }
    }
    group.set_cpu(PROXY_CPU_MILLI)?;
    disable_wakeup_preemption(pid)
}

/// With its high weight, the proxy would preempt an app after every response that the app writes, and
/// both would handle one request per context switch. `SCHED_BATCH` keeps the weight, but lets the running
/// task finish its time slice. New threads inherit the policy.
fn disable_wakeup_preemption(pid: u32) -> io::Result<()> {
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let Some(id) = thread?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // SAFETY: `sched_param` has only integer fields, for which zero is valid. The kernel reads it during
        // the call. A failure, as for a thread that has exited, only leaves the default policy in place.
        unsafe { libc::sched_setscheduler(id, libc::SCHED_BATCH, &std::mem::zeroed()) };
    }
    Ok(())
}

/// Resets an adopted container to its configured weight and cap. Version 0.1 adjusted both at
/// run time and may have left them changed. Best effort: the container may have just exited.
pub fn restore(order: &ContainerConfig) {
    if let Some(milli) = order.resources.cpu_milli {
        let _ = order.cgroup.set_cpu(milli);
    }
    if order.resources.cpu_max_milli.is_none() {
        let _ = order.cgroup.remove_cpu_cap();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prioritized_process_gets_the_batch_policy() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        disable_wakeup_preemption(child.id()).unwrap();
        let stat = fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        // The policy is field 41 (proc_pid_stat(5)), and field 3 follows the name.
        let policy = stat.rsplit_once(") ").unwrap().1.split(' ').nth(41 - 3).unwrap();
        assert_eq!(policy, libc::SCHED_BATCH.to_string());
    }
}
