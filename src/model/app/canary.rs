//! Types for running releases side by side: traffic and instance shares, canary criteria and
//! verdicts. docs/design/0009 describes the deployment stages.

use crate::ids::ReleaseNumber;
use crate::routes::counted::Counted;
use crate::syntax::quantity::Span;
use crate::time::Timestamp;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Relative weights by release; never 0.
pub type Weights = BTreeMap<ReleaseNumber, u32>;

/// How an app's requests are divided between its releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Split {
    /// The desired weights.
    pub wanted: Weights,
    /// The weights that proxies use. Switches to `wanted` in one step, once the required instances are ready.
    pub live: Weights,
    /// When more than one release first had a share.
    pub since: Option<Timestamp>,
}

impl Split {
    pub fn has_settled(&self) -> bool {
        self.live == self.wanted
    }

    /// Whether the release's share is to increase. Its instances start before the traffic shifts.
    pub fn grows(&self, release: ReleaseNumber) -> bool {
        let part = |weights: &Weights| {
            let sum = weights.values().map(|weight| u128::from(*weight)).sum::<u128>().max(1);
            (u128::from(weights.get(&release).copied().unwrap_or(0)), sum)
        };
        let ((live, live_sum), (wanted, wanted_sum)) = (part(&self.live), part(&self.wanted));
        wanted * live_sum > live * wanted_sum
    }

    /// The release's share of `count` instances: enough for both the live and the desired weights.
    pub fn slots(&self, release: ReleaseNumber, count: u32) -> u32 {
        let of = |weights| slots(count, weights).get(&release).copied().unwrap_or(0);
        of(&self.live).max(of(&self.wanted))
    }
}

/// Divides `count` instances by largest remainder, giving each release at least one. The total exceeds
/// `count` if there are more releases than that.
pub fn slots(count: u32, weights: &Weights) -> Weights {
    let sum: u64 = weights.values().map(|weight| u64::from(*weight)).sum();
    if count == 0 || sum == 0 {
        return Weights::new();
    }

    let exact = |weight: &u32| u64::from(count) * u64::from(*weight);
    let mut slots: Weights = weights.iter().map(|(r, weight)| (*r, (exact(weight) / sum) as u32)).collect();
    let mut by_remainder: Vec<_> = weights.iter().map(|(r, w)| (Reverse(exact(w) % sum), *r)).collect();
    by_remainder.sort_unstable();

    let left = count - slots.values().sum::<u32>();
    for (_, release) in by_remainder.into_iter().take(left as usize) {
        *slots.entry(release).or_default() += 1;
    }

    let without: Vec<ReleaseNumber> = slots.iter().filter(|(_, n)| **n == 0).map(|(r, _)| *r).collect();
    for release in without {
        // Take from the release with the most instances; on a tie, from the older one.
        let most = slots.iter().max_by_key(|(release, n)| (**n, Reverse(**release))).map(|(r, n)| (*r, *n));
        if let Some((most, n)) = most.filter(|(_, n)| *n > 1) {
            slots.insert(most, n - 1);
        }
        slots.insert(release, 1);
    }

    slots
}

/// `[deploy] canary`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Canary {
    /// The percentage of requests, 1 to 99.
    pub weight: u32,
    /// All must hold.
    pub judge: Vec<Condition>,
    /// How long the canary is observed once it is ready.
    pub window: Duration,
    /// The minimum number of responses from the new release for a verdict.
    pub min_requests: u64,
    /// Clients stay with the release that first served them.
    pub sticky: bool,
}

impl Default for Canary {
    fn default() -> Self {
        Self {
            weight: 5,
            judge: vec![Condition::Errors { below_ppm: 10_000 }],
            window: Duration::from_secs(120),
            min_requests: 50,
            sticky: true,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// `errors < 1%`: 5xx responses and unanswered requests, in parts per million.
    Errors { below_ppm: u32 },
    /// `p95 < 500ms`: the time to the response headers.
    Latency { percentile: u32, below: Duration },
}

/// As a manifest spells it.
impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Condition::Errors { below_ppm } => {
                let text = format!("{}.{:04}", below_ppm / 10_000, below_ppm % 10_000);
                write!(f, "errors < {}%", text.trim_end_matches('0').trim_end_matches('.'))
            }
            Condition::Latency { percentile, below } => write!(f, "p{percentile} < {}", Span(*below)),
        }
    }
}

/// The verdict of canary analysis, with its evidence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    pub passed: bool,
    /// A human-readable explanation.
    pub reason: String,
    /// `old` and `new` cover the same period, summed over all nodes.
    pub old: Counted,
    pub new: Counted,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn weights(all: &[(u64, u32)]) -> Weights {
        all.iter().map(|(release, weight)| (ReleaseNumber(*release), *weight)).collect()
    }

    #[test]
    fn instances_are_split_by_traffic_weight() {
        for (count, requested, expected) in [
            (10, &[(12, 90), (13, 10)][..], &[(12, 9), (13, 1)][..]),
            (10, &[(12, 95), (13, 5)], &[(12, 9), (13, 1)]),
            (3, &[(12, 99), (13, 1)], &[(12, 2), (13, 1)]),
            (1, &[(12, 99), (13, 1)], &[(12, 1), (13, 1)]),
            (7, &[(1, 1), (2, 1), (3, 1)], &[(1, 3), (2, 2), (3, 2)]),
            (5, &[(1, 1)], &[(1, 5)]),
            (0, &[(1, 1), (2, 5)], &[]),
        ] {
            assert_eq!(slots(count, &weights(requested)), weights(expected), "{count} by {requested:?}");
        }
    }

    #[test]
    fn old_release_keeps_its_instances_until_the_canary_is_ready() {
        let (live, wanted) = (weights(&[(12, 1)]), weights(&[(12, 70), (13, 30)]));
        let split = Split { wanted, live, since: None };
        assert_eq!((split.slots(ReleaseNumber(12), 10), split.slots(ReleaseNumber(13), 10)), (10, 3));
        assert_eq!((split.grows(ReleaseNumber(12)), split.grows(ReleaseNumber(13))), (false, true));
    }

    proptest! {
        #[test]
        fn every_release_gets_an_instance_and_the_total_is_preserved(
            count in 1u32..2000,
            asked in proptest::collection::btree_map((1u64..9).prop_map(ReleaseNumber), 1u32.., 1..6),
        ) {
            let slots = slots(count, &asked);
            prop_assert_eq!(slots.len(), asked.len());
            prop_assert!(slots.values().all(|n| *n > 0));
            prop_assert_eq!(slots.values().sum::<u32>(), count.max(asked.len() as u32));
        }
    }
}
