//! The only source of time, randomness and new IDs; other modules receive them as values.

use nodectl_model::ids::NodeId;
use nodectl_model::time::Timestamp;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{Instant, Sleep};

/// The wall clock, as a value.
pub fn now() -> Timestamp {
    // A clock before 1970 is a broken machine; zero keeps cluster time from going back.
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_unix_ms(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
}

/// Sleeps until the next multiple of `period`, which is at most that long. Loops whose periods divide each other
/// then share one wake-up of the process, where `sleep` would give each its own.
pub fn tick(period: Duration) -> Sleep {
    tokio::time::sleep_until(next_tick(period))
}

/// The end of a [`tick`] that begins now.
pub fn next_tick(period: Duration) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

    let (origin, now) = (*ORIGIN, Instant::now());
    now + until_multiple(now.saturating_duration_since(origin), period)
}

fn until_multiple(elapsed: Duration, period: Duration) -> Duration {
    let past_nanos = elapsed.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    period - Duration::from_nanos(past_nanos as u64)
}

/// A fresh random 128-bit number: cluster and node ids.
pub fn random_u128() -> u128 {
    rand::random()
}

/// A fresh random number that names something for a while.
pub fn random_u64() -> u64 {
    rand::random()
}

/// A fresh node identity.
pub fn random_node_id() -> NodeId {
    NodeId(random_u128())
}

/// Fresh random bytes: secrets and keys.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::fill(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tick_ends_at_the_next_multiple_of_its_period() {
        let ms = Duration::from_millis;
        assert_eq!([0, 1, 1249, 1250].map(|at| until_multiple(ms(at), ms(250))), [250, 249, 1, 250].map(ms));
    }
}
