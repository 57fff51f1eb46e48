//! Finds the errors that a process began to repeat in its log. Pure. Start at [`find`].
//!
//! An error is new only against the time before it, in which the process ran and its log was read. All gaps are
//! measured in that *observed* time, so neither a stopped process nor a lost part of the log looks quiet.

use super::Entry;
use super::error_words::is_error;
use super::log_lines::{pattern_keys, quote};
use super::marks::{Mark, Weight};
use super::periods::Symptom;
use super::reliance::placements;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::event::Fact;
use nodectl_model::ids::NodeId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

pub use super::error_words::expression;

/// Fewer lines of one pattern may be chance.
pub const REPEATS_MIN: usize = 5;
/// An error that begins sooner after the first start has always been there.
const QUIET_MS_MIN: u64 = 10_000;
/// A burst is this many times as frequent as the error was before.
const SURGE_FACTOR: u64 = 4;
/// The pause that ends a burst: half the usual gap, within these bounds unless the error is slow or known.
const PAUSE_MS: Range<u64> = 30_000..120_000;
/// This many bursts at similar distances are a habit, as of a periodic task.
const HABIT_BURSTS: usize = 3;

/// A line that matches [`expression`].
#[derive(Clone, Debug)]
pub struct Line {
    pub at_ms: u64,
    pub process: String,
    pub text: String,
}

/// The time in which an instance was up.
#[derive(Clone, Debug)]
pub struct Run {
    pub process: String,
    pub node: NodeId,
    pub during_ms: Range<u64>,
}

/// A burst of one error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogErrors {
    pub process: String,
    /// The first line.
    pub text: String,
    pub count: usize,
    pub first_ms: u64,
    pub last_ms: u64,
    /// A part of the log in that time was not read.
    pub is_count_partial: bool,
}

/// Converts times to the observed time before them.
struct Clock {
    /// Sorted, each with the observed time at its start.
    spans: Vec<(Range<u64>, u64)>,
}

/// The app's past and present instances, from the time at which they became ready. `entries` is its journal.
pub fn runs(state: &ClusterState, app: &App, entries: &[Entry]) -> Vec<Run> {
    let mut ready_ms = BTreeMap::new();
    for entry in entries.iter().filter(|entry| *entry.fact() == Fact::InstanceReady) {
        ready_ms.entry(entry.instance).or_insert(entry.at_ms);
    }

    let mut runs = Vec::new();
    for (id, placement) in placements(state, app, entries) {
        let process = placement.name.split('.').next().unwrap_or_default().to_owned();
        let placed_ms = *placement.during_ms.start();
        // An instance from before the journal's start may also have become ready again much later.
        let started_ms = ready_ms.get(&Some(id)).copied().filter(|at_ms| *at_ms < placed_ms + 3_600_000);
        let during_ms =
            started_ms.unwrap_or(placed_ms).max(app.created_at.unix_ms)..*placement.during_ms.end();
        runs.push(Run { process, node: placement.node, during_ms });
    }
    runs
}

/// Returns the bursts, oldest first, and only the largest of those that begin together in a process. `unread_ms` are the
/// times for which `lines` may be incomplete.
pub fn find(mut lines: Vec<Line>, runs: &[Run], unread_ms: &[Range<u64>]) -> Vec<LogErrors> {
    lines.retain(|line| is_error(&line.text));
    lines.sort_by_key(|line| line.at_ms);
    let keys = pattern_keys(lines.iter().map(|line| line.text.as_str()));

    let mut clocks = BTreeMap::new();
    let mut groups = BTreeMap::<(&str, u64), Vec<(u64, &Line)>>::new();
    for (line, key) in lines.iter().zip(keys) {
        let clock = clocks.entry(&line.process).or_insert_with(|| Clock::new(&line.process, runs, unread_ms));
        if let Some((key, observed_ms)) = key.zip(clock.observed_ms(line.at_ms)) {
            groups.entry((&line.process, key)).or_default().push((observed_ms, line));
        }
    }

    let mut all = Vec::new();
    for group in groups.values() {
        let times_ms: Vec<u64> = group.iter().map(|(observed_ms, _)| *observed_ms).collect();
        for burst in bursts(&times_ms) {
            let first = group[burst.start].1;
            let last_ms = group[burst.end - 1].1.at_ms;
            all.push(LogErrors {
                process: first.process.clone(),
                text: quote(&first.text),
                count: burst.len(),
                first_ms: first.at_ms,
                last_ms,
                is_count_partial: unread_ms.iter().any(|it| it.start <= last_ms && it.end > first.at_ms),
            });
        }
    }

    all.sort_by_key(|errors| (Reverse(errors.count), errors.first_ms));
    let mut found = Vec::<LogErrors>::new();
    for errors in all {
        if !found.iter().any(|larger| larger.covers(&errors)) {
            found.push(errors);
        }
    }
    found.sort_by_key(|errors| errors.first_ms);
    found
}

/// The index ranges of the bursts among the sorted times of one error.
fn bursts(times_ms: &[u64]) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let mut known_ms = Vec::new();
    let mut in_bursts_ms = 0;
    let mut start = 0;
    while let Some(first_few) = times_ms.get(start..start + REPEATS_MIN) {
        let usual_gap_ms = (first_few[0] - in_bursts_ms) / (known_ms.len() as u64 + 1);
        let gap_ms = (first_few[REPEATS_MIN - 1] - first_few[0]) / (REPEATS_MIN as u64 - 1);
        if gap_ms * SURGE_FACTOR > usual_gap_ms {
            known_ms.push(first_few[0]);
            start += 1;
            continue;
        }

        let shortest_ms = if known_ms.is_empty() { PAUSE_MS.start } else { 0 };
        let pause_ms = (usual_gap_ms / 2).clamp(shortest_ms, PAUSE_MS.end.max(gap_ms * 10));
        let pairs = times_ms[start + REPEATS_MIN - 1..].windows(2);
        let end = start + REPEATS_MIN + pairs.take_while(|pair| pair[1] - pair[0] <= pause_ms).count();

        let length_ms = times_ms[end - 1] - first_few[0];
        let known_count = most_within(&known_ms, length_ms.max(1000));
        if first_few[0] >= QUIET_MS_MIN && end - start >= known_count * SURGE_FACTOR as usize {
            found.push(start..end);
            in_bursts_ms += length_ms;
        } else {
            known_ms.extend_from_slice(&times_ms[start..end]);
        }
        start = end;
    }

    without_habit(found, times_ms)
}

/// Bursts are a habit if the first came no later than the others suggest. One that is ten times as large is none.
fn without_habit(mut bursts: Vec<Range<usize>>, times_ms: &[u64]) -> Vec<Range<usize>> {
    let pauses_ms = bursts.windows(2).map(|pair| times_ms[pair[1].start] - times_ms[pair[0].end - 1]);
    let longest_ms = pauses_ms.max().unwrap_or(0);
    if bursts.len() >= HABIT_BURSTS && times_ms[bursts[0].start] <= 3 * longest_ms {
        let mut counts: Vec<usize> = bursts.iter().map(|burst| burst.len()).collect();
        counts.sort_unstable();
        bursts.retain(|burst| burst.len() >= 10 * counts[counts.len() / 2]);
    }
    bursts
}

/// The largest number of the sorted times within any period of this length.
fn most_within(times_ms: &[u64], length_ms: u64) -> usize {
    let count_from =
        |(index, from_ms): (usize, &u64)| times_ms[index..].partition_point(|ms| *ms <= from_ms + length_ms);
    times_ms.iter().enumerate().map(count_from).max().unwrap_or(0)
}

impl LogErrors {
    /// Whether the next line may still come.
    pub fn is_current(&self, now_ms: u64) -> bool {
        let gap_ms = (self.last_ms - self.first_ms) / self.count as u64;
        now_ms.saturating_sub(self.last_ms) <= PAUSE_MS.end.max(3 * gap_ms)
    }

    pub fn describe(&self) -> String {
        let at_least = if self.is_count_partial { "at least " } else { "" };
        format!("{} logged a new error {at_least}{} times: {}", self.process, self.count, self.text)
    }

    pub fn to_mark(&self) -> Mark {
        let mark = Mark::new(self.first_ms, "log-errors", Weight::Effect, self.describe());
        Mark { until_ms: self.last_ms, target: self.process.clone(), ..mark }.showing(Symptom::LogErrors)
    }

    /// Whether `other` is in the same process and about the same time, as the lines of one traceback are.
    fn covers(&self, other: &Self) -> bool {
        self.process == other.process
            && other.first_ms.abs_diff(self.first_ms) <= 1000
            && other.last_ms <= self.last_ms + PAUSE_MS.start
    }
}

impl Clock {
    fn new(process: &str, runs: &[Run], unread_ms: &[Range<u64>]) -> Self {
        // Each edge changes the number of running instances, or that of unread periods.
        let mut edges = Vec::new();
        for run in runs.iter().filter(|run| run.process == process && !run.during_ms.is_empty()) {
            edges.extend([(run.during_ms.start, 1, 0), (run.during_ms.end, -1, 0)]);
        }
        for period in unread_ms.iter().filter(|period| !period.is_empty()) {
            edges.extend([(period.start, 0, 1), (period.end, 0, -1)]);
        }
        edges.sort_unstable();

        let mut spans = Vec::new();
        let mut observed_ms = 0_u64;
        let mut running = 0_i32;
        let mut unread = 0_i32;
        for pair in edges.windows(2) {
            running += pair[0].1;
            unread += pair[0].2;
            if running > 0 && unread == 0 {
                spans.push((pair[0].0..pair[1].0, observed_ms));
                observed_ms += pair[1].0 - pair[0].0;
            }
        }
        Self { spans }
    }

    /// `None` for a time that was not observed.
    fn observed_ms(&self, at_ms: u64) -> Option<u64> {
        let (span, before_ms) = self.spans.get(self.spans.partition_point(|(span, _)| span.end <= at_ms))?;
        Some(before_ms + at_ms.checked_sub(span.start)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600;

    /// The second at which each burst began, and its count. Each series is its first second, its step and its count.
    fn found(series: &[(u64, u64, u64)], running: &[(u64, u64)], unread: &[(u64, u64)]) -> Vec<(u64, usize)> {
        let mut lines = Vec::new();
        for (first, step, count) in series {
            for second in (0..*count).map(|number| first + number * step) {
                for text in [format!("ERROR task {second} raised"), "QuotaError: over the limit".to_owned()] {
                    lines.push(Line { at_ms: second * 1000, process: "worker".into(), text });
                }
            }
        }
        let in_ms = |(from, until): &(u64, u64)| from * 1000..until * 1000;
        let run = |period| Run { process: "worker".into(), node: NodeId(1), during_ms: in_ms(period) };
        let runs: Vec<Run> = running.iter().map(run).collect();
        let unread: Vec<_> = unread.iter().map(in_ms).collect();
        find(lines, &runs, &unread).iter().map(|errors| (errors.first_ms / 1000, errors.count)).collect()
    }

    fn found_in_a_day(series: &[(u64, u64, u64)]) -> Vec<(u64, usize)> {
        found(series, &[(0, 24 * HOUR)], &[])
    }

    #[test]
    fn repeating_error_after_a_quiet_time_is_found_each_time() {
        assert_eq!(found_in_a_day(&[(16, 1, 25)]), [(16, 25)]);
        assert_eq!(found_in_a_day(&[(20 * HOUR, 600, 6)]), [(20 * HOUR, 6)]);
        assert_eq!(found_in_a_day(&[(HOUR, 1, 9), (2 * HOUR, 1, 8)]), [(HOUR, 9), (2 * HOUR, 8)]);
        assert_eq!(found_in_a_day(&[(HOUR, 1, 4)]), []);
    }

    #[test]
    fn error_that_was_always_there_is_found_only_when_it_surges() {
        assert_eq!(found_in_a_day(&[(1, 1, 500)]), []);
        assert_eq!(found_in_a_day(&[(60, 60, 100)]), []);
        assert_eq!(found_in_a_day(&[(1, 0, 10), (600, 0, 10)]), []);
        assert_eq!(found_in_a_day(&[(HOUR, 0, 10), (2 * HOUR, 0, 10), (3 * HOUR, 0, 10)]), []);
        assert_eq!(found_in_a_day(&[(60, 60, 50), (HOUR, 1, 40)]), [(HOUR, 40)]);
    }

    #[test]
    fn time_in_which_the_process_was_stopped_or_its_log_was_lost_is_not_quiet() {
        assert_eq!(found(&[(HOUR + 1, 1, 50)], &[(0, 2), (HOUR, 2 * HOUR)], &[]), []);
        assert_eq!(found(&[(HOUR + 1, 1, 50)], &[(0, 2 * HOUR)], &[(0, HOUR)]), []);
    }
}
