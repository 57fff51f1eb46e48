//! Chooses the finished runs that leave a job's history, so that routine runs do not displace problems.

use super::health::is_failure;
use nodectl_model::task::State;
use nodectl_model::task::job::{Health, Run};
use std::collections::BTreeSet;

/// The numbers of the runs to drop. `runs` are in the order of their ends: run order would drop a long run
/// at once.
///
/// The job keeps `length` runs. Unresolved backfill failures may exceed that, up to `length_max`.
pub(super) fn surplus(runs: &[Run], health: &Health, length: usize, length_max: usize) -> BTreeSet<u64> {
    let newest_first = || runs.iter().rev();
    let is_unresolved =
        |run: &&Run| health.failed_backfills.get(&run.request.due_ms) == Some(&run.request.number);
    let is_problem = |run: &&Run| is_failure(run.state) || run.skips.is_some();
    let is_skipped = |run: &&Run| run.state == State::Skipped;

    let mut kept = BTreeSet::new();
    let mut keep = |run: &Run, limit: usize| {
        if kept.len() < limit {
            kept.insert(run.request.number);
        }
    };
    newest_first().take(1).chain(newest_first().filter(is_unresolved)).for_each(|run| keep(run, length_max));
    newest_first().filter(is_problem).take(length / 2).for_each(|run| keep(run, length));

    // Skips take more than half of the history only if no other run needs the room.
    let mut skips = 0;
    let recent = newest_first().filter(|run| {
        skips += usize::from(is_skipped(run));
        !is_skipped(run) || skips <= length.div_ceil(2)
    });
    recent.chain(newest_first()).for_each(|run| keep(run, length));

    runs.iter().map(|run| run.request.number).filter(|number| !kept.contains(number)).collect()
}
