//! The requests of a period, as servers sum them from the nodes' reports for alerts, `top` and the history.

use nodectl_model::routes::account::{FINE_BOUNDS_US, FINE_BUCKETS, fine_bucket};
use nodectl_model::routes::counted::{LATENCY_BOUNDS_US, LATENCY_BUCKETS};
use nodectl_proto::v1;
use std::ops::Range;
use std::time::Duration;

/// The fields are those of [`nodectl_model::routes::account::Account`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub arrivals: u32,
    pub requests: u32,
    pub errors: u32,
    pub abandoned: u32,
    pub rejected: u32,
    pub bad_requests: u32,
    /// The requests that were still waiting after five seconds, summed over the reports of each second.
    pub waiting_seconds: u32,
    pub latency: [u32; LATENCY_BUCKETS],
    /// Lacks the requests that a version before 0.6 counted.
    pub fine_latency: FineHistogram,
}

/// Counts in the buckets of [`FINE_BOUNDS_US`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FineHistogram(pub [u32; FINE_BUCKETS]);

impl Counts {
    /// `None` if the sample has no counters.
    pub fn of(sample: &v1::TrafficSample) -> Option<Self> {
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let counted = sample.counted.as_ref()?;
        let of_older_node = v1::TrafficDetails { arrivals: counted.requests, ..Default::default() };
        let details = sample.details.as_ref().unwrap_or(&of_older_node);

        let mut fine_latency = FineHistogram::default();
        for (bucket, count) in details.fine_latency.range(..FINE_BUCKETS as u32) {
            fine_latency.0[*bucket as usize] = narrow(*count);
        }
        Some(Self {
            arrivals: narrow(details.arrivals),
            requests: narrow(counted.requests),
            errors: narrow(counted.errors),
            abandoned: narrow(details.abandoned),
            rejected: narrow(details.rejected),
            bad_requests: narrow(details.bad_requests),
            waiting_seconds: narrow(counted.waiting),
            latency: std::array::from_fn(|bucket| counted.latency.get(bucket).copied().map_or(0, narrow)),
            fine_latency,
        })
    }

    pub fn add(&mut self, more: &Counts) {
        let add = |(sum, more): (&mut u32, u32)| *sum = sum.saturating_add(more);
        let counters = [
            (&mut self.arrivals, more.arrivals),
            (&mut self.requests, more.requests),
            (&mut self.errors, more.errors),
            (&mut self.abandoned, more.abandoned),
            (&mut self.rejected, more.rejected),
            (&mut self.bad_requests, more.bad_requests),
            (&mut self.waiting_seconds, more.waiting_seconds),
        ];
        counters.into_iter().for_each(add);
        if more.requests > 0 {
            self.latency.iter_mut().zip(more.latency).for_each(add);
            self.fine_latency.0.iter_mut().zip(more.fine_latency.0).for_each(add);
        }
    }

    /// Whether at least half of the requests got 400, 413 or 429. True without requests.
    pub fn is_rejecting(&self) -> bool {
        self.bad_requests >= self.requests.div_ceil(2)
    }

    /// The average number of requests that waited during `length`, or zero if the app answered any.
    pub fn stalled(&self, length: Duration) -> u32 {
        if self.requests > self.errors {
            return 0;
        }
        (f64::from(self.waiting_seconds) / length.as_secs_f64().max(1.0)).round() as u32
    }

    /// The rates and latencies over `length`.
    pub fn metrics(&self, length: Duration) -> v1::UsageFigures {
        let rate = |count: u32| (!length.is_zero()).then(|| f64::from(count) / length.as_secs_f64());
        v1::UsageFigures {
            requests_per_second: rate(self.arrivals),
            errors_per_second: rate(self.errors),
            latency_p50_ms: self.latency_ms(0.5),
            latency_p95_ms: self.latency_ms(0.95),
            ..Default::default()
        }
    }

    /// Without fine counts, interpolates within a coarse bucket. The last has no upper bound and gives its lower one.
    pub fn latency_ms(&self, quantile: f64) -> Option<f64> {
        self.precise_latency_ms(quantile).or_else(|| {
            let (bucket, fraction) = locate(&self.latency, quantile)?;
            Some(interpolate_ms(&LATENCY_BOUNDS_US, bucket, fraction))
        })
    }

    /// The quantile to within 7 %. `None` if there are no fine counts around it.
    pub fn precise_latency_ms(&self, quantile: f64) -> Option<f64> {
        let (bucket, fraction) = locate(&self.latency, quantile)?;
        self.fine_latency.quantile_within_ms(FineHistogram::buckets_within(bucket), fraction)
    }
}

impl Default for FineHistogram {
    fn default() -> Self {
        Self([0; FINE_BUCKETS])
    }
}

impl FineHistogram {
    /// The fine buckets that make up a bucket of [`LATENCY_BOUNDS_US`].
    pub fn buckets_within(coarse: usize) -> Range<usize> {
        let end_of =
            |bucket: usize| LATENCY_BOUNDS_US.get(bucket).map_or(FINE_BUCKETS, |us| fine_bucket(*us) + 1);
        coarse.checked_sub(1).map_or(0, end_of)..end_of(coarse)
    }

    pub fn insert(&mut self, latency_ms: f64, count: u32) {
        let sum = &mut self.0[fine_bucket((latency_ms * 1000.0) as u64)];
        *sum = sum.saturating_add(count);
    }

    pub fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        self.quantile_within_ms(0..FINE_BUCKETS, quantile)
    }

    fn quantile_within_ms(&self, buckets: Range<usize>, quantile: f64) -> Option<f64> {
        let (offset, _) = locate(&self.0[buckets.clone()], quantile)?;
        Some(interpolate_ms(&FINE_BOUNDS_US, buckets.start + offset, 0.5))
    }
}

/// The bucket that holds a quantile, and the fraction of that bucket's count up to it.
fn locate(counts: &[u32], quantile: f64) -> Option<(usize, f64)> {
    let counts = counts.iter().map(|count| f64::from(*count));
    let mut rank = counts.clone().sum::<f64>() * quantile;
    for (bucket, count) in counts.enumerate() {
        // The margin keeps a rounding error from moving a whole rank into the next bucket.
        if count > 0.0 && rank <= count + 1e-6 {
            return Some((bucket, (rank / count).min(1.0)));
        }
        rank -= count;
    }
    None
}

fn interpolate_ms(bounds_us: &[u64], bucket: usize, fraction: f64) -> f64 {
    let lower_us = bucket.checked_sub(1).map_or(0, |below| bounds_us[below]);
    let upper_us = bounds_us.get(bucket).copied().unwrap_or(lower_us);
    (lower_us as f64 + (upper_us - lower_us) as f64 * fraction) / 1000.0
}
