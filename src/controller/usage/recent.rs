//! Decides whether an app's recent requests fail, for its alert and for its status. Pure.

use super::{Counts, RequestTotals};
use std::time::Duration;

/// The period over which the share of errors is measured.
pub(crate) const WINDOW: Duration = Duration::from_secs(120);
/// On a quiet app, the period also covers earlier errors up to this age. A monitor may call every five minutes.
pub(super) const QUIET_WINDOW: Duration = Duration::from_secs(15 * 60);
/// An app with fewer requests in the [`WINDOW`] is quiet.
pub(crate) const REQUESTS_MIN: u64 = 20;
/// On a quiet app, fewer errors in total or fewer successes in a row may be chance.
pub(super) const QUIET_EVIDENCE_MIN: u64 = 3;
/// Consecutive steps need this many requests to count as rejecting.
pub(crate) const REJECTING_REQUESTS_MIN: u32 = 5;
/// Errors have stopped once this many were expected and none came.
const MISSING_ERRORS_MIN: u64 = 5;

/// An app's requests of the last minutes. Thresholds are in hundredths of a percent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentRequests {
    pub totals: RequestTotals,
    /// The requests from the step of the last error on.
    pub latest: RequestTotals,
    pub last_error_age: Duration,
    pub successes_since_error: u64,
    pub rejections: Rejections,
}

/// The requests of the latest steps, if at least half of each step's got 400, 413 or 429.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rejections {
    pub requests: u32,
    pub rejected: u32,
}

impl Rejections {
    /// The run after one more step. An idle step does not end it.
    pub(super) fn after(self, step: &Counts) -> Self {
        if !step.is_rejecting() {
            return Self::default();
        }
        Self {
            requests: self.requests.saturating_add(step.requests),
            rejected: self.rejected.saturating_add(step.bad_requests),
        }
    }

    /// `None` for too few requests.
    pub fn describe(&self) -> Option<String> {
        let Self { requests, rejected } = *self;
        (requests >= REJECTING_REQUESTS_MIN)
            .then(|| format!("{rejected} of the last {requests} requests were rejected with 400, 413 or 429"))
    }
}

impl RecentRequests {
    /// Whether there are enough errors to tell that their share is at least `threshold`.
    pub(crate) fn reaches(&self, threshold: u32) -> bool {
        let has_evidence = self.totals.requests >= REQUESTS_MIN || self.totals.errors >= QUIET_EVIDENCE_MIN;
        has_evidence && self.totals.reaches(threshold)
    }

    /// Whether the share of errors is at least `threshold`, and later requests have not shown a recovery.
    pub fn is_failing(&self, threshold: u32) -> bool {
        let RequestTotals { requests, errors } = self.totals;
        let until_last_error = requests.saturating_sub(self.successes_since_error);
        let has_recovered = self.successes_since_error.saturating_mul(errors)
            >= until_last_error.saturating_mul(MISSING_ERRORS_MIN);
        self.reaches(threshold) && !has_recovered
    }

    pub fn describe(&self) -> String {
        let RequestTotals { requests, errors } = self.totals;
        format!("{errors} of the last {requests} requests got a 5xx status or no response")
    }
}

impl RequestTotals {
    /// Whether the share of errors is at least `threshold` hundredths of a percent.
    pub(crate) fn reaches(&self, threshold: u32) -> bool {
        self.errors > 0 && self.errors.saturating_mul(10_000) / self.requests.max(1) >= u64::from(threshold)
    }

    pub(super) fn add(&mut self, requests: u32, errors: u32) {
        self.requests += u64::from(requests);
        self.errors += u64::from(errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn app_fails_from_three_errors_until_enough_requests_succeed() {
        for (requests, errors, successes_since_error, is_failing) in [
            (0, 0, 0, false),
            (2, 2, 0, false),
            (3, 3, 0, true),
            (1000, 49, 0, false),
            (1000, 50, 20, true),
            (1000, 50, 100, false),
            (34, 30, 4, true),
            (35, 30, 5, false),
        ] {
            let totals = RequestTotals { requests, errors };
            let recent = RecentRequests { totals, successes_since_error, ..RecentRequests::default() };
            assert_eq!(recent.is_failing(500), is_failing, "{recent:?}");
        }
    }
}
