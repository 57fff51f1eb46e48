//! Exponential backoff: a delay that doubles up to a limit.
//!
//! The type is only the schedule. Callers keep the count or the last delay, and add their own jitter.

use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    pub first: Duration,
    pub longest: Duration,
}

impl Backoff {
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest }
    }

    pub const fn from_millis(first: u64, longest: u64) -> Self {
        Self::new(Duration::from_millis(first), Duration::from_millis(longest))
    }

    pub const fn from_secs(first: u64, longest: u64) -> Self {
        Self::new(Duration::from_secs(first), Duration::from_secs(longest))
    }

    /// The delay after `earlier_failures` failures before this one; `first` for none.
    pub fn delay(self, earlier_failures: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(earlier_failures)).min(self.longest)
    }

    /// [`Self::delay`] in milliseconds.
    pub fn delay_ms(self, earlier_failures: u32) -> u64 {
        u64::try_from(self.delay(earlier_failures).as_millis()).unwrap_or(u64::MAX)
    }

    /// The delay that follows `previous`; `first` after zero.
    pub fn after(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.first).min(self.longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit() {
        let backoff = Backoff::from_millis(50, 250);
        let mut previous = Duration::ZERO;
        for (failures, expected_ms) in (0..).zip([50, 100, 200, 250, 250]) {
            previous = backoff.after(previous);
            assert_eq!(previous, Duration::from_millis(expected_ms));
            assert_eq!(backoff.delay_ms(failures), expected_ms);
        }
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        let backoff = Backoff::from_secs(1, 300);
        assert_eq!(backoff.delay(u32::MAX), backoff.longest);
        assert_eq!(backoff.after(Duration::MAX), backoff.longest);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).delay_ms(1), u64::MAX);
    }

    #[test]
    fn the_limit_also_applies_to_the_first_delay() {
        let backoff = Backoff::from_secs(10, 1);
        assert_eq!((backoff.delay(0), backoff.after(Duration::ZERO)), (backoff.longest, backoff.longest));
    }
}
