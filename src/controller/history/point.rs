//! The metrics of one step. Every field is a sum or a peak, so steps merge without loss, percentiles included.

use crate::usage::Counts;
use nodectl_model::routes::counted::{LATENCY_BOUNDS_US, LATENCY_BUCKETS};
use nodectl_proto::v1;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The stored size without the fields of `details.rs`, in 32-bit words. A change needs a new name for the series file.
pub(super) const WORDS: usize = 28;
/// The first latency bucket above one second.
const FIRST_SLOW_BUCKET: usize = 11;
const _: () = assert!(LATENCY_BOUNDS_US[FIRST_SLOW_BUCKET - 1] == 1_000_000 && LATENCY_BUCKETS + 13 == WORDS);

/// A step is failing from 1 % of failed requests, and slow from 5 % of slow ones.
const FAILING_ONE_IN: u32 = 100;
const SLOW_ONE_IN: u32 = 20;
/// It is also slow if this many requests waited and the app answered none. One or two may be exports.
const STALLED_MIN: u32 = 3;
/// A shorter part of a step may lack an answer by chance.
const STALLED_MS_MIN: u32 = 5000;
/// Fewer clients who gave up may just be impatient, and count only as slow requests.
const ABANDONED_MIN: u32 = 3;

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
    /// The Unix time at which the earliest of the slow requests arrived, or zero.
    pub(super) slow_since_s: u32,
}

impl Point {
    /// The point of a report that arrived at `now_ms`.
    pub(super) fn of_requests(counts: Counts, now_ms: u64) -> Self {
        let mut point = Self { counts, ..Self::default() };
        if point.slow_requests() > 0
            && let Some(slowest_ms) = counts.precise_latency_ms(1.0)
        {
            point.slow_since_s = now_ms.saturating_sub(slowest_ms as u64).div_ceil(1000) as u32;
        }
        point
    }

    /// A time in which nothing happened.
    pub(super) fn idle(observed_ms: u32) -> Self {
        Self { observed_ms, measured_ms: observed_ms, ..Self::default() }
    }

    /// A measurement of a gauge. Its series uses only the two peaks: for the value, and for one above 32 bits.
    pub(super) fn of_gauge(value: u64) -> Self {
        let narrow = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        // Any time makes it win over the empty step of a server that did not lead.
        Self {
            observed_ms: 1,
            peak_memory_kib: narrow(value),
            peak_disk_mib: narrow(value >> 20),
            ..Self::default()
        }
    }

    /// The inverse of [`Self::of_gauge`].
    pub(super) fn gauge(&self) -> u64 {
        u64::from(self.peak_memory_kib).max(u64::from(self.peak_disk_mib) << 20)
    }

    pub(super) fn sum<'a>(points: impl IntoIterator<Item = &'a Point>) -> Self {
        let mut total = Self::default();
        points.into_iter().for_each(|point| total.add(point));
        total
    }

    pub(super) fn add(&mut self, other: &Point) {
        let peak_memory_kib = self.peak_memory_kib.max(other.peak_memory_kib);
        let peak_disk_mib = self.peak_disk_mib.max(other.peak_disk_mib);
        let mut counts = self.counts;
        counts.add(&other.counts);
        for (sum, more) in self.words_mut().zip(<[u32; WORDS]>::from(*other)) {
            *sum = sum.saturating_add(more);
        }
        self.peak_memory_kib = peak_memory_kib;
        self.peak_disk_mib = peak_disk_mib;
        self.counts = counts;
        self.slow_since_s =
            [self.slow_since_s, other.slow_since_s].into_iter().filter(|s| *s > 0).min().unwrap_or(0);
    }

    pub fn requests(&self) -> u32 {
        self.counts.requests
    }

    /// The responses with a 5xx status.
    pub fn errors(&self) -> u32 {
        self.counts.errors.saturating_sub(self.counts.abandoned)
    }

    pub fn slow_requests(&self) -> u32 {
        self.counts.latency[FIRST_SLOW_BUCKET..].iter().copied().fold(0, u32::saturating_add)
    }

    pub(super) fn p95_ms(&self) -> Option<f64> {
        self.counts.latency_ms(0.95)
    }

    /// Whether anything worse than slowness happened.
    pub(super) fn has_failures(&self) -> bool {
        [self.failing_steps, self.down_ms, self.restarts, self.oom_kills, self.counts.rejected] != [0; 5]
    }

    /// Decides whether this fine step was failing or slow.
    pub(super) fn classified(self) -> Self {
        let reaches = |count: u32, one_in: u32| count > 0 && count.saturating_mul(one_in) >= self.requests();
        let failed = if self.counts.abandoned >= ABANDONED_MIN { self.counts.errors } else { self.errors() };
        let is_stalled = self.observed_ms >= STALLED_MS_MIN
            && self.counts.stalled(Duration::from_millis(self.observed_ms.into())) >= STALLED_MIN;
        let is_slow = is_stalled || reaches(self.slow_requests(), SLOW_ONE_IN);
        Self {
            failing_steps: reaches(failed, FAILING_ONE_IN).into(),
            slow_steps: is_slow.into(),
            slow_since_s: if is_slow { self.slow_since_s } else { 0 },
            ..self
        }
    }

    pub(super) fn requests_per_second(&self) -> f64 {
        f64::from(self.counts.arrivals) * 1000.0 / f64::from(self.observed_ms.max(1000))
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

impl From<[u32; WORDS]> for Point {
    fn from(words: [u32; WORDS]) -> Self {
        let mut point = Self::default();
        point.words_mut().zip(words).for_each(|(field, word)| *field = word);
        // Unless the point has details.
        point.counts.arrivals = point.counts.requests;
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
