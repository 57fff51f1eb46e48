//! The metrics of one step. Every field is a sum or a peak, so steps merge without loss, percentiles included.

use crate::usage::Counts;
use nodectl_model::routes::counted::{LATENCY_BOUNDS_US, LATENCY_BUCKETS};
use nodectl_proto::v1;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The stored size, in 32-bit words. A change needs a new name for the series file.
pub(super) const WORDS: usize = 28;
/// The first latency bucket above one second.
pub(super) const FIRST_SLOW_BUCKET: usize = 11;
const _: () = assert!(LATENCY_BOUNDS_US[FIRST_SLOW_BUCKET - 1] == 1_000_000 && LATENCY_BUCKETS + 13 == WORDS);

/// A step is failing from 1 % of 5xx responses, and slow from 5 % of slow ones.
const FAILING_ONE_IN: u32 = 100;
const SLOW_ONE_IN: u32 = 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u32; WORDS]", into = "[u32; WORDS]")]
pub struct Point {
    /// The time for which the server was recording.
    pub observed_ms: u32,
    pub(super) counts: Counts,
    /// The time for which CPU and memory were known.
    pub(super) measured_ms: u32,
    pub(super) cpu_ms: u32,
    pub(super) throttled_ms: u32,
    pub(super) peak_memory_kib: u32,
    pub(super) peak_disk_mib: u32,
    pub restarts: u32,
    pub oom_kills: u32,
    /// The time for which a wanted process had no ready instance.
    pub(super) down_ms: u32,
    /// Counted at the fine resolution, so that a short incident is still found in a coarse point.
    pub(super) failing_steps: u32,
    pub(super) slow_steps: u32,
}

impl Point {
    pub(super) fn sum<'a>(points: impl IntoIterator<Item = &'a Point>) -> Self {
        let mut total = Self::default();
        points.into_iter().for_each(|point| total.add(point));
        total
    }

    pub(super) fn add(&mut self, other: &Point) {
        let peak_memory_kib = self.peak_memory_kib.max(other.peak_memory_kib);
        let peak_disk_mib = self.peak_disk_mib.max(other.peak_disk_mib);
        for (sum, more) in self.words_mut().zip(<[u32; WORDS]>::from(*other)) {
            *sum = sum.saturating_add(more);
        }
        self.peak_memory_kib = peak_memory_kib;
        self.peak_disk_mib = peak_disk_mib;
    }

    pub fn requests(&self) -> u32 {
        self.counts.requests
    }

    pub fn errors(&self) -> u32 {
        self.counts.errors
    }

    pub fn slow_requests(&self) -> u32 {
        slow_requests(&self.counts)
    }

    /// Decides whether this fine step was failing or slow.
    pub(super) fn classified(self) -> Self {
        let reaches = |count: u32, one_in: u32| count > 0 && count.saturating_mul(one_in) >= self.requests();
        Self {
            failing_steps: reaches(self.errors(), FAILING_ONE_IN).into(),
            slow_steps: reaches(self.slow_requests(), SLOW_ONE_IN).into(),
            ..self
        }
    }

    pub(super) fn requests_per_second(&self) -> f64 {
        f64::from(self.requests()) * 1000.0 / f64::from(self.observed_ms.max(1000))
    }

    pub(super) fn metrics(&self) -> v1::UsageFigures {
        let is_measured = self.measured_ms > 0;
        v1::UsageFigures {
            cpu_milli: is_measured.then(|| f64::from(self.cpu_ms) * 1000.0 / f64::from(self.measured_ms)),
            memory_bytes: is_measured.then_some(u64::from(self.peak_memory_kib) << 10),
            disk_bytes: (self.peak_disk_mib > 0).then_some(u64::from(self.peak_disk_mib) << 20),
            latency_p99_ms: self.counts.latency_ms(0.99),
            restarts: Some(self.restarts),
            ..self.counts.metrics(Duration::from_millis(self.observed_ms.into()))
        }
    }

    /// In the stored order.
    fn words_mut(&mut self) -> impl Iterator<Item = &mut u32> {
        let scalars = [
            &mut self.observed_ms,
            &mut self.measured_ms,
            &mut self.cpu_ms,
            &mut self.throttled_ms,
            &mut self.peak_memory_kib,
            &mut self.peak_disk_mib,
            &mut self.restarts,
            &mut self.oom_kills,
            &mut self.down_ms,
            &mut self.failing_steps,
            &mut self.slow_steps,
            &mut self.counts.requests,
            &mut self.counts.errors,
        ];
        scalars.into_iter().chain(&mut self.counts.latency)
    }
}

pub(super) fn slow_requests(counts: &Counts) -> u32 {
    counts.latency[FIRST_SLOW_BUCKET..].iter().copied().fold(0, u32::saturating_add)
}

impl From<[u32; WORDS]> for Point {
    fn from(words: [u32; WORDS]) -> Self {
        let mut point = Self::default();
        point.words_mut().zip(words).for_each(|(field, word)| *field = word);
        point
    }
}

impl From<Point> for [u32; WORDS] {
    fn from(mut point: Point) -> Self {
        let mut words = [0; WORDS];
        words.iter_mut().zip(point.words_mut()).for_each(|(word, field)| *word = *field);
        words
    }
}
