//! Per-client rate limits, by the generic cell rate algorithm: one timestamp for each client and route.
//!
//! The state belongs to the process, because a client's connections land on different workers, and it has to
//! survive table changes.

use nodectl_model::routes::options::RateLimit;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};

const SHARDS: usize = 32;
/// About 115,000 clients in all, in 4 MB.
const MAX_CLIENTS_PER_SHARD: usize = 3584;

static LIMITER: LazyLock<(RandomState, [Mutex<Shard>; SHARDS])> = LazyLock::new(Default::default);

/// For each key, the time at which its whole burst is available again.
#[derive(Debug, Default)]
struct Shard(HashMap<u64, Instant>);

/// Counts one request.
///
/// # Errors
/// The client is over the limit, and has to wait this long.
pub fn take(route: u64, client: IpAddr, limit: RateLimit) -> Result<(), Duration> {
    // One IPv6 subscriber has a whole /64.
    let client = match client {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        IpAddr::V4(_) => client,
    };
    let (hasher, shards) = &*LIMITER;
    let key = hasher.hash_one((route, client, limit));
    shards[key as usize % SHARDS].lock().unwrap_or_else(PoisonError::into_inner).take(
        key,
        limit,
        Instant::now(),
    )
}

impl Shard {
    fn take(&mut self, key: u64, limit: RateLimit, now: Instant) -> Result<(), Duration> {
        if self.0.len() >= MAX_CLIENTS_PER_SHARD {
            self.evict();
        }

        let interval = Duration::from_millis(limit.period_ms) / limit.requests.max(1);
        let refilled_at = self.0.entry(key).or_insert(now);
        let debt = refilled_at.saturating_duration_since(now) + interval;
        let wait = debt.saturating_sub(interval.saturating_mul(limit.burst));
        if !wait.is_zero() {
            return Err(wait);
        }

        *refilled_at = now + debt;
        Ok(())
    }

    /// Evicts the half of the clients whose bursts are closest to refilled.
    fn evict(&mut self) {
        let mut times: Vec<Instant> = self.0.values().copied().collect();
        let median = *times.select_nth_unstable(self.0.len() / 2).1;
        self.0.retain(|_, refilled_at| *refilled_at > median);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: RateLimit = RateLimit { requests: 10, period_ms: 1000, burst: 3 };

    #[test]
    fn a_burst_is_followed_by_the_steady_rate() {
        let (mut shard, start) = (Shard::default(), Instant::now());
        let mut take = |ms| shard.take(1, LIMIT, start + Duration::from_millis(ms));
        assert_eq!([0; 4].map(&mut take), [Ok(()), Ok(()), Ok(()), Err(Duration::from_millis(100))]);
        assert_eq!((1..=1000).filter(|ms| take(*ms).is_ok()).count(), 10);
        assert_eq!((0..10).filter(|_| take(60_000).is_ok()).count(), 3);
    }

    #[test]
    fn client_flood_does_not_grow_the_table_or_reset_a_limited_client() {
        let (mut shard, now) = (Shard::default(), Instant::now());
        while shard.take(0, LIMIT, now).is_ok() {}
        assert!((1..20_000).all(|key| shard.take(key, LIMIT, now).is_ok()));
        assert!(shard.0.len() <= MAX_CLIENTS_PER_SHARD);
        assert!(shard.take(0, LIMIT, now).is_err());
    }
}
