//! The periods for which a job has succeeded. Jobs that come `after` it read these, not its history.
//!
//! A run covers the time from its due time to the next one. Adjacent periods merge, so a job that always
//! succeeds has one period, however long it has run.

use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Each gap adds a period. The oldest are forgotten.
const PERIODS_MAX: usize = 100;

/// Half-open periods in Unix milliseconds, in order and with gaps between them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successes(Vec<(u64, u64)>);

impl Successes {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, at_ms: u64) -> bool {
        self.0.iter().any(|(start, end)| (*start..*end).contains(&at_ms))
    }

    pub fn insert(&mut self, period: Range<u64>) {
        let (mut start, mut end) = (period.start, period.end);
        self.0.retain(|old| {
            let touches = old.0 <= period.end && period.start <= old.1;
            if touches {
                (start, end) = (start.min(old.0), end.max(old.1));
            }
            !touches
        });

        // The new period stays even if it is the oldest: a backfill may be waiting for it.
        self.truncate(PERIODS_MAX - 1);
        self.0.push((start, end));
        self.0.sort_unstable();
    }

    pub fn remove(&mut self, period: Range<u64>) {
        let parts = self
            .0
            .iter()
            .flat_map(|&(start, end)| [(start, end.min(period.start)), (start.max(period.end), end)]);
        self.0 = parts.filter(|(start, end)| start < end).collect();
        self.truncate(PERIODS_MAX);
    }

    fn truncate(&mut self, length: usize) {
        self.0.drain(..self.0.len().saturating_sub(length));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_merge_split_and_stay_bounded() {
        let mut successes = Successes::default();
        [0..10, 20..30, 10..20].into_iter().for_each(|period| successes.insert(period));
        assert_eq!(successes.0, [(0, 30)]);

        successes.remove(10..20);
        assert_eq!([9, 10, 19, 20, 30].map(|at| successes.contains(at)), [true, false, false, true, false]);

        (100..400).for_each(|step| successes.insert(step * 2..step * 2 + 1));
        successes.insert(5..6);
        assert_eq!(successes.0.len(), PERIODS_MAX);
        assert!(successes.contains(5) && successes.contains(798) && !successes.contains(200));
    }
}
