//! Describes the periods in which an app was slow, failing or down, and the events that coincided. Pure.

use super::log_lines::quote;
use super::marks::{Mark, Weight};
use super::periods::{DOWN_MS_MIN, Period, Symptom};
use super::ranking::EVENT_MARGIN_MS;
use super::{HOUR_MS, Point, baseline};
use nodectl_model::event::Fact;
use nodectl_proto::v1;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The points should begin this long before the range, to show the usual traffic.
pub const BASELINE_MS: u64 = HOUR_MS;
/// The earlier points should cover this long, to show the usual latency.
pub const LATENCY_BASELINE_MS: u64 = 7 * 24 * HOUR_MS;
/// A p95 latency below this is never slow.
pub const NOTICEABLE_MS: f64 = 250.0;
const BUSIER_FACTOR: f64 = 2.0;
const THROTTLED_MS_MIN: u32 = 500;
pub const INCIDENTS_MAX: usize = 20;
/// The newest incidents are kept however small they are, because the overview lists this many.
const NEWEST_KEPT: usize = 5;

/// An app's history around a range.
pub struct Timeline<'a> {
    pub range: v1::TimePeriod,
    pub step_ms: u64,
    pub points: &'a BTreeMap<u64, Point>,
    /// The points before those, at any resolution.
    pub earlier_points: &'a BTreeMap<u64, Point>,
    /// Oldest first.
    pub marks: &'a [Mark],
}

/// An app's bad periods.
#[derive(Default)]
pub struct MeasuredPeriods {
    pub all: Vec<v1::TimePeriod>,
    /// Those that were not only slow, each without the slow steps that it began with.
    pub failed: Vec<v1::TimePeriod>,
}

impl Timeline<'_> {
    /// The incidents have no paths yet.
    pub fn report(&self) -> v1::IncidentsReply {
        let usual_p95_ms = baseline::usual_p95_ms(self.earlier_points.iter().chain(self.points));
        let mut periods = self.bad_periods(&usual_p95_ms);
        self.add_reported_periods(&mut periods);

        let omitted = periods.len().saturating_sub(INCIDENTS_MAX) as u32;
        periods.sort_by_cached_key(|period| Reverse((severity(period, &self.total(period)), period.from_ms)));
        keep_newest_and_worst(&mut periods, |period| period.from_ms);
        periods.sort_by_key(|period| period.from_ms);

        v1::IncidentsReply {
            range: Some(self.range),
            step_ms: self.step_ms,
            requests: self.steps().map(|(_, point)| u64::from(point.requests())).sum(),
            errors: self.steps().map(|(_, point)| u64::from(point.errors())).sum(),
            incidents: periods.iter().map(|period| self.describe(period, &usual_p95_ms)).collect(),
            omitted,
            unmeasured: self.unmeasured(),
            ..Default::default()
        }
    }

    /// The app's bad periods, as marks for the apps that call it. Their own events rank before them.
    pub fn measured_marks(&self) -> Vec<Mark> {
        let usual_p95_ms = baseline::usual_p95_ms(self.earlier_points.iter().chain(self.points));
        let mut marks = Vec::new();
        for period in self.bad_periods(&usual_p95_ms) {
            let message = summary(&period, &self.total(&period), None);
            let mark = Mark::new(period.from_ms, "incident", Weight::Effect, message);
            marks.push(Mark { until_ms: period.until_ms - 1, ..mark });
            marks.extend(self.throttling(&period));
        }
        marks
    }

    /// The periods in which the metrics were bad.
    pub fn measured_periods(&self) -> MeasuredPeriods {
        let usual_p95_ms = baseline::usual_p95_ms(self.earlier_points.iter().chain(self.points));
        let mut measured = MeasuredPeriods::default();
        for Period { from_ms, until_ms, symptoms, .. } in self.bad_periods(&usual_p95_ms) {
            measured.all.push(v1::TimePeriod { from_ms, until_ms });
            if symptoms.iter().any(|symptom| *symptom != Symptom::Slow) {
                let mut steps = self.points.range(from_ms..until_ms);
                let first = steps.find(|(_, point)| point.has_failures());
                let from_ms = first.map_or(from_ms, |(at_ms, _)| *at_ms);
                measured.failed.push(v1::TimePeriod { from_ms, until_ms });
            }
        }
        measured
    }

    pub(super) fn steps(&self) -> impl Iterator<Item = (u64, &Point)> {
        let steps = self.points.iter().map(|(at_ms, point)| (*at_ms, point));
        steps.filter(|(at_ms, _)| at_ms + self.step_ms > self.range.from_ms && *at_ms < self.range.until_ms)
    }

    fn total(&self, period: &Period) -> Point {
        Point::sum(self.points.range(period.from_ms..period.until_ms).map(|(_, point)| point))
    }

    fn describe(&self, period: &Period, usual_p95_ms: &BTreeMap<u64, f64>) -> v1::Incident {
        let usual_p95_ms = usual_p95_ms.range(period.from_ms..period.until_ms).next().map(|(_, ms)| *ms);
        let total = self.total(period);
        let mut measured = Vec::new();
        if period.reported.is_none() {
            measured.extend(self.throttling(period));
            measured.extend(self.more_traffic(period));
        }

        let (coincided, omitted) = self.likeliest(period, measured);
        // An earlier crash or failed deployment may be listed, but its output belongs to its own incident.
        let is_own = |mark: &&Mark| {
            let lead_ms =
                if mark.fact == (Fact::DeployEnded { has_failed: true }) { 0 } else { EVENT_MARGIN_MS };
            mark.at_ms + lead_ms >= period.from_ms
        };
        let mut with_output = period.headline.iter().chain(coincided.iter().filter(is_own));
        let crash = with_output.find(|mark| !mark.last_lines.is_empty());
        let warning = (omitted > 0).then(|| format!("less likely events are left out: {omitted}"));

        v1::Incident {
            period: Some(v1::TimePeriod { from_ms: period.from_ms, until_ms: period.until_ms }),
            symptoms: period.symptoms.iter().map(|symptom| symptom.name().to_owned()).collect(),
            summary: summary(period, &total, usual_p95_ms),
            requests: total.requests().into(),
            errors: total.errors().into(),
            slow_requests: total.slow_requests().into(),
            last_lines: crash.iter().flat_map(|mark| &mark.last_lines).map(|line| quote(line)).collect(),
            last_lines_of: crash.map(|mark| mark.target.clone()).unwrap_or_default(),
            coincided: coincided.into_iter().map(Into::into).collect(),
            warnings: warning.into_iter().collect(),
            ..Default::default()
        }
    }

    fn throttling(&self, period: &Period) -> Option<Mark> {
        // A slow request counts when it ends, which may be a step after it was held back.
        let mut steps = self.points.range(period.from_ms.saturating_sub(EVENT_MARGIN_MS)..period.until_ms);
        let total = Point::sum(steps.clone().map(|(_, point)| point));
        let (at_ms, _) = steps.find(|(_, point)| point.throttled_ms >= THROTTLED_MS_MIN)?;
        let message = format!(
            "instances were throttled at their CPU limit for {}",
            duration(total.throttled_ms.into())
        );
        let weight =
            if period.symptoms.contains(&Symptom::Slow) { Weight::Fault } else { Weight::Circumstance };
        Some(Mark { until_ms: period.until_ms, ..Mark::new(*at_ms, "cpu-throttling", weight, message) })
    }

    /// Compares the busiest step with the hour before. A few requests to an idle app are not a surge.
    fn more_traffic(&self, period: &Period) -> Option<Mark> {
        let earlier = self.points.range(period.from_ms.saturating_sub(BASELINE_MS)..period.from_ms);
        let has_baseline = earlier.clone().any(|(_, point)| point.observed_ms > 0);
        // The time before the first request would make a steady rate look like a rise.
        let in_use = earlier.map(|(_, point)| point).skip_while(|point| point.counts.arrivals == 0);
        let usual = Point::sum(in_use).requests_per_second();
        let steps = self.points.range(period.from_ms..period.until_ms);
        let (at_ms, busiest) = steps.rev().max_by_key(|(_, point)| point.counts.arrivals)?;
        let peak = f64::from(busiest.counts.arrivals) * 1000.0 / self.step_ms as f64;

        let message = format!("traffic rose to {peak:.1} requests a second, from an average of {usual:.1}");
        let mark =
            Mark { from_ms: period.from_ms, ..Mark::new(*at_ms, "traffic", Weight::Circumstance, message) };
        (has_baseline && peak >= usual.max(1.0) * BUSIER_FACTOR).then_some(mark)
    }

    fn unmeasured(&self) -> Vec<v1::TimePeriod> {
        let mut gaps = Vec::new();
        let mut from_ms = self.range.from_ms;
        for until_ms in self.steps().map(|(at_ms, _)| at_ms).chain([self.range.until_ms]) {
            if until_ms >= from_ms + self.step_ms {
                gaps.push(v1::TimePeriod { from_ms, until_ms });
            }
            from_ms = until_ms + self.step_ms;
        }
        gaps
    }
}

/// Shortens `incidents`, which are sorted worst first, to [`INCIDENTS_MAX`]. Their order is not kept.
pub fn keep_newest_and_worst<T>(incidents: &mut Vec<T>, start_ms: impl Fn(&T) -> u64) {
    let mut ranked: Vec<(usize, T)> = std::mem::take(incidents).into_iter().enumerate().collect();
    ranked.sort_by_key(|(_, incident)| Reverse(start_ms(incident)));
    if let Some(older) = ranked.get_mut(NEWEST_KEPT..) {
        older.sort_by_key(|(rank, _)| *rank);
    }
    incidents.extend(ranked.into_iter().take(INCIDENTS_MAX).map(|(_, incident)| incident));
}

/// The errors, slow requests and kills in a point, as clauses.
pub fn problems(total: &Point) -> Vec<String> {
    let of_all = |count: u32| format!("{count} of {}", plural(total.requests(), "request"));
    let clauses = [
        (total.errors(), format!("{} failed with a 5xx status", of_all(total.errors()))),
        (
            total.counts.abandoned,
            format!("{} got no response before the client gave up", of_all(total.counts.abandoned)),
        ),
        (total.slow_requests(), format!("{} took over 1 s", of_all(total.slow_requests()))),
        (total.restarts, plural(total.restarts, "unexpected exit")),
        (total.oom_kills, format!("{} (out of memory)", plural(total.oom_kills, "OOM kill"))),
    ];
    clauses.into_iter().filter(|(count, _)| *count > 0).map(|(_, clause)| clause).collect()
}

fn summary(period: &Period, total: &Point, usual_p95_ms: Option<f64>) -> String {
    if let Some(summary) = &period.reported {
        return summary.clone();
    }

    let mut clauses = problems(total);
    if total.down_ms >= DOWN_MS_MIN {
        clauses.insert(0, format!("a process had no ready instance for {}", duration(total.down_ms.into())));
    }
    if period.blackout_ms > 0 {
        let length = duration(period.blackout_ms as f64);
        clauses.insert(0, format!("down for up to {length}: instances were not running when their node came up, as after a reboot or a power cut"));
    }
    if period.symptoms.contains(&Symptom::Rejecting) {
        clauses.push(format!(
            "{} of {} got a 4xx status",
            total.counts.rejected,
            plural(total.requests(), "request")
        ));
    }
    if period.symptoms.contains(&Symptom::Slow) {
        clauses.extend(slowness(total, usual_p95_ms));
    }
    clauses.join("; ")
}

/// The clause about a slow period, if the count of its slow requests does not say it all.
fn slowness(total: &Point, usual_p95_ms: Option<f64>) -> Option<String> {
    // The counts of a version before 0.6 are too coarse for a figure.
    match total.counts.precise_latency_ms(0.95).zip(usual_p95_ms) {
        Some((own_ms, usual_ms)) if baseline::is_slower(own_ms, usual_ms) => {
            Some(format!("p95 latency was about {}, and is usually {}", duration(own_ms), duration(usual_ms)))
        }
        _ if total.slow_requests() > 0 => None,
        _ if total.counts.waiting_seconds > 0 => {
            Some("requests were still waiting for a response after 5 s".to_owned())
        }
        _ => Some("requests were slower than usual".to_owned()),
    }
}

/// A second of downtime weighs as much as one bad request, and a crash or a reported event as much as ten.
fn severity(period: &Period, total: &Point) -> u64 {
    if period.reported.is_some() {
        return 10;
    }

    let crashes = total.restarts.max(total.oom_kills).saturating_mul(10);
    let rejected = if period.symptoms.contains(&Symptom::Rejecting) { total.counts.rejected } else { 0 };
    let weights = [total.counts.errors, rejected, total.slow_requests(), total.down_ms / 1000, crashes];
    weights.into_iter().map(u64::from).sum::<u64>() + period.blackout_ms / 1000
}

fn plural(count: u32, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn duration(ms: f64) -> String {
    match ms {
        ..1000.0 => format!("{} ms", ms.ceil()),
        1000.0..120_000.0 => format!("{:.1} s", ms / 1000.0),
        _ => format!("{:.0} min", ms / 60_000.0),
    }
}
