//! The size of the batches in which a volume is copied.

use std::time::Duration;

/// The time that a batch may spend in the network's queues, where heartbeats and requests wait behind it.
const QUEUE_DELAY: Duration = Duration::from_millis(50);
const BATCH_BYTES_MIN: u64 = 16 << 10;
const BATCH_BYTES_MAX: u64 = 1 << 20;

/// Sizes the batches. Only one is in flight, so its size bounds the queue that the copy builds on a slow link.
#[derive(Clone)]
pub struct Pacer {
    pub batch_bytes: u64,
    /// Approximates the latency without a queue.
    fastest: Duration,
}

impl Default for Pacer {
    fn default() -> Self {
        Self { batch_bytes: BATCH_BYTES_MIN, fastest: Duration::MAX }
    }
}

impl Pacer {
    pub fn observe(&mut self, bytes: u64, elapsed: Duration) {
        self.fastest = self.fastest.min(elapsed);
        // A short batch says little about the link.
        if bytes < self.batch_bytes / 2 {
            return;
        }
        let factor = (self.fastest + QUEUE_DELAY).div_duration_f64(elapsed).min(2.0);
        self.batch_bytes = ((bytes as f64 * factor) as u64).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn largest_batch(megabits_per_second: u64, latency_ms: u64) -> u64 {
        let mut pacer = Pacer::default();
        let mut largest = 0;
        for _ in 0..100 {
            let bytes = pacer.batch_bytes;
            largest = bytes.max(largest);
            pacer.observe(bytes, Duration::from_micros(latency_ms * 1000 + bytes * 8 / megabits_per_second));
        }
        largest
    }

    #[test]
    fn batches_fill_a_fast_link_but_queue_less_than_100_ms_on_a_slow_one() {
        for latency_ms in [1, 150] {
            assert!(largest_batch(4, latency_ms) < 50_000);
            assert_eq!(largest_batch(1000, latency_ms), 1 << 20);
        }
    }
}
