//! Protobuf conversions for canaries, verdicts and traffic splits.

use super::{Error, list, millis, ms, required, timestamp};
use crate::v1;
use nodectl_model::app::Stage;
use nodectl_model::app::canary::{Canary, Condition, Judgement, Split, Weights};
use nodectl_model::ids::ReleaseNumber;
use nodectl_model::routes::counted::{Counted, LATENCY_BUCKETS, Sums};
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) fn weights_to_wire(weights: &Weights) -> BTreeMap<u64, u32> {
    weights.iter().map(|(release, weight)| (release.0, *weight)).collect()
}

pub(super) fn weights_from_wire(weights: BTreeMap<u64, u32>) -> Weights {
    weights.into_iter().map(|(release, weight)| (ReleaseNumber(release), weight)).collect()
}

impl From<&Split> for v1::Split {
    fn from(split: &Split) -> Self {
        v1::Split {
            wanted: weights_to_wire(&split.wanted),
            live: weights_to_wire(&split.live),
            since_ms: split.since.map(ms),
        }
    }
}

impl From<v1::Split> for Split {
    fn from(split: v1::Split) -> Self {
        Split {
            wanted: weights_from_wire(split.wanted),
            live: weights_from_wire(split.live),
            since: split.since_ms.map(timestamp),
        }
    }
}

impl From<&Canary> for v1::Canary {
    fn from(canary: &Canary) -> Self {
        v1::Canary {
            weight: canary.weight,
            judge: canary.judge.iter().map(Into::into).collect(),
            window_ms: millis(canary.window),
            min_requests: canary.min_requests,
            sticky: canary.sticky,
        }
    }
}

impl TryFrom<v1::Canary> for Canary {
    type Error = Error;
    fn try_from(canary: v1::Canary) -> Result<Self, Error> {
        Ok(Canary {
            weight: canary.weight,
            judge: list(canary.judge, "judge")?,
            window: Duration::from_millis(canary.window_ms),
            min_requests: canary.min_requests,
            sticky: canary.sticky,
        })
    }
}

impl From<&Condition> for v1::Condition {
    fn from(condition: &Condition) -> Self {
        let condition = match condition {
            Condition::Errors { below_ppm } => v1::condition::Condition::ErrorsPpm(*below_ppm),
            Condition::Latency { percentile, below } => {
                let (percentile, below_ms) = (*percentile, millis(*below));
                v1::condition::Condition::Latency(v1::LatencyCondition { percentile, below_ms })
            }
        };
        v1::Condition { condition: Some(condition) }
    }
}

impl TryFrom<v1::Condition> for Condition {
    type Error = Error;
    fn try_from(wire: v1::Condition) -> Result<Self, Error> {
        match wire.condition {
            Some(v1::condition::Condition::ErrorsPpm(below_ppm)) => Ok(Condition::Errors { below_ppm }),
            Some(v1::condition::Condition::Latency(latency)) => Ok(Condition::Latency {
                percentile: latency.percentile,
                below: Duration::from_millis(latency.below_ms),
            }),
            None => Err(Error::unknown("condition", "is of an unknown kind")),
        }
    }
}

impl From<&Judgement> for v1::Judgement {
    fn from(judgement: &Judgement) -> Self {
        v1::Judgement {
            passed: judgement.passed,
            reason: judgement.reason.clone(),
            old: Some(judgement.old.into()),
            new: Some(judgement.new.into()),
        }
    }
}

impl TryFrom<v1::Judgement> for Judgement {
    type Error = Error;
    fn try_from(judgement: v1::Judgement) -> Result<Self, Error> {
        Ok(Judgement {
            passed: judgement.passed,
            reason: judgement.reason,
            old: required(judgement.old, "old")?,
            new: required(judgement.new, "new")?,
        })
    }
}

impl From<Counted> for v1::Counted {
    fn from(counted: Counted) -> Self {
        let Counted { requests, errors, latency, waiting } = counted;
        v1::Counted { requests, errors, latency: latency.to_vec(), waiting }
    }
}

impl TryFrom<v1::Counted> for Counted {
    type Error = Error;
    fn try_from(counted: v1::Counted) -> Result<Self, Error> {
        let v1::Counted { requests, errors, latency, waiting } = counted;
        let latency: [u64; LATENCY_BUCKETS] =
            latency.try_into().map_err(|_| Error::unknown("latency", "has other buckets"))?;
        Ok(Counted { requests, errors, latency, waiting })
    }
}

pub fn sums_to_wire(sums: &Sums) -> Vec<v1::ReleaseCounts> {
    let counts = sums.iter().map(|((app, release), counted)| v1::ReleaseCounts {
        app: Some(app.into()),
        release: release.0,
        counted: Some((*counted).into()),
    });
    counts.collect()
}

/// # Errors
/// A name is none, or they are in other buckets.
pub fn sums_from_wire(wire: Vec<v1::ReleaseCounts>) -> Result<Sums, Error> {
    let read = |counts: v1::ReleaseCounts| {
        let key = (required(counts.app, "app")?, ReleaseNumber(counts.release));
        Ok((key, required(counts.counted, "counted")?))
    };
    wire.into_iter().map(read).collect()
}

impl From<Stage> for v1::Stage {
    fn from(stage: Stage) -> Self {
        match stage {
            Stage::Preparing => v1::Stage::Preparing,
            Stage::Trial => v1::Stage::Trial,
            Stage::Rollout => v1::Stage::Rollout,
        }
    }
}

impl From<v1::Stage> for Stage {
    fn from(stage: v1::Stage) -> Self {
        match stage {
            v1::Stage::Preparing => Stage::Preparing,
            v1::Stage::Trial => Stage::Trial,
            v1::Stage::Rollout => Stage::Rollout,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, TenantName};

    #[test]
    fn request_counts_round_trip_and_wrong_bucket_count_is_rejected() {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        let mut counted = Counted { requests: 9, errors: 2, ..Counted::default() };
        counted.latency[LATENCY_BUCKETS - 1] = 7;
        let sums =
            Sums::from([((app.clone(), ReleaseNumber(3)), counted), ((app, ReleaseNumber(4)), counted)]);
        let mut wire = sums_to_wire(&sums);
        assert_eq!(sums_from_wire(wire.clone()).unwrap(), sums);
        wire[0].counted.as_mut().unwrap().latency.pop();
        assert!(sums_from_wire(wire).is_err());
    }
}
