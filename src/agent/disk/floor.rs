//! Decides whether a disk is below its floor, and which directory's writer must stop. See [`Gauge::record`].
//!
//! The floor protects the other apps from a runaway writer. Any other writer may use it, down to a quarter.

use nodectl_runtime::volumes::Usage;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

/// The default floor is the smaller of a share and an amount. Both are well below those of disk pressure.
const BYTES_PERCENT: u64 = 5;
const BYTES_MAX: u64 = 2_000_000_000;
const INODES_PERCENT: u64 = 2;
const INODES_MAX: u64 = 40_000;
/// Growth counts from the last time that this many floors were free.
const WATCH_FACTOR: u64 = 3;
/// A disk fills fast if its loss in the last `PACE_WINDOW` would take the floor within five minutes.
const PACE_WINDOW: Duration = Duration::from_secs(10);
const PACE_WINDOWS_MAX: u64 = 30;
/// Far from the floor, the sizes that `top` shows follow a changing disk at this interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const REFRESH_BYTES_MIN: u64 = 1_000_000;
const POLL_INTERVAL_IDLE: Duration = Duration::from_millis(100);
const POLL_INTERVAL_BUSY: Duration = Duration::from_millis(20);

/// The space that a node keeps free. The default follows the size of the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Floor {
    bytes: Option<u64>,
}

impl Floor {
    /// Zero turns the floor off, for inodes too.
    pub fn of_bytes(bytes: u64) -> Self {
        Self { bytes: Some(bytes) }
    }

    /// The floor on a disk of `total_bytes`; zero if it is off.
    pub fn bytes_on(self, total_bytes: u64) -> u64 {
        self.bytes.unwrap_or((total_bytes / 100 * BYTES_PERCENT).min(BYTES_MAX))
    }

    /// The levels of bytes and of inodes, on the file system of `path`.
    pub(super) fn levels(self, path: &Path) -> io::Result<[Level; 2]> {
        let stat = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        let inodes =
            if self.bytes == Some(0) { 0 } else { (stat.f_files / 100 * INODES_PERCENT).min(INODES_MAX) };

        Ok([
            Level {
                resource: Resource::Bytes,
                free: bytes(stat.f_bavail),
                used: bytes(stat.f_blocks.saturating_sub(stat.f_bfree)),
                floor: self.bytes_on(bytes(stat.f_blocks)),
            },
            Level {
                resource: Resource::Inodes,
                free: stat.f_favail,
                used: stat.f_files.saturating_sub(stat.f_ffree),
                floor: inodes,
            },
        ])
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resource {
    Bytes,
    Inodes,
}

impl Resource {
    pub fn of(self, usage: Usage) -> u64 {
        match self {
            Resource::Bytes => usage.bytes,
            Resource::Inodes => usage.files,
        }
    }

    /// The most that a writer is assumed to take in a millisecond.
    fn rate_max(self) -> u64 {
        match self {
            Resource::Bytes => 1_000_000,
            Resource::Inodes => 200,
        }
    }
}

/// How much of one resource a disk has.
#[derive(Clone, Copy, Debug)]
pub(super) struct Level {
    pub resource: Resource,
    pub free: u64,
    /// Still grows when `free` is zero, because writable layers may use the blocks that are reserved for root.
    pub used: u64,
    /// Zero if there is none.
    pub floor: u64,
}

impl Level {
    pub fn is_below_floor(&self) -> bool {
        self.free < self.floor
    }

    pub fn is_near_floor(&self) -> bool {
        self.free < self.watched()
    }

    /// Whether less than a quarter of the floor is left.
    pub fn is_almost_full(&self) -> bool {
        self.free < self.floor / 4
    }

    /// Whether the alert ends, and a stopped writer may run again. The margin is for the node's own writes.
    pub fn has_recovered(&self) -> bool {
        self.free >= self.floor.saturating_add(self.floor / 16)
    }

    fn watched(&self) -> u64 {
        self.floor.saturating_mul(WATCH_FACTOR)
    }
}

/// The directory that is taking the floor.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Writer<P> {
    pub place: P,
    /// Until the disk is full, at the present rate.
    pub time_left: Duration,
}

#[derive(Clone)]
struct Sample<P> {
    at: Instant,
    level: Level,
    /// `None` while a large directory is being measured for the first time.
    amounts: BTreeMap<P, Option<u64>>,
}

/// Follows one resource of one disk.
pub(super) struct Gauge<P> {
    /// The last sample far above the floor, or the emptiest one since.
    baseline: Option<Sample<P>>,
    last: Option<Sample<P>>,
    /// The used amount at each poll of the last `PACE_WINDOW`, oldest first.
    polls: VecDeque<(Instant, u64)>,
}

impl<P> Default for Gauge<P> {
    fn default() -> Self {
        Self { baseline: None, last: None, polls: VecDeque::new() }
    }
}

impl<P: Clone + Ord> Gauge<P> {
    /// Notes a reading. Returns the time in which the fastest writer could not get far below the floor.
    pub fn poll(&mut self, now: Instant, level: Level) -> Duration {
        if level.floor == 0 {
            return Duration::MAX;
        }

        let before = self.polls.back().map_or(0, |(_, used)| *used);
        self.polls.retain(|(at, _)| now.saturating_duration_since(*at) <= PACE_WINDOW);
        self.polls.push_back((now, level.used));

        let is_busy = level.used.saturating_sub(before) > level.floor / 100;
        let headroom =
            Duration::from_millis(level.free.saturating_sub(level.floor) / level.resource.rate_max());
        headroom.max(if is_busy { POLL_INTERVAL_BUSY } else { POLL_INTERVAL_IDLE })
    }

    /// Whether the level has changed enough to measure the directories. The steps shrink towards the floor.
    pub fn needs_sample(&self, level: Level) -> bool {
        let Some(Sample { level: last, .. }) = &self.last else { return true };
        let step = (level.free.min(last.free).saturating_sub(level.floor) / 2).max(level.floor / 8).max(1);
        let has_crossed = |is_past: fn(&Level) -> bool| is_past(&level) && !is_past(last);
        level.used.abs_diff(last.used) >= step
            || (level.used > last.used
                && (has_crossed(Level::is_below_floor) || has_crossed(Level::is_almost_full)))
    }

    /// Whether the sizes are due for a refresh, although they cannot matter to the floor. A new view may have other
    /// instances.
    pub fn is_outdated(&self, now: Instant, level: Level, has_new_view: bool) -> bool {
        self.last.as_ref().is_some_and(|last| {
            level.resource == Resource::Bytes
                && !level.is_near_floor()
                && (has_new_view || level.used.abs_diff(last.level.used) >= REFRESH_BYTES_MIN)
                && now.saturating_duration_since(last.at) >= REFRESH_INTERVAL
        })
    }

    /// Whether somebody has deleted a noticeable amount since the last sample.
    pub fn has_gained_space(&self, level: Level) -> bool {
        self.last.as_ref().is_some_and(|last| last.level.used.saturating_sub(level.used) >= REFRESH_BYTES_MIN)
    }

    /// Records the size of each directory, and returns the one to stop. `starts_empty` tells whether all of a new
    /// directory is growth; a new volume may have been restored. `period_of` is the time over which a directory
    /// has changed, if that is longer than the time since the last sample. `has_neighbours` tells whether the node
    /// runs more than one app.
    pub fn record(
        &mut self,
        at: Instant,
        level: Level,
        amounts: BTreeMap<P, Option<u64>>,
        starts_empty: fn(&P) -> bool,
        period_of: impl Fn(&P) -> Duration,
        has_neighbours: bool,
    ) -> Option<Writer<P>> {
        let sample = Sample { at, level, amounts };
        for earlier in self.baseline.iter_mut().chain(&mut self.last) {
            earlier.amounts.retain(|place, _| sample.amounts.contains_key(place));
            for (place, amount) in &sample.amounts {
                let first = earlier.amounts.entry(place.clone()).or_insert(starts_empty(place).then_some(0));
                *first = first.or(*amount);
            }
        }

        let earlier = self.baseline.as_ref().zip(self.last.as_ref()).filter(|_| level.is_below_floor());
        let is_threat = has_neighbours && self.is_filling_fast(level);
        let writer =
            earlier.and_then(|(baseline, last)| find_writer(baseline, last, &sample, period_of, is_threat));
        if !level.is_near_floor() || self.baseline.as_ref().is_none_or(|it| level.used < it.level.used) {
            self.baseline = Some(sample.clone());
        }
        self.last = Some(sample);
        writer
    }

    fn is_filling_fast(&self, level: Level) -> bool {
        self.polls.iter().any(|(_, used)| level.used.saturating_sub(*used) > level.floor / PACE_WINDOWS_MAX)
    }
}

/// A writer must be among those that grow fastest now, and apps must be causing the present loss: a stop does not help
/// against another program. If the writer `is_threat` to other apps, and has taken most of the space since the
/// baseline, it is stopped at the floor. Otherwise the disk must be almost full.
fn find_writer<P: Clone + Ord>(
    baseline: &Sample<P>,
    last: &Sample<P>,
    now: &Sample<P>,
    period_of: impl Fn(&P) -> Duration,
    is_threat: bool,
) -> Option<Writer<P>> {
    let level = now.level;
    let elapsed = now.at.saturating_duration_since(last.at);
    let overall = Growth::between(baseline, now, |_| 1.0);
    let recent = Growth::between(last, now, |place| match period_of(place) {
        period if period > elapsed => elapsed.div_duration_f64(period),
        _ => 1.0,
    });

    // A shortfall that existed at the baseline was not caused by these directories.
    let missing_before = level.watched().saturating_sub(baseline.level.free);
    let took_most = overall.total >= overall.loss.saturating_add(missing_before) / 2;

    let seconds_left = elapsed.as_secs_f64() * level.free as f64 / recent.total.max(1) as f64;
    let time_left = Duration::try_from_secs_f64(seconds_left).unwrap_or(Duration::MAX);
    let are_apps_writing = recent.total >= recent.loss / 2;

    let is_writer = |place: &&P| {
        recent.stands_out(place)
            && overall.of(place) >= level.floor / 4
            && are_apps_writing
            && (level.is_almost_full() || (is_threat && took_most && overall.stands_out(place)))
    };
    let place = now.amounts.keys().filter(is_writer).max_by_key(|place| overall.of(place))?;
    Some(Writer { place: place.clone(), time_left })
}

/// The change between two samples.
struct Growth<'a, P> {
    by_place: BTreeMap<&'a P, u64>,
    total: u64,
    largest: u64,
    /// The free space that the disk has lost to all writers.
    loss: u64,
}

impl<'a, P: Ord> Growth<'a, P> {
    /// Counts `share_of` the growth of each directory.
    fn between(earlier: &Sample<P>, later: &'a Sample<P>, share_of: impl Fn(&P) -> f64) -> Self {
        let growth = |(place, amount): (&'a P, &Option<u64>)| {
            let growth = (*amount)?.saturating_sub((*earlier.amounts.get(place)?)?);
            Some((place, (growth as f64 * share_of(place)).ceil() as u64))
        };
        let by_place: BTreeMap<&P, u64> = later.amounts.iter().filter_map(growth).collect();
        Self {
            total: by_place.values().sum(),
            largest: by_place.values().copied().max().unwrap_or(0),
            loss: later.level.used.saturating_sub(earlier.level.used),
            by_place,
        }
    }

    fn of(&self, place: &P) -> u64 {
        self.by_place.get(place).copied().unwrap_or(0)
    }

    fn stands_out(&self, place: &P) -> bool {
        self.of(place) > self.largest / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seconds, free space, and the size of each directory.
    type Step<'a> = (u64, u64, &'a [(&'static str, u64)]);

    fn verdicts(steps: &[Step<'_>]) -> String {
        verdicts_with(true, steps)
    }

    /// The verdict after each step, on a disk of 2,000 with a floor of 100. A dash is none.
    fn verdicts_with(has_neighbours: bool, steps: &[Step<'_>]) -> String {
        let start = Instant::now();
        let mut gauge = Gauge::default();
        let verdicts = steps.iter().map(|(seconds, free, sizes)| {
            let level = Level { resource: Resource::Bytes, free: *free, used: 2000 - free, floor: 100 };
            let amounts = sizes.iter().map(|(place, size)| (*place, Some(*size))).collect();
            let at = start + Duration::from_secs(*seconds);
            let period_of = |place: &&str| Duration::from_secs(if *place == "large" { 9000 } else { 0 });
            gauge.poll(at, level);
            gauge
                .record(at, level, amounts, |place| *place == "layer", period_of, has_neighbours)
                .map_or("-", |writer| writer.place)
        });
        verdicts.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn directory_that_grew_is_blamed_instead_of_the_largest() {
        let steps: [Step<'_>; 3] = [
            (0, 500, &[("db", 1500)]),
            (90, 110, &[("db", 1505), ("layer", 385)]),
            (99, 95, &[("db", 1506), ("layer", 399)]),
        ];
        assert_eq!(verdicts(&steps), "- - layer");
    }

    #[test]
    fn fast_writer_is_held_at_the_floor_only_if_it_has_neighbours() {
        let steps: [Step<'_>; 4] = [
            (0, 900, &[("db", 0)]),
            (8, 95, &[("db", 805)]),
            (9, 30, &[("db", 870)]),
            (10, 20, &[("db", 880)]),
        ];
        assert_eq!(verdicts_with(true, &steps[..2]), "- db");
        assert_eq!(verdicts_with(false, &steps), "- - - db");
    }

    #[test]
    fn slow_writer_may_use_three_quarters_of_the_floor_even_after_a_burst() {
        let steps: [Step<'_>; 6] = [
            (0, 900, &[("db", 0)]),
            (8, 102, &[("db", 798)]),
            (20, 100, &[("db", 800)]),
            (29, 99, &[("db", 801)]),
            (9000, 26, &[("db", 874)]),
            (9900, 24, &[("db", 876)]),
        ];
        assert_eq!(verdicts(&steps), "- - - - - db");
    }

    #[test]
    fn burst_of_another_program_does_not_make_a_slow_writer_fast() {
        let steps: [Step<'_>; 3] =
            [(0, 900, &[("db", 0)]), (9000, 110, &[("db", 790)]), (9001, 90, &[("db", 791)])];
        assert_eq!(verdicts(&steps), "- - -");
    }

    #[test]
    fn neighbour_of_a_hog_may_make_a_large_copy() {
        let steps: [Step<'_>; 4] = [
            (0, 500, &[("db", 0), ("hog", 0)]),
            (5, 95, &[("db", 0), ("hog", 405)]),
            (8, 60, &[("db", 35), ("hog", 405)]),
            (9, 20, &[("db", 75), ("hog", 405)]),
        ];
        assert_eq!(verdicts(&steps), "- hog - db");
    }

    #[test]
    fn slow_writer_is_not_blamed_for_the_files_of_another_program() {
        let steps: [Step<'_>; 4] = [
            (0, 900, &[("db", 0)]),
            (1, 105, &[("db", 0)]),
            (600, 90, &[("db", 15)]),
            (3000, 40, &[("db", 65)]),
        ];
        assert_eq!(verdicts(&steps), "- - - -");
    }

    #[test]
    fn writer_is_not_blamed_while_another_program_writes_faster() {
        let steps: [Step<'_>; 3] = [(0, 900, &[("db", 0)]), (1, 290, &[("db", 60)]), (2, 0, &[("db", 90)])];
        assert_eq!(verdicts(&steps), "- - -");
    }

    #[test]
    fn node_that_starts_below_its_floor_stops_a_writer_only_when_it_is_almost_full() {
        let steps: [Step<'_>; 3] =
            [(0, 90, &[("db", 1900)]), (1, 50, &[("db", 1940)]), (2, 20, &[("db", 1970)])];
        assert_eq!(verdicts(&steps), "- - db");
    }

    #[test]
    fn several_writers_are_stopped_in_turn_and_their_neighbour_is_not() {
        let steps: [Step<'_>; 4] = [
            (0, 700, &[("a", 0), ("b", 0), ("db", 0)]),
            (5, 90, &[("a", 310), ("b", 290), ("db", 10)]),
            (6, 75, &[("a", 310), ("b", 305), ("db", 10)]),
            (9000, 45, &[("a", 310), ("b", 305), ("db", 40)]),
        ];
        assert_eq!(verdicts(&steps), "- a b -");
    }

    #[test]
    fn late_measurement_of_a_large_directory_is_not_a_burst() {
        let steps: [Step<'_>; 3] =
            [(0, 900, &[("large", 0)]), (9000, 50, &[("large", 0)]), (9001, 50, &[("large", 60)])];
        assert_eq!(verdicts(&steps), "- - -");
    }

    #[test]
    fn sizes_are_refreshed_twice_a_minute_and_only_if_the_disk_or_the_instances_change() {
        let start = Instant::now();
        let level = |used| Level { resource: Resource::Bytes, free: 1 << 40, used, floor: 100 };
        let mut gauge = Gauge::<&str>::default();
        gauge.record(start, level(0), BTreeMap::new(), |_| true, |_| Duration::ZERO, true);

        for (seconds, used, expected) in [(29, 5_000_000, false), (30, 5_000_000, true), (9000, 4096, false)]
        {
            assert_eq!(gauge.is_outdated(start + Duration::from_secs(seconds), level(used), false), expected);
        }
        assert!(gauge.is_outdated(start + Duration::from_secs(30), level(0), true));
    }

    #[test]
    fn restored_volume_is_not_growth() {
        assert_eq!(verdicts(&[(0, 900, &[]), (1, 50, &[("db", 850)])]), "- -");
    }
}
