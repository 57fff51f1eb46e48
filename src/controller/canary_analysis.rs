//! Canary analysis: compares a canary's counters with the serving release's over the same window,
//! against the configured thresholds. Pure. [`Counts`] supplies the data and the scheduler acts on
//! the verdict.
//!
//! Each condition is one question: is the part of bad answers below so much? Of `errors < 1%` the errors
//! are bad, and 1 % is allowed; of `p95 < 500ms` what took longer, and 5 % is.

use crate::model::ClusterState;
use crate::model::app::canary::{Canary, Condition, Judgement};
use crate::model::command::{Change, ChangeKind, Expect};
use crate::model::ids::{AppKey, ReleaseNumber};
use crate::model::routes::counted::{Counted, LATENCY_BOUNDS_US};
use crate::model::time::Timestamp;
use std::fmt;
use std::time::Duration;

/// What the proxies of all nodes have counted, as far as the leader was told.
pub trait Counts: Send + Sync {
    /// Of one release of an app, since then or since this server leads, whatever is later. Two releases
    /// that are asked about together are told of the same time.
    fn window(&self, app: &AppKey, release: ReleaseNumber, since: Timestamp) -> Counted;
}

/// No figures: nothing is condemned or acquitted, and a canary waits for a person.
#[derive(Clone, Copy, Debug, Default)]
pub struct Uncounted;

impl Counts for Uncounted {
    fn window(&self, _: &AppKey, _: ReleaseNumber, _: Timestamp) -> Counted {
        Counted::default()
    }
}

/// The verdict on `new`, once there is one. It is condemned as soon as the evidence is there, and
/// acquitted when it was `looked` at for as long as was asked; neither with fewer answers than asked for.
pub fn judge(canary: &Canary, old: &Counted, new: &Counted, looked: Duration) -> Option<Judgement> {
    let wanted = canary.min_requests.max(1);
    // Who only waits may condemn it, and never acquits it.
    let has_answered = new.requests >= wanted;
    let (old, new) = (&old.without_patience(), &new.without_patience());
    if new.requests < wanted {
        return None;
    }
    let is_over = looked >= canary.window;
    let is_broken = |condition: &&Condition| {
        let (old, new, allowed) = (Part::of(condition, old), Part::of(condition, new), allowed(condition));
        // What is down for both is not the new one's fault.
        let is_worse = new.surely() > old.rate();
        let is_bad = new.rate() >= allowed && (is_worse || old.rate() < allowed);
        if is_over { is_bad } else { is_worse && new.surely() > allowed }
    };
    let broken: Vec<&Condition> = canary.judge.iter().filter(is_broken).collect();
    if broken.is_empty() && !(is_over && has_answered) {
        return None;
    }
    let told = if broken.is_empty() { canary.judge.iter().collect() } else { broken.clone() };
    let told: Vec<String> = told.into_iter().map(|condition| tell(condition, old, new)).collect();
    let reason = format!("{}; {} requests in {} s", told.join(", "), new.requests, looked.as_secs());
    Some(Judgement { passed: broken.is_empty(), reason, old: *old, new: *new })
}

/// What the judge says of the app's release on trial now, as a change to be proposed. One that is
/// acquitted and waits for a person is still looked at: it may yet be condemned.
pub fn look(state: &ClusterState, key: &AppKey, counts: &dyn Counts, now: Timestamp) -> Option<Change> {
    let app = state.app(key)?;
    let deployment = state.deployments.get(&(key.clone(), app.deployment?))?;
    let (release, previous) = (deployment.release, deployment.previous?);
    let since = app.split.as_ref()?.since?;
    let canary = state.release(key, release)?.spec.deploy.canary.clone().unwrap_or_default();
    let (old, new) = (counts.window(key, previous, since), counts.window(key, release, since));
    let judgement = judge(&canary, &old, &new, now.since(since))?;
    let is_news = deployment.judgement.as_ref().is_none_or(|said| said.passed && !judgement.passed);
    let expects = vec![Expect::Deployment(key.clone(), deployment.id, deployment.modified)];
    let kind =
        ChangeKind::Judged { app: key.clone(), deployment: deployment.id, judgement: Box::new(judgement) };
    is_news.then_some(Change { expects, kind })
}

/// How much of all may be bad.
fn allowed(condition: &Condition) -> f64 {
    match condition {
        Condition::Errors { below_ppm } => f64::from(*below_ppm) / 1e6,
        Condition::Latency { percentile, .. } => 1.0 - f64::from(*percentile) / 100.0,
    }
}

/// Bad answers, of how many. Not whole where a bound lies within a bucket.
struct Part {
    bad: f64,
    all: f64,
}

/// Standard errors between what was seen and what is taken for sure. It is looked at again each second,
/// so that chance has a hundred tries: with three, a good release is condemned by it less than once in some
/// hundred trials.
const SURE: f64 = 3.0;

impl Part {
    fn of(condition: &Condition, counted: &Counted) -> Self {
        match condition {
            Condition::Errors { .. } => Part { bad: counted.errors as f64, all: counted.requests as f64 },
            Condition::Latency { below, .. } => {
                Part { bad: slower(counted, *below), all: counted.latency.iter().sum::<u64>() as f64 }
            }
        }
    }

    fn rate(&self) -> f64 {
        if self.all > 0.0 { self.bad / self.all } else { 0.0 }
    }

    /// The lower end of the Wilson interval: right for few answers too, where the plain one is not.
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

/// The buckets with their bounds, in microseconds; the last has no upper one.
fn buckets(counted: &Counted) -> impl Iterator<Item = (f64, Option<f64>, f64)> {
    let lower = std::iter::once(0).chain(LATENCY_BOUNDS_US);
    let upper = LATENCY_BOUNDS_US.into_iter().map(Some).chain([None]);
    let bounds = lower.zip(upper);
    bounds.zip(counted.latency).map(|((from, to), count)| (from as f64, to.map(|to| to as f64), count as f64))
}

/// Answers that took longer. Within a bucket they are taken to be spread evenly.
fn slower(counted: &Counted, than: Duration) -> f64 {
    let than = than.as_micros() as f64;
    let part = |from: f64, to: Option<f64>| match to {
        _ if than <= from => 1.0,
        Some(to) if than >= to => 0.0,
        Some(to) => (to - than) / (to - from),
        // Of what took more than the highest bound nothing better is known.
        None => 1.0,
    };
    buckets(counted).map(|(from, to, count)| count * part(from, to)).sum()
}

/// About how long that part of the answers took at most, in milliseconds; `None` without answers.
fn quantile(counted: &Counted, percentile: u32) -> Option<f64> {
    let all: u64 = counted.latency.iter().sum();
    let wanted = all as f64 * f64::from(percentile) / 100.0;
    let mut seen = 0.0;
    for (from, to, count) in buckets(counted) {
        if count > 0.0 && seen + count >= wanted {
            let part = ((wanted - seen) / count).clamp(0.0, 1.0);
            return Some(to.map_or(from, |to| from + (to - from) * part) / 1000.0);
        }
        seen += count;
    }
    None
}

/// `errors 4.1% (before: 0.2%), to be below 1%`.
fn tell(condition: &Condition, old: &Counted, new: &Counted) -> String {
    let percent = |counted: &Counted| match counted.requests {
        0 => "none seen".to_owned(),
        _ => Percent(Part::of(condition, counted).rate()).to_string(),
    };
    match condition {
        Condition::Errors { below_ppm } => {
            let asked = Percent(f64::from(*below_ppm) / 1e6);
            format!("errors {} (before: {}), must be below {asked}", percent(new), percent(old))
        }
        Condition::Latency { percentile, below } => {
            let took = |counted| {
                quantile(counted, *percentile)
                    .map_or_else(|| "none seen".to_owned(), |ms| format!("about {ms:.0} ms"))
            };
            let asked = below.as_millis();
            format!("p{percentile} {} (before: {}), must be below {asked} ms", took(new), took(old))
        }
    }
}

/// A part of one, as people write it: `0.25%`, `12.5%`, `1%`.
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

    /// So many answers, of which so many failed, and the slow ones took 400 to 500 ms; the others 5 to 10.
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
        super::judge(&canary(judge), &old, &new, Duration::from_secs(seconds)).map(|said| said.passed)
    }

    #[test]
    fn it_speaks_when_the_evidence_is_there_or_the_time_is_over() {
        let good = counted(10_000, 10, 20);
        for (old, new, seconds, expected, why) in [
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
            assert_eq!(says(old, new, seconds), expected, "{why}");
        }
    }

    #[test]
    fn who_waits_and_waits_has_had_no_answer() {
        let good = counted(10_000, 10, 0);
        let mute = Counted { waiting: 58, ..Counted::default() };
        let said = judge(&Canary::default(), &good, &mute, Duration::from_secs(9)).expect("it is sure");
        assert!(!said.passed);
        assert_eq!(said.reason, "errors 100% (before: 0.1%), must be below 1%; 58 requests in 9 s");
        // Where all answers come late, it is the app's way.
        let slow = |requests| Counted { waiting: requests / 2, ..counted(requests, 0, 0) };
        assert_eq!(says(slow(10_000), slow(500), 9), None);
        let patient = vec![Condition::Latency { percentile: 95, below: Duration::from_secs(20) }];
        let said = judge(&canary(patient), &good, &mute, Duration::from_secs(500));
        assert_eq!(said, None, "it has not answered anybody");
    }

    #[test]
    fn the_reason_has_the_numbers() {
        let (old, new) = (counted(10_000, 10, 0), counted(200, 50, 0));
        let said = judge(&Canary::default(), &old, &new, Duration::from_secs(7)).expect("it is sure");
        assert_eq!(said.reason, "errors 25% (before: 0.1%), must be below 1%; 200 requests in 7 s");
        assert_eq!((said.old, said.new), (old, new));
        let slow = canary(vec![Condition::Latency { percentile: 95, below: Duration::from_millis(250) }]);
        let said = judge(&slow, &old, &counted(200, 0, 100), Duration::from_secs(7)).expect("it is sure");
        assert_eq!(
            said.reason,
            "p95 about 475 ms (before: about 10 ms), must be below 250 ms; 200 requests in 7 s"
        );
    }

    #[test]
    fn a_bound_within_a_bucket_divides_it() {
        let counted = counted(100, 0, 100);
        for (ms, expected) in [(100, 100.0), (250, 100.0), (375, 50.0), (500, 0.0), (900, 0.0)] {
            assert_eq!(slower(&counted, Duration::from_millis(ms)), expected, "{ms}");
        }
    }

    proptest! {
        /// What does no worse than the one before is never condemned.
        #[test]
        fn an_equal_is_acquitted(requests in 50u64..100_000, bad in 0.0..1.0f64, seconds in 0u64..500) {
            let errors = (requests as f64 * bad) as u64;
            let both = counted(requests, errors, errors);
            prop_assert_ne!(says(both, both, seconds), Some(false));
        }

        /// More errors never turn a condemnation into something else.
        #[test]
        fn worse_is_not_better(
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
