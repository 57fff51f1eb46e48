//! On the leader: sets cluster time back when it has stayed ahead of the servers' clocks, as it does after
//! clocks that ran ahead are corrected. `model::cluster::rewind` moves the timers.

use nodectl_base::clock;
use nodectl_model::time::Timestamp;
use nodectl_raft::Handle;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);
/// Half of the skew that raises a condition.
const AHEAD_MAX: Duration = Duration::from_secs(5);
/// Consecutive checks before a rewind, which gives NTP time to correct a clock after a boot.
const CHECKS: u32 = 10;
/// 2026-01-01. A clock that shows an earlier date was reset, not corrected.
const EARLIEST: Timestamp = Timestamp::from_unix_ms(1_767_225_600_000);

/// Runs for as long as it is polled.
pub(crate) async fn run(store: Handle) {
    let mut detector = Detector::default();
    loop {
        clock::tick(INTERVAL).await;
        if !detector.is_due(store.now(), store.clock_time()) {
            continue;
        }

        match store.rewind_time().await {
            Ok(by) => {
                tracing::warn!(seconds = by.as_secs(), "set cluster time back to match the servers' clocks")
            }
            Err(error) => tracing::debug!(%error, "could not set cluster time back"),
        }
    }
}

#[derive(Default)]
struct Detector {
    checks_ahead: u32,
}

impl Detector {
    fn is_due(&mut self, cluster_time: Timestamp, clocks: Option<Timestamp>) -> bool {
        let is_ahead =
            clocks.is_some_and(|clocks| clocks >= EARLIEST && cluster_time.since(clocks) > AHEAD_MAX);
        self.checks_ahead = if is_ahead { self.checks_ahead % CHECKS + 1 } else { 0 };
        self.checks_ahead == CHECKS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_unix_ms(EARLIEST.unix_ms + 1_000_000_000);

    fn rewinds(clocks: impl IntoIterator<Item = Option<Timestamp>>) -> usize {
        let mut detector = Detector::default();
        clocks.into_iter().filter(|clocks| detector.is_due(NOW, *clocks)).count()
    }

    fn behind(seconds: u64) -> Option<Timestamp> {
        Some(Timestamp::from_unix_ms(NOW.unix_ms - seconds * 1000))
    }

    #[test]
    fn lasting_correction_rewinds_and_a_failed_attempt_is_repeated() {
        assert_eq!(rewinds([behind(3600); 9]), 0);
        assert_eq!(rewinds([behind(3600); 10]), 1);
        assert_eq!(rewinds([behind(3600); 20]), 2);
    }

    #[test]
    fn small_brief_unknown_or_reset_clocks_do_not_rewind() {
        assert_eq!(rewinds([behind(4); 30]), 0);
        assert_eq!(rewinds((0..30).map(|n| behind(if n % 5 == 0 { 0 } else { 3600 }))), 0);
        assert_eq!(rewinds([None; 30]), 0);
        assert_eq!(rewinds([Some(Timestamp::from_unix_ms(60_000)); 30]), 0);
    }
}
