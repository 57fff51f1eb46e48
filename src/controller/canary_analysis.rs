//! Canary analysis: compares a canary's counters with the serving release's over the same window,
//! against the configured thresholds. Pure. [`Counts`] supplies the data and the scheduler acts on
//! the verdict.
//!
//! Every condition is a limit on the fraction of bad responses. For `errors < 1%`, errors are bad and 1 % is
//! allowed. For `p95 < 500ms`, slower responses are bad and 5 % is allowed.

use crate::usage::FineHistogram;
use nodectl_model::ClusterState;
use nodectl_model::app::canary::{Canary, Condition, Judgement};
use nodectl_model::command::{Change, ChangeKind, Expect};
use nodectl_model::ids::{AppKey, ReleaseNumber};
use nodectl_model::routes::account::FINE_BOUNDS_US;
use nodectl_model::routes::counted::{Counted, LATENCY_BOUNDS_US};
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The proxy counters of all nodes, as reported to the leader.
pub trait Counts: Send + Sync {
    /// The counters of one release since `since` or since this server became leader, whichever is later. Two
    /// releases queried together cover the same period.
    fn window(&self, app: &AppKey, release: ReleaseNumber, since: Timestamp) -> Counted;

    /// The latencies of the same window by index into [`FINE_BOUNDS_US`], as far as they are known.
    fn fine_latency(&self, _: &AppKey, _: ReleaseNumber, _: Timestamp) -> BTreeMap<usize, u32> {
        BTreeMap::new()
    }
}

/// A source without metrics: no canary passes or fails, so each waits for an operator.
#[derive(Clone, Copy, Debug, Default)]
pub struct Uncounted;

impl Counts for Uncounted {
    fn window(&self, _: &AppKey, _: ReleaseNumber, _: Timestamp) -> Counted {
        Counted::default()
    }
}

/// Returns the verdict on `new`, if there is one yet. It fails as soon as the evidence is significant, and
/// passes once `looked` reaches the analysis window. Both need at least `min_requests` requests.
pub fn judge(canary: &Canary, old: &Counted, new: &Counted, looked: Duration) -> Option<Judgement> {
    judge_samples(canary, &Sample::new(old, &BTreeMap::new()), &Sample::new(new, &BTreeMap::new()), looked)
}

fn judge_samples(canary: &Canary, old: &Sample, new: &Sample, looked: Duration) -> Option<Judgement> {
    let wanted = canary.min_requests.max(1);
    // Requests that are still waiting can fail a canary, but never pass it.
    let has_answered = new.answered >= wanted;
    if new.counted.requests < wanted {
        return None;
    }

    let is_over = looked >= canary.window;
    let is_broken = |condition: &&Condition| {
        let (old, new, allowed) = (Part::of(condition, old), Part::of(condition, new), allowed(condition));
        // A failure that affects both releases is not the canary's fault.
        let is_worse = new.surely() > old.rate();
        let is_bad = new.rate() >= allowed && (is_worse || old.rate() < allowed);
        if is_over { is_bad } else { is_worse && new.surely() > allowed }
    };
    let broken: Vec<&Condition> = canary.judge.iter().filter(is_broken).collect();
    if broken.is_empty() && !(is_over && has_answered) {
        return None;
    }

    let conditions = if broken.is_empty() { canary.judge.iter().collect() } else { broken.clone() };
    let conditions: Vec<String> =
        conditions.into_iter().map(|condition| describe_condition(condition, old, new)).collect();
    let reason =
        format!("{}; {} requests in {} s", conditions.join(", "), new.counted.requests, looked.as_secs());
    Some(Judgement { passed: broken.is_empty(), reason, old: old.counted, new: new.counted })
}

/// Analyses the app's canary and returns a new verdict as a change to propose. A canary that passed and
/// awaits manual promotion is still analysed, and can still fail.
pub fn look(state: &ClusterState, key: &AppKey, counts: &dyn Counts, now: Timestamp) -> Option<Change> {
    let app = state.app(key)?;
    let deployment = state.deployments.get(&(key.clone(), app.deployment?))?;
    let (release, previous) = (deployment.release, deployment.previous?);
    let since = app.split.as_ref()?.since?;
    let canary = state.release(key, release)?.spec.deploy.canary.clone().unwrap_or_default();
    let sample =
        |number| Sample::new(&counts.window(key, number, since), &counts.fine_latency(key, number, since));
    let judgement = judge_samples(&canary, &sample(previous), &sample(release), now.since(since))?;
    let has_changed = deployment.judgement.as_ref().is_none_or(|verdict| verdict.passed && !judgement.passed);
    let expects = vec![Expect::Deployment(key.clone(), deployment.id, deployment.modified)];
    let kind =
        ChangeKind::Judged { app: key.clone(), deployment: deployment.id, judgement: Box::new(judgement) };
    has_changed.then_some(Change { expects, kind })
}

/// The allowed fraction of bad responses.
fn allowed(condition: &Condition) -> f64 {
    match condition {
        Condition::Errors { below_ppm } => f64::from(*below_ppm) / 1e6,
        Condition::Latency { percentile, .. } => 1.0 - f64::from(*percentile) / 100.0,
    }
}

/// Bad and total response counts. Fractional when a threshold falls inside a histogram bucket.
struct Part {
    bad: f64,
    all: f64,
}

/// The confidence margin, in standard errors. The test repeats every second, about a hundred times per
/// canary. With three, chance fails a good release less than once in several hundred analyses.
const SURE: f64 = 3.0;

impl Part {
    fn of(condition: &Condition, sample: &Sample) -> Self {
        let counted = &sample.counted;
        match condition {
            Condition::Errors { .. } => Part { bad: counted.errors as f64, all: counted.requests as f64 },
            Condition::Latency { below, .. } => {
                Part { bad: slower(sample, *below), all: counted.latency.iter().sum::<u64>() as f64 }
            }
        }
    }

    fn rate(&self) -> f64 {
        if self.all > 0.0 { self.bad / self.all } else { 0.0 }
    }

    /// The lower bound of the Wilson interval. Unlike the normal approximation, it holds for small samples.
    fn surely(&self) -> f64 {
        if self.all <= 0.0 {
            return 0.0;
        }
        let (rate, spread) = (self.rate(), SURE * SURE / self.all);
        let middle = rate + spread / 2.0;
        let width = (spread * (rate * (1.0 - rate) + spread / 4.0)).max(0.0).sqrt();
        ((middle - width) / (1.0 + spread)).max(0.0)
    }
}

/// One release's requests in the window.
struct Sample {
    /// With the waiting requests as failures.
    counted: Counted,
    answered: u64,
    /// The latency buckets as (lower bound, upper bound, count), in microseconds. The last has no upper bound.
    buckets: Vec<(f64, Option<f64>, f64)>,
}

impl Sample {
    /// Divides each coarse bucket in the proportions of `fine`.
    fn new(reported: &Counted, fine: &BTreeMap<usize, u32>) -> Self {
        let bucket = |bounds_us: &[u64], index: usize, count: f64| {
            let from_us = index.checked_sub(1).map_or(0, |below| bounds_us[below]);
            (from_us as f64, bounds_us.get(index).map(|to_us| *to_us as f64), count)
        };

        let counted = reported.without_patience();
        let mut buckets = Vec::new();
        for (index, count) in counted.latency.into_iter().enumerate() {
            let parts = fine.range(FineHistogram::buckets_within(index));
            let known: f64 = parts.clone().map(|(_, part)| f64::from(*part)).sum();
            let has_waiting = count > reported.latency[index];
            if known > 0.0 && !has_waiting {
                let scale = count as f64 / known;
                buckets
                    .extend(parts.map(|(at, part)| bucket(&FINE_BOUNDS_US, *at, f64::from(*part) * scale)));
            } else {
                buckets.push(bucket(&LATENCY_BOUNDS_US, index, count as f64));
            }
        }
        Self { counted, answered: reported.requests, buckets }
    }
}

/// The number of responses slower than `than`, assuming a uniform distribution within each bucket.
fn slower(sample: &Sample, than: Duration) -> f64 {
    let than = than.as_micros() as f64;
    let part = |from: f64, to: Option<f64>| match to {
        _ if than <= from => 1.0,
        Some(to) if than >= to => 0.0,
        Some(to) => (to - than) / (to - from),
        // The last bucket is unbounded, so all of it counts as slower.
        None => 1.0,
    };
    sample.buckets.iter().copied().map(|(from, to, count)| count * part(from, to)).sum()
}

/// The estimated latency percentile in milliseconds, or `None` without responses.
fn quantile(sample: &Sample, percentile: u32) -> Option<f64> {
    let all: u64 = sample.counted.latency.iter().sum();
    let wanted = all as f64 * f64::from(percentile) / 100.0;
    let mut seen = 0.0;
    for (from, to, count) in sample.buckets.iter().copied() {
        if count > 0.0 && seen + count + 1e-6 >= wanted {
            let part = ((wanted - seen) / count).clamp(0.0, 1.0);
            return Some(to.map_or(from, |to| from + (to - from) * part) / 1000.0);
        }
        seen += count;
    }

    None
}

/// Formats a condition's result: `errors 4.1% (before: 0.2%), must be below 1%`.
fn describe_condition(condition: &Condition, old: &Sample, new: &Sample) -> String {
    let percent = |sample: &Sample| match sample.counted.requests {
        0 => "none seen".to_owned(),
        _ => Percent(Part::of(condition, sample).rate()).to_string(),
    };
    match condition {
        Condition::Errors { below_ppm } => {
            let asked = Percent(f64::from(*below_ppm) / 1e6);
            format!("errors {} (before: {}), must be below {asked}", percent(new), percent(old))
        }
        Condition::Latency { percentile, below } => {
            let took = |sample| {
                quantile(sample, *percentile)
                    .map_or_else(|| "none seen".to_owned(), |ms| format!("about {ms:.0} ms"))
            };
            let asked = below.as_millis();
            format!("p{percentile} {} (before: {}), must be below {asked} ms", took(new), took(old))
        }
    }
}

/// Displays a fraction as a percentage: `0.25%`, `12.5%`, `1%`.
struct Percent(f64);

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("{:.2}", self.0 * 100.0);
        write!(f, "{}%", text.trim_end_matches('0').trim_end_matches('.'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Counters in which `slow` responses took 250 to 500 ms and the others 5 to 10 ms.
    fn counted(requests: u64, errors: u64, slow: u64) -> Counted {
        let mut counted = Counted { requests, errors, ..Counted::default() };
        (counted.latency[4], counted.latency[9]) = (requests - slow, slow);
        counted
    }

    fn canary(judge: Vec<Condition>) -> Canary {
        Canary { judge, ..Canary::default() }
    }

    fn says(old: Counted, new: Counted, seconds: u64) -> Option<bool> {
        let judge = vec![
            Condition::Errors { below_ppm: 10_000 },
            Condition::Latency { percentile: 95, below: Duration::from_millis(250) },
        ];
        super::judge(&canary(judge), &old, &new, Duration::from_secs(seconds)).map(|verdict| verdict.passed)
    }

    #[test]
    fn verdict_requires_enough_evidence_or_an_elapsed_window() {
        let good = counted(10_000, 10, 20);
        for (old, new, seconds, expected, reason) in [
            (good, counted(500, 0, 0), 119, None, "good, and not looked at for long enough"),
            (good, counted(500, 0, 0), 120, Some(true), "good for as long as was asked"),
            (good, counted(49, 49, 49), 500, None, "fewer answers than were asked for"),
            (good, counted(50, 25, 0), 1, Some(false), "half of them failed"),
            (good, counted(50, 2, 0), 1, None, "two of fifty may be chance"),
            (good, counted(50, 2, 0), 120, Some(false), "and are too many in the end"),
            (good, counted(1000, 0, 200), 10, Some(false), "a fifth is slow"),
            (counted(10_000, 5000, 0), counted(500, 250, 0), 60, None, "it fails for both"),
            (counted(10_000, 5000, 0), counted(500, 250, 0), 120, Some(true), "and is not its fault"),
            (counted(10_000, 150, 0), counted(500, 250, 0), 5, Some(false), "bad before, and far worse now"),
            (counted(0, 0, 0), counted(500, 250, 0), 5, Some(false), "nothing to compare with"),
        ] {
            assert_eq!(says(old, new, seconds), expected, "{reason}");
        }
    }

    #[test]
    fn hanging_requests_count_as_errors() {
        let good = counted(10_000, 10, 0);
        let mute = Counted { waiting: 58, ..Counted::default() };
        let verdict = judge(&Canary::default(), &good, &mute, Duration::from_secs(9)).expect("it is sure");
        assert!(!verdict.passed);
        assert_eq!(verdict.reason, "errors 100% (before: 0.1%), must be below 1%; 58 requests in 9 s");

        // If both releases respond late, that is normal for the app.
        let slow = |requests| Counted { waiting: requests / 2, ..counted(requests, 0, 0) };
        assert_eq!(says(slow(10_000), slow(500), 9), None);

        let patient = vec![Condition::Latency { percentile: 95, below: Duration::from_secs(20) }];
        let verdict = judge(&canary(patient), &good, &mute, Duration::from_secs(500));
        assert_eq!(verdict, None, "it has not answered anybody");
    }

    #[test]
    fn verdict_reason_includes_the_measurements() {
        let (old, new) = (counted(10_000, 10, 0), counted(200, 50, 0));
        let verdict = judge(&Canary::default(), &old, &new, Duration::from_secs(7)).expect("it is sure");
        assert_eq!(verdict.reason, "errors 25% (before: 0.1%), must be below 1%; 200 requests in 7 s");
        assert_eq!((verdict.old, verdict.new), (old, new));

        let slow = canary(vec![Condition::Latency { percentile: 95, below: Duration::from_millis(250) }]);
        let verdict = judge(&slow, &old, &counted(200, 0, 100), Duration::from_secs(7)).expect("it is sure");
        assert_eq!(
            verdict.reason,
            "p95 about 475 ms (before: about 10 ms), must be below 250 ms; 200 requests in 7 s"
        );
    }

    #[test]
    fn latency_threshold_is_interpolated_within_a_bucket() {
        let sample = Sample::new(&counted(100, 0, 100), &BTreeMap::new());
        for (ms, expected) in [(100, 100.0), (250, 100.0), (375, 50.0), (500, 0.0), (900, 0.0)] {
            assert_eq!(slower(&sample, Duration::from_millis(ms)), expected, "{ms}");
        }
    }

    #[test]
    fn fine_buckets_decide_a_threshold_within_a_coarse_one() {
        let limit = canary(vec![Condition::Latency { percentile: 95, below: Duration::from_millis(400) }]);
        let old = Sample::new(&counted(1000, 0, 0), &BTreeMap::new());
        for (wait_us, passed, reason) in [(270_000, true, "p95 about 27"), (460_000, false, "p95 about 49")] {
            let fine = [(nodectl_model::routes::account::fine_bucket(wait_us), 190)].into();
            let new = Sample::new(&counted(200, 0, 200), &fine);
            let verdict = judge_samples(&limit, &old, &new, Duration::from_secs(120)).expect("it is over");
            assert!(verdict.passed == passed && verdict.reason.starts_with(reason), "{verdict:?}");
        }
    }

    proptest! {
        /// A canary that performs no worse than the previous release never fails.
        #[test]
        fn canary_equal_to_the_baseline_never_fails(requests in 50u64..100_000, bad in 0.0..1.0f64, seconds in 0u64..500) {
            let errors = (requests as f64 * bad) as u64;
            let both = counted(requests, errors, errors);
            prop_assert_ne!(says(both, both, seconds), Some(false));
        }

        /// More errors never turn a failing verdict into another result.
        #[test]
        fn more_errors_never_clear_a_failing_verdict(
            old in 0u64..1000,
            requests in 50u64..5000,
            errors in 0u64..5000,
            more in 0u64..5000,
            seconds in 0u64..200,
        ) {
            let old = counted(1000, old, 0);
            let (errors, worse) = (errors.min(requests), (errors + more).min(requests));
            if says(old, counted(requests, errors, 0), seconds) == Some(false) {
                prop_assert_eq!(says(old, counted(requests, worse, 0), seconds), Some(false));
            }
        }
    }
}
