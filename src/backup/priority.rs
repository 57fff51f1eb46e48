//! Keeps a process that makes backups from slowing the apps beside it. Failures are ignored.

use rustix::process::{getpriority_process, setpriority_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The kernel derives the I/O priority from it too.
const NICE: i32 = 10;
/// rustic_core's buffers grow with the number of processors that it may use.
const PROCESSORS_MAX: usize = 4;

/// Applies to the calling thread and those that it starts. The process is also the first to be killed when the
/// host runs out of memory. Urgent work keeps its share of the CPU, of which a busy host would leave it a tenth.
pub fn enter_background(is_urgent: bool) {
    if !is_urgent {
        let _ = setpriority_process(None, NICE);
    }
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");

    let Ok(allowed) = sched_getaffinity(None) else { return };
    let mut processors: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|number| allowed.is_set(*number)).collect();
    rand::seq::SliceRandom::shuffle(&mut processors[..], &mut rand::rng());

    let mut chosen = CpuSet::new();
    processors.iter().take(PROCESSORS_MAX).for_each(|number| chosen.set(*number));
    let _ = sched_setaffinity(None, &chosen);
}

/// Runs work that an app is waiting for at a high priority.
pub(crate) fn urgently<T>(work: impl FnOnce() -> T) -> T {
    let before = getpriority_process(None).unwrap_or(0);
    let _ = setpriority_process(None, -NICE);
    let result = work();

    let _ = setpriority_process(None, before);
    result
}
