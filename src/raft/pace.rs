//! Decides when a watcher may get its next view: quickly during a burst of writes, such as a deploy, and
//! less often during a continuous stream. This is a token bucket.

use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between views. Under load there are thousands a second, and processing each would leave
/// little time for anything else.
pub(super) const VIEWS_EVERY: Duration = Duration::from_millis(2);
/// The interval once the burst allowance is used up.
const SUSTAINED_VIEWS_EVERY: Duration = Duration::from_millis(10);
/// Views that may come faster than the sustained rate.
const BURST_VIEWS: u32 = 64;
/// The interval for a watcher that no deploy or request waits for.
pub(super) const RELAXED_VIEWS_EVERY: Duration = Duration::from_millis(100);

pub(super) struct Pace {
    pub minimum: Duration,
    /// When the burst allowance is whole again.
    refilled_at: Option<Instant>,
}

impl Default for Pace {
    fn default() -> Self {
        Self { minimum: VIEWS_EVERY, refilled_at: None }
    }
}

impl Pace {
    /// Counts a view that was returned at `now`, and gives the time to wait before the next.
    pub fn delay_after_view(&mut self, now: Instant) -> Duration {
        let refilled_at = self.refilled_at.map_or(now, |at| at.max(now)) + SUSTAINED_VIEWS_EVERY;
        self.refilled_at = Some(refilled_at);
        (refilled_at - now).saturating_sub(SUSTAINED_VIEWS_EVERY * BURST_VIEWS).max(self.minimum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes each view as early as allowed, and returns the delays.
    fn take_views(pace: &mut Pace, now: &mut Instant, count: usize) -> Vec<Duration> {
        let take = |_| {
            let delay = pace.delay_after_view(*now);
            *now += delay;
            delay
        };
        (0..count).map(take).collect()
    }

    #[test]
    fn stream_slows_to_the_sustained_rate_and_a_pause_restores_the_burst() {
        let (mut pace, mut now) = (Pace::default(), Instant::now());
        for _ in 0..2 {
            let delays = take_views(&mut pace, &mut now, 1000);
            assert_eq!(delays[..64], [VIEWS_EVERY; 64]);
            assert_eq!(delays[100..], [SUSTAINED_VIEWS_EVERY; 900]);
            now += Duration::from_millis(640);
        }
    }

    #[test]
    fn relaxed_watcher_keeps_its_interval() {
        let mut pace = Pace { minimum: RELAXED_VIEWS_EVERY, ..Pace::default() };
        assert_eq!(take_views(&mut pace, &mut Instant::now(), 200), [RELAXED_VIEWS_EVERY; 200]);
    }
}
