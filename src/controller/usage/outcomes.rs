//! An hour of requests and errors for each release, by which the watch compares a release with the previous one.

use super::{Counts, INTERVAL, RETENTION, RequestTotals};
use nodectl_model::ClusterState;
use nodectl_model::app::Deployment;
use nodectl_model::ids::{AppKey, ReleaseNumber};
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// Fewer requests, or errors that began more recently, may be bad luck.
const REQUESTS_MIN: u64 = 20;
const FAILING_MIN: Duration = Duration::from_secs(10);
/// Only a watched release needs a bucket for each second.
const COARSE_BUCKET: Duration = Duration::from_secs(300);

/// The buckets of each release, oldest first.
#[derive(Debug, Default)]
pub(super) struct Outcomes(BTreeMap<(AppKey, ReleaseNumber), Vec<Bucket>>);

#[derive(Clone, Copy, Debug)]
struct Bucket {
    at: Timestamp,
    requests: u64,
    errors: u64,
}

impl Outcomes {
    pub fn add(&mut self, app: &AppKey, release: ReleaseNumber, now: Timestamp, counts: &Counts) {
        if counts.requests == 0 {
            return;
        }
        let bucket = Bucket { at: now, requests: counts.requests.into(), errors: counts.errors.into() };
        let buckets = self.0.entry((app.clone(), release)).or_default();
        if !buckets.last_mut().is_some_and(|last| last.absorb(&bucket, Duration::ZERO)) {
            buckets.push(bucket);
        }
    }

    pub fn compact(&mut self, state: &ClusterState, now: Timestamp) {
        self.0.retain(|(app, release), buckets| {
            buckets.retain(|bucket| bucket.at <= now && now.since(bucket.at) < RETENTION);
            if watched(state, app, *release, now).is_none() {
                buckets.dedup_by(|later, earlier| earlier.absorb(later, COARSE_BUCKET));
            }
            !buckets.is_empty() && state.release(app, *release).is_some()
        });
    }

    pub fn regressions(&self, state: &ClusterState, now: Timestamp) -> Vec<(AppKey, RequestTotals)> {
        let with_errors = self.0.iter().filter(|(_, buckets)| buckets.iter().any(|bucket| bucket.errors > 0));
        let regressions = with_errors.filter_map(|((app, release), buckets)| {
            let deployment = watched(state, app, *release, now)?;
            // The release may have been deployed before.
            let first = buckets.partition_point(|bucket| deployment.started_at.since(bucket.at) > INTERVAL);
            let previous = self.0.get(&(app.clone(), deployment.previous?)).map_or(&[][..], Vec::as_slice);
            Some((app.clone(), regression(previous, &buckets[first..], now)?))
        });
        regressions.collect()
    }
}

impl Bucket {
    /// Adds `later` if it began within `length`, and returns whether it did.
    fn absorb(&mut self, later: &Bucket, length: Duration) -> bool {
        let is_within = later.at.since(self.at) <= length;
        if is_within {
            self.requests += later.requests;
            self.errors += later.errors;
        }
        is_within
    }
}

fn watched<'a>(
    state: &'a ClusterState,
    app: &AppKey,
    release: ReleaseNumber,
    now: Timestamp,
) -> Option<&'a Deployment> {
    let deployment: &Deployment = state.watched_deployment(app)?;
    (deployment.is_watched(now) && state.running_release(deployment) == release).then_some(deployment)
}

/// The latest requests of `new` of which half failed, unless a tenth of the `previous` ones failed too.
fn regression(previous: &[Bucket], new: &[Bucket], now: Timestamp) -> Option<RequestTotals> {
    let previous_requests: u64 = previous.iter().map(|bucket| bucket.requests).sum();
    let previous_errors: u64 = previous.iter().map(|bucket| bucket.errors).sum();
    if previous_errors * 10 >= previous_requests.max(1) {
        return None;
    }

    let mut totals = RequestTotals::default();
    new.iter().rev().find_map(|bucket| {
        totals.requests += bucket.requests;
        totals.errors += bucket.errors;
        let has_lasted = bucket.errors > 0 && now.since(bucket.at) >= FAILING_MIN;
        (has_lasted && totals.requests >= REQUESTS_MIN && totals.errors * 2 >= totals.requests)
            .then_some(totals)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regression_needs_enough_lasting_errors_and_a_healthy_predecessor() {
        let bucket = |(second, requests, errors): (u64, u64, u64)| Bucket {
            at: Timestamp::from_unix_ms(second * 1000),
            requests,
            errors,
        };
        for (name, previous_errors, new, expected) in [
            ("half", 9, [(50, 10, 5), (59, 10, 5)], Some((20, 10))),
            ("less than half", 0, [(50, 10, 5), (59, 10, 4)], None),
            ("too few", 0, [(10, 10, 10), (59, 9, 9)], None),
            ("too brief", 0, [(10, 5, 0), (51, 90, 90)], None),
            ("after a good start", 0, [(10, 900, 0), (45, 30, 30)], Some((30, 30))),
            ("recovered", 0, [(10, 30, 30), (45, 90, 0)], None),
            ("failed before", 10, [(10, 30, 30), (59, 30, 30)], None),
        ] {
            let previous = [bucket((0, 100, previous_errors))];
            let found = regression(&previous, &new.map(bucket), Timestamp::from_unix_ms(60_000));
            assert_eq!(found.map(|totals| (totals.requests, totals.errors)), expected, "{name}");
        }
    }
}
