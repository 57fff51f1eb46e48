//! Adds up the use of apps and volumes over a period. Does no I/O.
//!
//! The sums are 64 bits wide or more: the 32 bits of a [`super::Point`] hold only 50 days of one core.

use super::{Excerpt, HOUR_MS};
use nodectl_proto::v1;
use std::collections::BTreeMap;

/// A volume is measured at least this often, so its size at the start of a period is no older.
pub const VOLUME_LOOKBACK_MS: u64 = 7 * HOUR_MS;

const GB: f64 = 1e9;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    cpu_ms: u64,
    memory_byte_ms: u128,
    disk_byte_ms: u128,
    requests: u64,
}

impl Totals {
    /// Memory counts with the highest value of each step.
    pub fn add_app(&mut self, excerpt: &Excerpt) {
        for point in excerpt.points.values() {
            self.cpu_ms += u64::from(point.cpu_ms);
            self.memory_byte_ms += (u128::from(point.peak_memory_kib) << 10) * u128::from(point.observed_ms);
            self.requests += u64::from(point.requests());
        }
    }

    /// `sizes` has bytes by the time of their measurement. Each holds until the next.
    pub fn add_volume(&mut self, sizes: &BTreeMap<u64, u64>, range: v1::TimePeriod) {
        let mut end_ms = range.until_ms;
        for (at_ms, bytes) in sizes.iter().rev() {
            let start_ms = (*at_ms).max(range.from_ms).min(end_ms);
            self.disk_byte_ms += u128::from(*bytes) * u128::from(end_ms - start_ms);
            end_ms = start_ms;
        }
    }

    pub fn add(&mut self, other: &Totals) {
        self.cpu_ms += other.cpu_ms;
        self.memory_byte_ms += other.memory_byte_ms;
        self.disk_byte_ms += other.disk_byte_ms;
        self.requests += other.requests;
    }

    pub fn of_tenant(&self, tenant: String) -> v1::TenantTotals {
        let hour_ms = HOUR_MS as f64;
        v1::TenantTotals {
            tenant,
            cpu_hours: self.cpu_ms as f64 / hour_ms,
            memory_gb_hours: self.memory_byte_ms as f64 / GB / hour_ms,
            disk_gb_hours: self.disk_byte_ms as f64 / GB / hour_ms,
            requests: self.requests,
        }
    }
}

/// The time for which the servers recorded, from an excerpt of [`super::Subject::Cluster`].
pub fn measured_ms(cluster: &Excerpt) -> u64 {
    cluster.points.values().map(|point| u64::from(point.observed_ms)).sum()
}

#[cfg(test)]
mod tests {
    use super::super::Point;
    use super::*;
    use crate::usage::Counts;

    #[test]
    fn a_month_of_four_cores_exceeds_the_fields_of_a_point() {
        let point = Point {
            observed_ms: 300_000,
            cpu_ms: 1_200_000,
            peak_memory_kib: 1_953_125,
            counts: Counts { requests: 1_000_000, ..Counts::default() },
            ..Point::default()
        };
        let points = (0..8640).map(|step| (step * 300_000, point)).collect();
        let mut totals = Totals::default();
        totals.add_app(&Excerpt { points, ..Excerpt::default() });

        let totals = totals.of_tenant(String::new());
        assert_eq!((totals.cpu_hours, totals.memory_gb_hours), (2880.0, 1440.0));
        assert_eq!(totals.requests, 8_640_000_000);
    }

    #[test]
    fn a_volume_keeps_its_size_between_measurements() {
        let sizes =
            [(1, 50), (8, 1), (12, 3), (21, 70)].map(|(hour, gb)| (hour * HOUR_MS, gb * 1_000_000_000));
        let mut totals = Totals::default();
        totals.add_volume(&sizes.into(), v1::TimePeriod { from_ms: 10 * HOUR_MS, until_ms: 20 * HOUR_MS });

        // 1 GB from 10 to 12, and 3 GB from 12 to 20.
        assert_eq!(totals.of_tenant(String::new()).disk_gb_hours, 26.0);
    }
}
