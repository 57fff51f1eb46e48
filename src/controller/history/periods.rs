//! Decides which steps of a timeline were bad, and joins them into the periods of incidents. Pure.

use super::incidents::Timeline;
use super::journal::NODE_RESTART;
use super::marks::{Mark, Weight};
use super::{Point, baseline};
use crate::usage::recent::REJECTING_REQUESTS_MIN;
use nodectl_model::app::alert::ERROR_RATIO;
use std::collections::{BTreeMap, BTreeSet};

/// A shorter time without an instance is an ordinary start, during which requests wait.
pub(super) const DOWN_MS_MIN: u32 = 3000;
/// The requests that consecutive steps need to count as slower than usual.
const SLOWER_REQUESTS_MIN: u32 = 10;
/// The slow requests that an incident needs if it has no other symptom.
const SLOW_REQUESTS_MIN: u32 = 3;
/// Rejections that begin later than this after a deploy are not attributed to it.
const AFTER_DEPLOY_MS: u64 = 5 * 60_000;
/// Bad steps that are at most this far apart form one incident.
const JOIN_MS: u64 = 30_000;
/// The same for failing or slow steps with no request between them, since nothing shows that the app had recovered.
const QUIET_JOIN_MS: u64 = 30 * 60_000;
/// The same for the failed runs of one job, which may be hourly.
const JOB_JOIN_MS: u64 = 65 * 60_000;
/// An alert that fires for longer than this after an incident is an incident of its own.
const ALERT_LAG_MS: u64 = 120_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Symptom {
    Down,
    Failing,
    Rejecting,
    Slow,
    Crashed,
    // Only events show the others.
    Degraded,
    Blocked,
    DeployFailed,
    LogErrors,
    JobFailed,
    CertificateExpired,
    Unrouted,
    Alert,
}

/// Whole steps.
pub(super) struct Period {
    pub from_ms: u64,
    pub until_ms: u64,
    pub symptoms: BTreeSet<Symptom>,
    /// The time for which no server recorded, and in which the app's instances were lost.
    pub blackout_ms: u64,
    /// The summary of an incident that only events show.
    pub reported: Option<String>,
    /// The event that this summary quotes.
    pub headline: Option<Mark>,
}

/// A point after the start of its step.
type Step<'a> = (u64, &'a Point);

impl Symptom {
    pub fn name(self) -> &'static str {
        match self {
            Self::Down => "down",
            Self::Failing => "failing",
            Self::Rejecting => "rejecting",
            Self::Slow => "slow",
            Self::Crashed => "crashed",
            Self::Degraded => "degraded",
            Self::Blocked => "blocked",
            Self::LogErrors => "log-errors",
            Self::DeployFailed => "deploy-failed",
            Self::JobFailed => "job-failed",
            Self::CertificateExpired => "certificate-expired",
            Self::Unrouted => "unrouted",
            Self::Alert => "alert",
        }
    }

    pub fn needs_requests(self) -> bool {
        matches!(self, Self::Failing | Self::Rejecting | Self::Slow)
    }
}

impl Timeline<'_> {
    /// Oldest first. `usual_p95_ms` is by step.
    pub(super) fn bad_periods(&self, usual_p95_ms: &BTreeMap<u64, f64>) -> Vec<Period> {
        let mut found: Vec<Period> = self.steps().flat_map(|step| self.symptoms_of(step)).collect();
        found.extend(self.slower_steps(usual_p95_ms).map(|at_ms| self.period(at_ms, Symptom::Slow)));
        found.extend(self.rejecting_steps().map(|at_ms| self.period(at_ms, Symptom::Rejecting)));
        let restarts = self.marks.iter().filter(|mark| mark.kind == NODE_RESTART);
        found.extend(restarts.filter_map(|mark| self.blackout_before(mark.at_ms)));

        found.retain(|period| period.until_ms > self.range.from_ms && period.from_ms < self.range.until_ms);
        found.sort_by_key(|period| period.from_ms);
        let joined = join(found, |earlier, later| later.from_ms <= earlier.until_ms + JOIN_MS);
        let mut periods = join(joined, |earlier, later| self.continues_unseen(earlier, later));
        periods.retain(|period| {
            period.symptoms.iter().any(|symptom| *symptom != Symptom::Slow)
                || self.has_enough_slow_requests(period, usual_p95_ms)
        });
        periods
    }

    /// One or two slow requests may be exports or cold caches, whatever their share of a quiet step.
    fn has_enough_slow_requests(&self, period: &Period, usual_p95_ms: &BTreeMap<u64, f64>) -> bool {
        let mut points = self.points.range(period.from_ms..period.until_ms).map(|(_, point)| point);
        let total = Point::sum(points.clone());
        // A step that is slow without a slow request had several that were still waiting.
        let has_stalled = points.any(|point| point.slow_steps > point.slow_requests());

        let faster = total.requests().saturating_sub(SLOW_REQUESTS_MIN);
        let quantile = (f64::from(faster) + 0.5) / f64::from(total.requests());
        let usual_ms = usual_p95_ms.range(period.from_ms..period.until_ms).next().map(|(_, ms)| *ms);
        let is_slower = total.requests() >= SLOW_REQUESTS_MIN
            && total
                .counts
                .latency_ms(quantile)
                .zip(usual_ms)
                .is_some_and(|(own_ms, usual_ms)| baseline::is_slower(own_ms, usual_ms));

        total.slow_requests() >= SLOW_REQUESTS_MIN || has_stalled || is_slower
    }

    /// Adds the incidents that only events show, unless those events are part of another incident.
    pub(super) fn add_reported_periods(&self, periods: &mut Vec<Period>) {
        let mut groups = BTreeMap::<(Symptom, &str, Option<&str>), Vec<&Mark>>::new();
        for mark in self.marks {
            let is_in_range = mark.until_ms >= self.range.from_ms && mark.at_ms <= self.range.until_ms;
            if let Some(symptom) = mark.symptom.filter(|_| is_in_range && !self.is_leftover(mark, periods)) {
                groups.entry((symptom, mark.target.as_str(), mark.rule())).or_default().push(mark);
            }
        }

        let measured = periods.len();
        for ((symptom, ..), marks) in groups {
            let join_ms = if symptom == Symptom::JobFailed { JOB_JOIN_MS } else { JOIN_MS };
            for run in
                marks.chunk_by(|earlier, later| later.at_ms <= earlier.until_ms.saturating_add(join_ms))
            {
                let is_listed = |mark: &&Mark| {
                    let onset = Mark { until_ms: mark.at_ms.max(self.range.from_ms), ..Mark::clone(mark) };
                    periods.iter().enumerate().any(|(index, period)| {
                        let has = |symptom| period.symptoms.contains(&symptom);
                        let quotes_logs =
                            has(Symptom::Degraded) || has(Symptom::Blocked) || has(Symptom::DeployFailed);
                        let is_related = index < measured
                            || (symptom == Symptom::LogErrors && quotes_logs)
                            || (period.symptoms.contains(&Symptom::Degraded)
                                && matches!(symptom, Symptom::Degraded | Symptom::Alert)
                                && mark.from_ms <= period.from_ms + self.step_ms + JOIN_MS);
                        let is_outlasted = matches!(symptom, Symptom::Alert | Symptom::LogErrors)
                            && mark.until_ms.min(self.range.until_ms) > period.until_ms + ALERT_LAG_MS;
                        let belongs = match mark.weight {
                            // It repeats another incident, and stays on as a reminder of it.
                            Weight::Routine => !period.symptoms.contains(&Symptom::Alert),
                            // With its output, it is an incident of its own, and may still be a cause of the next.
                            _ if symptom == Symptom::DeployFailed && mark.at_ms < period.from_ms => false,
                            _ => is_related && !is_outlasted,
                        };
                        belongs && self.coincides(&onset, period)
                    })
                };
                if matches!(symptom, Symptom::CertificateExpired | Symptom::Unrouted)
                    || !run.iter().all(is_listed)
                {
                    periods.push(self.reported_period(symptom, run));
                }
            }
        }
    }

    /// Whether it is an alert that repeats an incident from before the range, or one of the `measured` ones. Without
    /// metrics, the alert is the only sign of a problem.
    fn is_leftover(&self, mark: &Mark, measured: &[Period]) -> bool {
        let follows_errors = || {
            measured
                .iter()
                .any(|period| period.symptoms.contains(&Symptom::Failing) && period.from_ms <= mark.at_ms)
        };
        match mark.rule().filter(|_| mark.weight == Weight::Routine && self.steps().next().is_some()) {
            Some(ERROR_RATIO) => mark.from_ms < self.range.from_ms || follows_errors(),
            Some(_) => mark.at_ms < self.range.from_ms,
            None => false,
        }
    }

    /// `marks` is not empty.
    fn reported_period(&self, symptom: Symptom, marks: &[&Mark]) -> Period {
        let first = marks[0];
        let summary = match marks.len() {
            1 => first.message.clone(),
            count => format!("{} (the first of {count} such events)", first.message),
        };
        let last_ms = marks.iter().map(|mark| mark.until_ms).fold(0, u64::max).min(self.range.until_ms);
        Period {
            until_ms: self.start_of(last_ms) + self.step_ms,
            reported: Some(summary),
            headline: Some(first.clone()),
            ..self.period(self.start_of(first.at_ms.max(self.range.from_ms)), symptom)
        }
    }

    /// The symptoms that a step shows by itself.
    fn symptoms_of(&self, (at_ms, point): Step<'_>) -> Vec<Period> {
        let symptoms = [
            (Symptom::Down, point.down_ms >= DOWN_MS_MIN),
            (Symptom::Failing, point.failing_steps > 0),
            (Symptom::Slow, point.slow_steps > 0),
            (Symptom::Crashed, point.restarts > 0 || point.oom_kills > 0),
        ];
        let from_ms = match u64::from(point.slow_since_s) * 1000 {
            0 => at_ms,
            since_ms => self.start_of(since_ms.max(self.range.from_ms)).min(at_ms),
        };

        let shown = symptoms.into_iter().filter(|(_, applies)| *applies);
        shown.map(|(symptom, _)| Period { from_ms, ..self.period(at_ms, symptom) }).collect()
    }

    fn slower_steps(&self, usual_p95_ms: &BTreeMap<u64, f64>) -> impl Iterator<Item = u64> {
        let runs = self.runs(SLOWER_REQUESTS_MIN, |(at_ms, point)| {
            let latencies = point.p95_ms().zip(usual_p95_ms.get(&at_ms));
            latencies.is_some_and(|(own_ms, usual_ms)| baseline::is_slower(own_ms, *usual_ms))
        });
        runs.into_iter().flatten()
    }

    /// Scanners and signed-out clients get 404 and 401 from a healthy app, so a status other than 400, 413 and 429 needs more
    /// evidence.
    fn rejecting_steps(&self) -> impl Iterator<Item = u64> {
        let mut runs =
            self.runs(REJECTING_REQUESTS_MIN, |(_, point)| point.counts.rejected >= point.requests());
        runs.retain(|run| self.is_tied_to_changes(run[0], run[run.len() - 1]));
        runs.extend(self.runs(REJECTING_REQUESTS_MIN, |(_, point)| point.counts.is_rejecting()));
        runs.into_iter().flatten()
    }

    /// Whether the app served requests until a deploy before the first step, and not again without another deploy.
    fn is_tied_to_changes(&self, first_ms: u64, last_ms: u64) -> bool {
        let served =
            |(at_ms, point): (&u64, &Point)| (point.requests() > point.counts.rejected).then_some(*at_ms);
        let deploys = |from_ms: u64, last_ms: u64| {
            let times = self.marks.iter().filter(|mark| mark.kind == "deploy").map(|mark| mark.at_ms);
            times.filter(move |at_ms| (from_ms..last_ms + self.step_ms).contains(at_ms))
        };
        let served_before = |at_ms: u64| self.points.range(..self.start_of(at_ms)).rev().find_map(served);

        let earliest_ms = first_ms.saturating_sub(AFTER_DEPLOY_MS);
        let began_with_deploy = served_before(first_ms).is_some_and(|served_ms| {
            deploys(served_ms.max(earliest_ms), first_ms).any(|at_ms| served_before(at_ms).is_some())
        });
        let recovered_ms = self.points.range(last_ms..).find_map(served);
        began_with_deploy && recovered_ms.is_none_or(|at_ms| deploys(last_ms, at_ms).next().is_some())
    }

    /// The runs of consecutive bad steps that have enough requests together. Idle steps do not end a run.
    fn runs(&self, requests_min: u32, is_bad: impl Fn(Step<'_>) -> bool) -> Vec<Vec<u64>> {
        let steps = self.points.iter().map(|(at_ms, point)| (*at_ms, point));
        let steps: Vec<Step<'_>> = steps.filter(|(_, point)| point.requests() > 0).collect();
        steps
            .split(|step| !is_bad(*step))
            .flat_map(|run| {
                run.chunk_by(|(earlier_ms, _), (later_ms, _)| later_ms - earlier_ms <= QUIET_JOIN_MS)
            })
            .filter(|run| {
                run.iter().map(|(_, point)| point.requests()).fold(0, u32::saturating_add) >= requests_min
            })
            .map(|run| run.iter().map(|(at_ms, _)| *at_ms).collect())
            .collect()
    }

    /// The unrecorded time before a server started. There is none if another server recorded meanwhile.
    fn blackout_before(&self, started_ms: u64) -> Option<Period> {
        let start_ms = self.start_of(started_ms);
        let last_recorded = self.points.range(..start_ms).next_back();
        let recorded_until_ms =
            last_recorded.map_or(0, |(at_ms, point)| at_ms + u64::from(point.observed_ms));
        let from_ms = recorded_until_ms.max(self.range.from_ms);

        let observed_ms = self.points.get(&start_ms).map_or(0, |point| u64::from(point.observed_ms));
        let end_ms = (start_ms + self.step_ms).min(self.range.until_ms);
        let blackout_ms = end_ms.saturating_sub(observed_ms).min(started_ms).saturating_sub(from_ms);
        (blackout_ms >= u64::from(DOWN_MS_MIN)).then(|| Period {
            from_ms: self.start_of(from_ms),
            blackout_ms,
            ..self.period(start_ms, Symptom::Down)
        })
    }

    /// Whether two periods share a symptom that only requests can show, and there were none between them.
    fn continues_unseen(&self, earlier: &Period, later: &Period) -> bool {
        let mut shared = earlier.symptoms.intersection(&later.symptoms);
        shared.any(|symptom| symptom.needs_requests())
            && later.from_ms <= earlier.until_ms + QUIET_JOIN_MS
            && self.points.range(earlier.until_ms..later.from_ms).all(|(_, point)| point.requests() == 0)
    }

    fn period(&self, from_ms: u64, symptom: Symptom) -> Period {
        Period {
            from_ms,
            until_ms: from_ms + self.step_ms,
            symptoms: [symptom].into(),
            blackout_ms: 0,
            reported: None,
            headline: None,
        }
    }

    fn start_of(&self, at_ms: u64) -> u64 {
        at_ms - at_ms % self.step_ms
    }
}

/// Merges each period into the one before it, if they belong together.
fn join(periods: Vec<Period>, belong_together: impl Fn(&Period, &Period) -> bool) -> Vec<Period> {
    let mut joined = Vec::<Period>::new();
    for period in periods {
        match joined.last_mut().filter(|last| belong_together(last, &period)) {
            Some(last) => {
                last.until_ms = last.until_ms.max(period.until_ms);
                last.symptoms.extend(period.symptoms);
                // Each server notes the same blackout.
                last.blackout_ms = last.blackout_ms.max(period.blackout_ms);
            }
            None => joined.push(period),
        }
    }
    joined
}
