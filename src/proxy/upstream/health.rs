//! Passive backend health: outlier ejection and slow start. Time is an argument.
//!
//! Follows Envoy's outlier detection and HAProxy's slow start, including their thresholds, except that a
//! backend is compared with the others. If a database is down, all backends fail and none is ejected.

use nodectl_model::backoff::Backoff;
use std::cell::Cell;
use std::time::Duration;

/// Consecutive failures that mark a backend as failing, like Envoy's `consecutive_5xx`.
const IN_A_ROW: u32 = 5;
/// With at least this many recent responses, a failure rate of 50% also marks a backend as failing.
const ENOUGH: u32 = 20;
/// The other backends are healthy if at most one response in this many fails. At that rate, five consecutive
/// failures are not chance.
const ONE_IN: u64 = 10;
/// Response counts are halved at this interval.
const HALF_LIFE_MS: u64 = 5_000;
/// Ejection time, doubled each time the backend fails again soon after returning.
const EJECTION: Backoff = Backoff::from_secs(10, 300);
/// Caches and just-in-time compilers have seen the usual requests by then.
const WARM_UP_MS: u64 = 10_000;
/// The weight of a fully warmed-up backend.
pub const WARM: u32 = 1024;
/// The initial weight of a new backend.
const COLD: u32 = WARM / 10;

/// One worker's health data for one backend.
#[derive(Debug)]
pub struct Health {
    well: Cell<u32>,
    badly: Cell<u32>,
    /// When the counts were last halved.
    halved_ms: Cell<u64>,
    failed_in_a_row: Cell<u32>,
    left_out_until_ms: Cell<u64>,
    left_out_for_ms: Cell<u64>,
    warm_at_ms: Cell<u64>,
}

/// Counts of recent successes and failures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub well: u32,
    pub badly: u32,
}

impl Record {
    pub fn and(self, other: Record) -> Record {
        Record { well: self.well.saturating_add(other.well), badly: self.badly.saturating_add(other.badly) }
    }

    /// Whether backends with this record are healthy enough to make a failing one an outlier. An empty record
    /// counts as healthy.
    pub fn is_fine(self) -> bool {
        let Record { well, badly } = self;
        u64::from(badly) * ONE_IN <= u64::from(badly) + u64::from(well)
    }
}

impl Health {
    /// `is_new` enables slow start, for a backend that joins existing ones.
    pub fn new(now_ms: u64, is_new: bool) -> Self {
        Self {
            well: Cell::new(0),
            badly: Cell::new(0),
            halved_ms: Cell::new(now_ms),
            failed_in_a_row: Cell::new(0),
            left_out_until_ms: Cell::new(0),
            left_out_for_ms: Cell::new(0),
            warm_at_ms: Cell::new(if is_new { now_ms + WARM_UP_MS } else { 0 }),
        }
    }

    pub fn answered(&self, well: bool, now_ms: u64) {
        self.fade(now_ms);
        if well {
            self.well.set(self.well.get().saturating_add(1));
            self.failed_in_a_row.set(0);
        } else {
            self.badly.set(self.badly.get().saturating_add(1));
            self.failed_in_a_row.set(self.failed_in_a_row.get().saturating_add(1));
        }
    }

    pub fn record(&self, now_ms: u64) -> Record {
        self.fade(now_ms);
        Record { well: self.well.get(), badly: self.badly.get() }
    }

    fn fade(&self, now_ms: u64) {
        let halvings = now_ms.saturating_sub(self.halved_ms.get()) / HALF_LIFE_MS;
        if halvings > 0 {
            let halve = |count: &Cell<u32>| count.set(count.get().checked_shr(halvings as u32).unwrap_or(0));
            halve(&self.well);
            halve(&self.badly);
            self.halved_ms.set(self.halved_ms.get() + halvings * HALF_LIFE_MS);
        }
    }

    /// Whether the backend fails often enough to be compared with the others.
    pub fn fails(&self, now_ms: u64) -> bool {
        let Record { well, badly } = self.record(now_ms);
        self.failed_in_a_row.get() >= IN_A_ROW || (well.saturating_add(badly) >= ENOUGH && badly >= well)
    }

    /// Ejects the backend for a while, longer than last time if that was recent. It returns with a slow
    /// start, and one more failure is enough to eject it again.
    pub fn leave_out(&self, now_ms: u64) {
        let (last, until) = (self.left_out_for_ms.get(), self.left_out_until_ms.get());
        let again = last > 0 && now_ms.saturating_sub(until) < last;
        let previous = Duration::from_millis(if again { last } else { 0 });
        let pause = EJECTION.after(previous).as_millis() as u64;
        self.left_out_for_ms.set(pause);
        self.left_out_until_ms.set(now_ms + pause);
        self.warm_at_ms.set(now_ms + pause + WARM_UP_MS);
        self.failed_in_a_row.set(IN_A_ROW - 1);
        self.well.set(0);
        self.badly.set(0);
    }

    pub fn is_left_out(&self, now_ms: u64) -> bool {
        self.left_out_until_ms.get() > now_ms
    }

    /// Returns the slow-start weight, which grows to [`WARM`].
    pub fn warmth(&self, now_ms: u64) -> u32 {
        match self.warm_at_ms.get().checked_sub(now_ms) {
            None | Some(0) => WARM,
            Some(left) => {
                let since = WARM_UP_MS.saturating_sub(left);
                COLD + (u64::from(WARM - COLD) * since / WARM_UP_MS) as u32
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FINE: Record = Record { well: 100, badly: 1 };

    fn after(answers: impl IntoIterator<Item = bool>, now_ms: u64) -> Health {
        let health = Health::new(now_ms, false);
        answers.into_iter().for_each(|well| health.answered(well, now_ms));
        health
    }

    #[test]
    fn backend_is_an_outlier_only_if_its_peers_are_healthy() {
        let half = || [true, false].into_iter().cycle();
        for (answers, others, expected) in [
            (vec![false; 4], FINE, false),
            (vec![false; 5], FINE, true),
            (vec![false; 5], Record::default(), true),
            // The database is down.
            (vec![false; 50], Record { well: 0, badly: 50 }, false),
            (vec![false; 50], Record { well: 80, badly: 20 }, false),
            (half().take(18).collect(), FINE, false),
            (half().take(20).collect(), FINE, true),
            ([vec![true; 1000], vec![false; 4], vec![true]].concat(), FINE, false),
        ] {
            let health = after(answers.clone(), 1);
            assert_eq!(health.fails(1) && others.is_fine(), expected, "{answers:?} {others:?}");
        }
    }

    #[test]
    fn old_failures_decay() {
        let health = after([vec![false; 30], vec![true]].concat(), 1);
        assert_eq!(health.record(1 + HALF_LIFE_MS), Record { well: 0, badly: 15 });
        assert_eq!(health.record(1 + 100 * HALF_LIFE_MS), Record::default());
        assert!(!health.fails(1 + 2 * HALF_LIFE_MS));
    }

    #[test]
    fn ejection_time_doubles_up_to_a_cap_and_resets_after_recovery() {
        let health = after([false; 5], 1);
        let mut now = 1;
        let mut pauses = Vec::new();
        for _ in 0..7 {
            health.leave_out(now);
            let pause = health.left_out_until_ms.get() - now;
            assert!(health.is_left_out(now + pause - 1) && !health.is_left_out(now + pause));
            pauses.push(pause / 1000);
            now += pause + 1;
            health.answered(false, now);
            assert!(health.fails(now), "one more failure is enough");
        }

        assert_eq!(pauses, [10, 20, 40, 80, 160, 300, 300]);
        now += 301_000;
        health.leave_out(now);
        assert_eq!(health.left_out_until_ms.get() - now, EJECTION.delay_ms(0));
    }

    #[test]
    fn slow_start_weight_ramps_up_from_a_tenth() {
        let health = Health::new(5, true);
        let shares = [5, 5 + WARM_UP_MS / 2, 5 + WARM_UP_MS, u64::MAX].map(|now| health.warmth(now));
        assert_eq!(shares, [COLD, COLD + (WARM - COLD) / 2, WARM, WARM]);
        assert_eq!(Health::new(5, false).warmth(5), WARM);
        health.leave_out(100_000);
        assert_eq!(health.warmth(100_000 + EJECTION.delay_ms(0)), COLD, "back, and new again");
    }
}
