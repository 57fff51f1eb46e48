//! One app's requests in the last seconds, and an hour of points. The points take 8 kB an app.

use super::instances::ResourceUsage;
use super::recent::{QUIET_EVIDENCE_MIN, QUIET_WINDOW, REQUESTS_MIN, RecentRequests, Rejections, WINDOW};
use super::{Counts, RETENTION, RequestTotals, STEP};
use nodectl_model::ids::{ProcessName, ReleaseNumber};
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use std::collections::VecDeque;
use std::time::Duration;

const STEP_MS: u64 = STEP.as_millis() as u64;
const POINTS_KEPT: usize = (RETENTION.as_secs() / STEP.as_secs()) as usize;
/// After this many steps without an answer from the app, its waiting requests count as errors.
const STALLED_STEPS_MIN: u32 = 2;
/// After this time without another error, the successes beside the last one count as later than it.
const ERROR_PAUSE: Duration = Duration::from_secs(5);

/// The number of the step that contains a time.
pub(super) fn step_of(at: Timestamp) -> u32 {
    u32::try_from(at.unix_ms / STEP_MS).unwrap_or(u32::MAX)
}

#[derive(Debug, Default)]
pub(super) struct Series {
    /// Oldest first.
    recent: VecDeque<Traffic>,
    /// The requests of the step that has not ended yet.
    open_step: Counts,
    /// Oldest first.
    points: VecDeque<Point>,
    /// The [stalled](Counts::stalled) requests of the last step, and the number of consecutive steps with any.
    stalled_requests: u32,
    stalled_steps: u32,
    last_error_at: Timestamp,
    successes_since_error: u64,
    /// The successes in the same report as the last error, which may have come before or after it.
    successes_beside_error: u64,
    /// Up to the last step that has ended.
    rejections: Rejections,
    last_rejection_at: Timestamp,
}

/// The requests of one tick, through all nodes.
#[derive(Debug)]
pub(super) struct Traffic {
    pub tick: u64,
    pub process: ProcessName,
    /// `None`: the requests of clients. Otherwise attempts at a release.
    pub release: Option<ReleaseNumber>,
    pub counts: Counts,
}

/// One step. The floats are NaN where nothing was measured, which is smaller than `Option`.
#[derive(Clone, Copy, Debug)]
struct Point {
    step: u32,
    seconds: f32,
    requests: u32,
    errors: u32,
    p50_ms: f32,
    p95_ms: f32,
    cpu_milli: f32,
    memory_bytes: f32,
}

// The documented memory use depends on this.
const _: () = assert!(size_of::<Point>() == 32);

impl Series {
    pub fn add(
        &mut self,
        tick: u64,
        now: Timestamp,
        process: ProcessName,
        release: Option<ReleaseNumber>,
        counts: &Counts,
    ) {
        if release.is_none() {
            self.open_step.add(counts);
            self.successes_since_error += u64::from(counts.requests);
            if counts.bad_requests > 0 {
                if now.since(self.last_rejection_at) > WINDOW {
                    self.rejections = Rejections::default();
                }
                self.last_rejection_at = now;
            }
            if counts.errors > 0 {
                self.last_error_at = now;
                self.successes_since_error = 0;
                self.successes_beside_error = counts.requests.saturating_sub(counts.errors).into();
            }
        }
        let mut of_tick = self.recent.iter_mut().rev().take_while(|traffic| traffic.tick == tick);
        match of_tick.find(|traffic| traffic.process == process && traffic.release == release) {
            Some(traffic) => traffic.counts.add(counts),
            None => self.recent.push_back(Traffic { tick, process, release, counts: *counts }),
        }
    }

    pub fn recent(&self) -> impl Iterator<Item = &Traffic> {
        self.recent.iter()
    }

    pub fn forget_ticks_before(&mut self, tick: u64) {
        while self.recent.front().is_some_and(|traffic| traffic.tick < tick) {
            self.recent.pop_front();
        }
        if self.recent.is_empty() {
            self.recent.shrink_to_fit();
        }
    }

    pub fn close_step(&mut self, step: u32, length: Duration, resources: Option<ResourceUsage>) {
        let counts = std::mem::take(&mut self.open_step);
        let compact = |value: Option<f64>| value.map_or(f32::NAN, |value| value as f32);

        self.rejections = self.rejections.after(&counts);
        self.stalled_requests = counts.stalled(length);
        self.stalled_steps = if self.stalled_requests > 0 { self.stalled_steps + 1 } else { 0 };

        // The clock may have been set back.
        self.points.truncate(self.points.partition_point(|point| point.step < step));
        if self.points.len() == POINTS_KEPT {
            self.points.pop_front();
        }

        self.points.push_back(Point {
            step,
            seconds: length.as_secs_f32(),
            requests: counts.requests,
            errors: counts.errors,
            p50_ms: compact(counts.latency_ms(0.5)),
            p95_ms: compact(counts.latency_ms(0.95)),
            cpu_milli: compact(resources.map(|resources| resources.cpu_milli)),
            memory_bytes: compact(resources.map(|resources| resources.memory_bytes as f64)),
        });
    }

    pub fn discard_step(&mut self) {
        self.open_step = Counts::default();
        self.stalled_steps = 0;
    }

    pub fn recent_requests(&self, now: Timestamp) -> RecentRequests {
        let mut recent = RecentRequests {
            totals: self.unfinished_totals(),
            latest: RequestTotals::default(),
            last_error_age: now.since(self.last_error_at),
            successes_since_error: self.successes_since_error,
            rejections: Rejections::default(),
        };
        if now.since(self.last_rejection_at) <= WINDOW {
            recent.rejections = self.rejections;
        }
        if recent.last_error_age >= ERROR_PAUSE {
            recent.successes_since_error += self.successes_beside_error;
        }
        if recent.totals.errors > u64::from(self.open_step.errors) {
            // Waiting requests are failing at this moment.
            recent.last_error_age = Duration::ZERO;
            recent.successes_since_error = 0;
        }

        let first_step =
            |window: Duration| step_of(now).saturating_sub((window.as_secs() / STEP.as_secs()) as u32);
        recent.latest = recent.totals;
        for point in self.points.iter().rev().take_while(|point| point.step >= first_step(QUIET_WINDOW)) {
            let continues_failures = recent.totals.requests < REQUESTS_MIN
                && recent.successes_since_error < QUIET_EVIDENCE_MIN
                && (point.errors > 0 || point.requests == 0);
            if point.step < first_step(WINDOW) && !continues_failures {
                break;
            }

            recent.totals.add(point.requests, point.errors);
            if recent.latest.errors == 0 {
                recent.latest = recent.totals;
            }
        }
        recent
    }

    /// The requests of the open step, and those that an unresponsive app keeps waiting.
    fn unfinished_totals(&self) -> RequestTotals {
        let Counts { requests, errors, .. } = self.open_step;
        let mut totals = RequestTotals { requests: requests.into(), errors: errors.into() };
        if self.stalled_steps >= STALLED_STEPS_MIN && requests == errors {
            totals.add(self.stalled_requests, self.stalled_requests);
        }
        totals
    }

    pub fn points_since(&self, step: u32, merged: u32) -> Vec<v1::UsagePoint> {
        let points: Vec<Point> = self.points.iter().filter(|point| point.step >= step).copied().collect();
        let groups = points.chunk_by(|a, b| a.step / merged == b.step / merged);
        let to_wire = |group: &[Point]| v1::UsagePoint {
            at_ms: u64::from(group[0].step / merged * merged) * STEP_MS,
            figures: Some(average(group)),
        };
        groups.map(to_wire).collect()
    }
}

fn average(points: &[Point]) -> v1::UsageFigures {
    let weighted = |value: fn(&Point) -> f32, weight: fn(&Point) -> f32| {
        let known = || points.iter().filter(|point| !value(point).is_nan());
        let total: f64 = known().map(|point| f64::from(weight(point))).sum();
        let sum: f64 = known().map(|point| f64::from(value(point)) * f64::from(weight(point))).sum();
        (total > 0.0).then(|| sum / total)
    };

    let over_time = |value| weighted(value, |point| point.seconds);
    let over_requests = |value| weighted(value, |point| point.requests as f32);
    v1::UsageFigures {
        cpu_milli: over_time(|point| point.cpu_milli),
        memory_bytes: over_time(|point| point.memory_bytes).map(|bytes| bytes as u64),
        requests_per_second: over_time(|point| point.requests as f32 / point.seconds),
        errors_per_second: over_time(|point| point.errors as f32 / point.seconds),
        latency_p50_ms: over_requests(|point| point.p50_ms),
        latency_p95_ms: over_requests(|point| point.p95_ms),
        ..Default::default()
    }
}
