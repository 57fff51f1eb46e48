//! Tells an instance that is working from one that is deadlocked, while neither responds. Pure. Start at [`Patience`].

use crate::track::Seen;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// An endless loop or stream must not hide a hang for more than this many request timeouts.
pub(crate) const TIMEOUTS_MAX: u32 = 10;
/// An import or a report may take minutes, however short the route's timeout is.
const LIMIT_MIN: Duration = Duration::from_secs(300);
/// A worker may finish a request long after a short timeout. gunicorn gives its workers as long.
pub(crate) const QUIET_MIN: Duration = Duration::from_secs(30);
/// The timers and the garbage collector of an idle runtime use less than one part in this many of a core.
const CPU_DIVISOR: u32 = 100;
/// Idle runtimes write a few bytes to wake their own threads.
const OUTPUT_BYTES_MIN: u64 = 1024;

/// The most that accepting and logging the requests between two readings is taken to cost.
const ARRIVAL_CPU_MAX: Duration = Duration::from_millis(100);
const ARRIVAL_BYTES_MAX: u64 = 16 << 10;

/// One reading of an attempt's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// A user's command runs in its container.
    pub has_exec: bool,
    pub cpu: Duration,
    /// The bytes that its processes have passed to `write`, for any destination.
    pub output_bytes: u64,
    /// The bytes that they have changed on a disk, in whole pages.
    pub disk_bytes: u64,
    pub logged_at: Option<SystemTime>,
}

/// Decides for how long one period without responses is excused.
pub(crate) struct Patience {
    /// The longest time for which work is an excuse.
    limit: Duration,
    /// The longest gap between two signs of work.
    quiet: Duration,
    silent_since: Instant,
    /// The reading with which the next is compared.
    baseline: Option<(Instant, Activity)>,
    worked_at: Option<Instant>,
}

impl Patience {
    pub fn new(request_timeout: Duration, silent_since: Instant) -> Self {
        Self {
            limit: request_timeout.saturating_mul(TIMEOUTS_MAX).max(LIMIT_MIN),
            quiet: request_timeout.max(QUIET_MIN),
            silent_since,
            baseline: None,
            worked_at: None,
        }
    }

    /// Accepts only an `exec` as an excuse.
    pub fn ignoring_work(self) -> Self {
        Self { limit: Duration::ZERO, ..self }
    }

    /// Leaves out what an instance did between two readings, in which it read new requests. A deadlocked server
    /// still logs their arrival.
    pub fn overlook(&mut self, earlier: Activity, latest: Activity) {
        let Some((_, baseline)) = &mut self.baseline else { return };
        baseline.cpu += latest.cpu.saturating_sub(earlier.cpu).min(ARRIVAL_CPU_MAX);
        baseline.output_bytes +=
            latest.output_bytes.saturating_sub(earlier.output_bytes).min(ARRIVAL_BYTES_MAX);
        baseline.disk_bytes += latest.disk_bytes.saturating_sub(earlier.disk_bytes).min(ARRIVAL_BYTES_MAX);
        baseline.logged_at = latest.logged_at;
    }

    /// Takes a reading, and returns whether the restart must wait.
    pub fn excuses(&mut self, latest: Activity, now: Instant) -> bool {
        // The command may hold a lock. The requests that waited for it need time afterwards.
        if latest.has_exec {
            self.silent_since = now;
            self.worked_at = Some(now);
            self.baseline = None;
            return true;
        }

        let (read_at, earlier) = *self.baseline.get_or_insert((now, latest));
        let has_worked = latest.cpu.saturating_sub(earlier.cpu) >= self.quiet / CPU_DIVISOR
            || latest.output_bytes.saturating_sub(earlier.output_bytes) >= OUTPUT_BYTES_MIN
            || latest.disk_bytes > earlier.disk_bytes
            || latest.logged_at != earlier.logged_at;
        if has_worked {
            self.worked_at = Some(now);
        }
        if has_worked || now - read_at >= self.quiet {
            self.baseline = Some((now, latest));
        }

        now - self.silent_since < self.limit && self.worked_at.is_some_and(|at| now - at < self.quiet)
    }
}

/// Reports when an `exec` begins and ceases to postpone a restart. Its user may have forgotten it.
#[derive(Default)]
pub(crate) struct ExecNotice {
    awaits_exec: bool,
}

impl ExecNotice {
    pub fn update(&mut self, awaits_exec: bool, report: &impl Fn(Seen) -> bool) {
        if self.awaits_exec != awaits_exec {
            self.awaits_exec = awaits_exec;
            report(Seen::AwaitsExec(awaits_exec));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first second after a minute at which an instance with these readings is not excused.
    fn restart_at(timeout_s: u64, reading: impl Fn(u64) -> Activity) -> Option<u64> {
        let start = Instant::now();
        let mut patience = Patience::new(Duration::from_secs(timeout_s), start);
        (0..5000).find(|second| {
            !patience.excuses(reading(*second), start + Duration::from_secs(*second)) && *second >= 60
        })
    }

    fn computing(second: u64) -> Activity {
        Activity { cpu: Duration::from_millis(second * 50), ..Activity::default() }
    }

    #[test]
    fn idle_runtime_has_no_excuse() {
        let idle = |second| Activity {
            cpu: Duration::from_millis(second * 4),
            output_bytes: second * 8,
            ..Activity::default()
        };
        assert_eq!([2, 60].map(|timeout| restart_at(timeout, idle)), [Some(60); 2]);
    }

    #[test]
    fn work_excuses_ten_timeouts_and_at_least_five_minutes() {
        assert_eq!([2, 60, 120].map(|timeout| restart_at(timeout, computing)), [300, 600, 1200].map(Some));

        let logging = |second: u64| Activity {
            logged_at: Some(SystemTime::UNIX_EPOCH + Duration::from_secs(second / 25)),
            ..Activity::default()
        };
        let writing = |second: u64| Activity { disk_bytes: second / 25 * 4096, ..Activity::default() };
        let sending = |second: u64| Activity { output_bytes: second * 100, ..Activity::default() };
        assert_eq!([restart_at(2, logging), restart_at(2, writing), restart_at(2, sending)], [Some(300); 3]);
    }

    #[test]
    fn deadlock_after_some_work_is_restarted_when_the_work_has_ended() {
        assert_eq!(restart_at(2, |second| computing(second.min(90))), Some(120));
    }

    #[test]
    fn logging_new_requests_is_no_work_but_computing_meanwhile_is() {
        for (cpu_ms, is_work) in [(20, false), (500, true)] {
            let start = Instant::now();
            let reading = |second: u64| Activity {
                has_exec: false,
                cpu: Duration::from_millis(second * cpu_ms),
                output_bytes: second * 200,
                disk_bytes: second * 4096,
                logged_at: Some(SystemTime::UNIX_EPOCH + Duration::from_secs(second)),
            };

            let mut patience = Patience::new(Duration::from_secs(2), start);
            patience.excuses(reading(0), start);
            let is_excused = (1..60).any(|second| {
                patience.overlook(reading(second - 1), reading(second));
                patience.excuses(reading(second), start + Duration::from_secs(second))
            });
            assert_eq!(is_excused, is_work, "{cpu_ms} ms a second");
        }
    }

    #[test]
    fn exec_excuses_any_time() {
        let until = |end: u64| move |second: u64| Activity { has_exec: second <= end, ..Activity::default() };
        assert_eq!(restart_at(2, until(9000)), None);
        assert_eq!(restart_at(2, until(2000)), Some(2030));
    }
}
