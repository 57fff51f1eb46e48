//! Decides which times an archive can be restored to, and from which base backup and chunks. Pure.

use super::chunks::Chunk;
use super::history::History;
use super::{Position, SEGMENT_BYTES};
use crate::snapshot::Snapshot;
use std::cmp::Reverse;
use std::collections::BTreeMap;

const TIMELINE_LABEL: &str = "timeline";
const STOP_LABEL: &str = "stop_lsn";
const TIME_LABEL: &str = "stop_ms";

/// A base backup. It includes the WAL up to the end of the segment in which it stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    /// The id of its snapshot.
    pub id: String,
    pub timeline: u32,
    pub stop_lsn: u64,
    /// The earliest time that it can be restored to, by the database's clock.
    pub time_ms: u64,
}

impl Base {
    /// `None` for a snapshot that is not a base backup.
    pub fn of(snapshot: &Snapshot) -> Option<Self> {
        let number = |label: &str| snapshot.labels.get(label)?.parse::<u64>().ok();
        Some(Self {
            id: snapshot.id.clone(),
            timeline: number(TIMELINE_LABEL)?.try_into().ok()?,
            stop_lsn: number(STOP_LABEL)?,
            time_ms: number(TIME_LABEL)?,
        })
    }

    /// The labels that [`Base::of`] reads.
    pub(crate) fn labels(timeline: u32, stop_lsn: u64, time_ms: u64) -> BTreeMap<String, String> {
        let values = [(TIMELINE_LABEL, u64::from(timeline)), (STOP_LABEL, stop_lsn), (TIME_LABEL, time_ms)];
        values.into_iter().map(|(label, value)| (label.to_owned(), value.to_string())).collect()
    }

    pub fn wal_end(&self) -> u64 {
        self.stop_lsn.next_multiple_of(SEGMENT_BYTES)
    }
}

/// Every time from `from_ms` to `until_ms` can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Window {
    pub from_ms: u64,
    pub until_ms: u64,
}

/// A base backup, and a history along which its WAL continues without a gap until some time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route<'a> {
    pub base: &'a Base,
    pub history: &'a History,
    pub until_ms: u64,
    pub end_lsn: u64,
}

/// `chunks` are sorted by their start.
pub(super) fn routes<'a>(bases: &'a [Base], histories: &'a [History], chunks: &[Chunk]) -> Vec<Route<'a>> {
    let mut routes = Vec::new();
    for history in histories {
        let runs = runs(history, chunks);
        for base in bases.iter().filter(|base| history.end_of(base.timeline) >= Some(base.wal_end())) {
            let run = runs.iter().find(|run| (run.start..=run.end).contains(&base.wal_end()));
            routes.push(Route {
                base,
                history,
                until_ms: run.map_or(0, |run| run.time_ms).max(base.time_ms),
                end_lsn: run.map_or(base.wal_end(), |run| run.end),
            });
        }
    }
    routes
}

/// Oldest first, without overlaps.
pub(super) fn windows(routes: &[Route<'_>]) -> Vec<Window> {
    let mut all: Vec<Window> =
        routes.iter().map(|route| Window { from_ms: route.base.time_ms, until_ms: route.until_ms }).collect();
    all.sort_unstable();

    let mut merged: Vec<Window> = Vec::new();
    for window in all {
        match merged.last_mut() {
            Some(last) if window.from_ms <= last.until_ms => {
                last.until_ms = last.until_ms.max(window.until_ms)
            }
            _ => merged.push(window),
        }
    }
    merged
}

/// The end of the WAL that a restore can reach.
pub(super) fn reach(routes: &[Route<'_>]) -> Option<Position> {
    let (timeline, lsn) = routes.iter().map(|route| (route.history.timeline, route.end_lsn)).max()?;
    Some(Position { timeline, lsn })
}

/// The time of the newest WAL that lies past a hole. Only the chunk that completes an upload has a time, so an
/// unfinished upload is not taken for a hole.
pub(super) fn unreachable_ms(routes: &[Route<'_>], chunks: &[Chunk]) -> Option<u64> {
    let reach = reach(routes).map(|end| (end.timeline, end.lsn));
    let beyond = chunks.iter().filter(|chunk| Some((chunk.timeline, chunk.end)) > reach);
    beyond.map(|chunk| chunk.time_ms).filter(|time_ms| *time_ms != 0).max()
}

/// The routes to a time, best first. A time after the archive's end leads to that end.
pub(super) fn choose<'a>(routes: &[Route<'a>], at_ms: u64) -> Vec<Route<'a>> {
    let end_ms = routes.iter().map(|route| route.until_ms).max().unwrap_or(0);
    let mut chosen = routes.to_vec();
    chosen.retain(|route| (route.base.time_ms..=route.until_ms).contains(&at_ms.min(end_ms)));

    // The oldest timeline that reaches a time was the current one then, even if a failover abandoned it later.
    let timelines = chosen.iter().map(|route| route.history.timeline);
    let timeline = if at_ms > end_ms { timelines.max() } else { timelines.min() };
    chosen.retain(|route| Some(route.history.timeline) == timeline);
    chosen.sort_by_key(|route| Reverse(route.base.time_ms));
    chosen
}

/// The chunks that continue a history from `start` up to its first gap, each with the range to take from it.
pub(super) fn chain(history: &History, chunks: &[Chunk], mut start: u64) -> Vec<(Chunk, u64, u64)> {
    let mut chain = Vec::new();
    for (chunk, end) in on_history(history, chunks) {
        if chunk.start <= start && start < end {
            chain.push((chunk, start, end));
            start = end;
        }
    }
    chain
}

/// WAL without a gap.
struct Run {
    start: u64,
    end: u64,
    time_ms: u64,
}

fn runs(history: &History, chunks: &[Chunk]) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for (chunk, end) in on_history(history, chunks) {
        let time_ms = if end == chunk.end { chunk.time_ms } else { 0 };
        match runs.last_mut() {
            Some(run) if chunk.start <= run.end => {
                (run.end, run.time_ms) = (run.end.max(end), run.time_ms.max(time_ms))
            }
            _ => runs.push(Run { start: chunk.start, end, time_ms }),
        }
    }
    runs
}

/// The chunks that begin within a history, each with the position at which it ends or leaves that history.
fn on_history(history: &History, chunks: &[Chunk]) -> Vec<(Chunk, u64)> {
    let cut = |chunk: &Chunk| Some((*chunk, chunk.end.min(history.end_of(chunk.timeline)?)));
    chunks.iter().filter_map(cut).filter(|(chunk, end)| chunk.start < *end).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = SEGMENT_BYTES;

    fn base(timeline: u32, stop_lsn: u64, time_ms: u64) -> Base {
        Base { id: time_ms.to_string(), timeline, stop_lsn, time_ms }
    }

    fn chunk(timeline: u32, start: u64, end: u64, time_ms: u64) -> Chunk {
        Chunk { timeline, start, end, time_ms }
    }

    /// The timeline, and the times of the base backups.
    fn chosen(routes: &[Route<'_>], at_ms: u64) -> Vec<(u32, u64)> {
        choose(routes, at_ms).iter().map(|route| (route.history.timeline, route.base.time_ms)).collect()
    }

    #[test]
    fn gap_ends_a_window_and_the_next_base_backup_opens_another() {
        let (bases, histories) = ([base(1, S - 8, 10), base(1, 6 * S - 8, 60)], [History::first(1)]);
        let chunks = [
            chunk(1, S, S + 9, 20),
            chunk(1, S + 5, 2 * S, 30),
            chunk(1, 5 * S, 6 * S, 0),
            chunk(1, 6 * S, 6 * S + 9, 70),
        ];
        let routes = routes(&bases, &histories, &chunks);

        assert_eq!(
            windows(&routes),
            [Window { from_ms: 10, until_ms: 30 }, Window { from_ms: 60, until_ms: 70 }]
        );
        assert_eq!([9, 31, 59].map(|at_ms| chosen(&routes, at_ms).len()), [0, 0, 0]);
        assert_eq!((chosen(&routes, 25), chosen(&routes, u64::MAX)), (vec![(1, 10)], vec![(1, 60)]));
        assert_eq!(chain(&histories[0], &chunks, S), [(chunks[0], S, S + 9), (chunks[1], S + 9, 2 * S)]);
    }

    #[test]
    fn wal_past_a_hole_is_unreachable_until_the_next_base_backup() {
        let unreachable = |bases: &[Base], histories: &[History], chunks: &[Chunk]| {
            unreachable_ms(&routes(bases, histories, chunks), chunks)
        };
        let (bases, first) = ([base(1, S - 8, 10), base(1, 4 * S - 8, 60)], [History::first(1)]);

        let holed = [chunk(1, S, 2 * S, 20), chunk(1, 3 * S, 3 * S + 9, 40)];
        assert_eq!(unreachable(&bases[..1], &first, &holed), Some(40));
        assert_eq!(unreachable(&[], &first, &holed), Some(40));
        assert_eq!(unreachable(&bases, &first, &holed), None);

        let unfinished = [chunk(1, S, 2 * S, 20), chunk(1, 3 * S, 4 * S, 0)];
        assert_eq!(unreachable(&bases[..1], &first, &unfinished), None);

        let failed_over = [chunk(1, S, S + 9, 20), chunk(2, S + 9, S + 30, 40)];
        let without_history_file = [History::first(1), History::first(2)];
        assert_eq!(unreachable(&bases[..1], &without_history_file, &failed_over), Some(40));
    }

    #[test]
    fn abandoned_wal_and_base_backups_serve_only_the_times_before_the_failover() {
        let bases = [base(1, S - 8, 10), base(1, 2 * S - 8, 35)];
        let histories = [History::first(1), History::parse(3, "1\t0/1000040\tpromoted").unwrap()];
        let chunks =
            [chunk(1, S, S + 0x80, 20), chunk(3, S + 0x40, S + 0x90, 50), chunk(1, S + 0x80, 2 * S, 40)];
        let routes = routes(&bases, &histories, &chunks);

        assert_eq!(windows(&routes), [Window { from_ms: 10, until_ms: 50 }]);
        assert_eq!(chosen(&routes, 38), [(1, 35), (1, 10)]);
        assert_eq!((chosen(&routes, 45), chosen(&routes, u64::MAX)), (vec![(3, 10)], vec![(3, 10)]));
        assert_eq!(
            chain(&histories[1], &chunks, S),
            [(chunks[0], S, S + 0x40), (chunks[1], S + 0x40, S + 0x90)]
        );
    }
}
