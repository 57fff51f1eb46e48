//! Decides whether an out-of-memory kill explains a container's exit.
//!
//! With cgroup v1 the kernel kills one process, often a child of a shell or of `npm`, and the main process
//! then exits with some status of its own. An app may also survive the loss of a worker and fail much later
//! for another reason, so only a recent kill counts.

use std::time::{Duration, Instant};

/// Long enough for a parent to notice the loss of its child and shut down.
const RECENT: Duration = Duration::from_secs(30);
/// Keeps an app that writes a lot of output from causing a read of the counter for each line.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The cgroup's count of kills, sampled whenever the shim wakes up anyway.
#[derive(Default)]
pub(super) struct OomKills {
    count: u64,
    sampled_at: Option<Instant>,
    rose_at: Option<Instant>,
}

impl OomKills {
    pub fn sample(&mut self, now: Instant, read: impl FnOnce() -> u64) {
        if self.sampled_at.is_some_and(|at| now.duration_since(at) < SAMPLE_INTERVAL) {
            return;
        }

        let count = read();
        if count > self.count {
            (self.count, self.rose_at) = (count, Some(now));
        }
        self.sampled_at = Some(now);
    }

    /// `count` is the current value of the counter.
    pub fn is_recent(&self, now: Instant, count: u64) -> bool {
        count > self.count || self.rose_at.is_some_and(|at| now.duration_since(at) < RECENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_kill_explains_an_exit() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut kills = OomKills::default();
        kills.sample(at(0), || 0);
        assert!(!kills.is_recent(at(1), 0));
        assert!(kills.is_recent(at(1), 1), "a kill since the last sample");

        kills.sample(at(10), || 1);
        assert!(kills.is_recent(at(11), 1));
        assert!(!kills.is_recent(at(100), 1), "the app survived it");
    }
}
