//! Decides how long backups are kept. Pure.
//!
//! A backup's earliest expiry is fixed when it is made, and depends only on earlier backups. Neither a shorter retention
//! nor a flood of new backups can therefore remove one.

use nodectl_model::backup::Backup;
use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// The first scheduled backup of each period is kept for at most the time beside it.
const TIERS: [(u64, u64); 4] =
    [(30 * DAY_MS, u64::MAX), (7 * DAY_MS, 365 * DAY_MS), (DAY_MS, 90 * DAY_MS), (HOUR_MS, 2 * DAY_MS)];
const SHORTEST_MS: u64 = 2 * HOUR_MS;

/// Manual backups beyond this number are kept only briefly, so that a flood blocks new ones only briefly.
const LASTING_MANUAL_MAX: usize = 30;
const BRIEF_MANUAL_MS: u64 = 2 * DAY_MS;
const MANUAL_MAX: usize = 100;
/// A member of a tenant cannot use up these.
const RESERVED_FOR_ADMINISTRATORS: usize = 100;

/// Hardly anyone would set aside the writes of a longer time.
const POINT_MS: u64 = 7 * DAY_MS;
/// Beyond this number of backups, those of restore points are kept only briefly, so that deploys cannot flood a catalogue.
const LASTING_POINTS_MAX: usize = 200;

/// Covers a weekend.
const SUPERSEDED_STATE_MS: u64 = 3 * DAY_MS;

/// A volume has shrunk if a backup is smaller than the one before by this factor. Compaction rarely frees as much.
const SHRINKING_FACTOR: u64 = 20;
/// Below this, a single temporary file can make the difference.
const SHRINKING_BYTES_MIN: u64 = 64_000;

/// The expiry of a backup that begins now.
pub fn expiry(earlier: &[Backup], retention: Duration, is_manual: bool, now_ms: u64) -> u64 {
    let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
    let until = |longest_ms: u64| now_ms.saturating_add(retention_ms.min(longest_ms));

    if is_manual {
        let is_lasting = |backup: &&Backup| backup.expires_at_ms > now_ms + BRIEF_MANUAL_MS;
        let lasting = earlier.iter().filter(|backup| backup.is_manual).filter(is_lasting).count();
        return until(if lasting < LASTING_MANUAL_MAX { u64::MAX } else { BRIEF_MANUAL_MS });
    }

    let is_first = |period_ms: u64, longest_ms: u64| {
        !earlier.iter().filter(|backup| !backup.is_manual && backup.is_good() && !backup.is_blank).any(
            |backup| {
                // One that was made under a shorter retention does not stand for its period.
                backup.at_ms / period_ms == now_ms / period_ms
                    && backup.expires_at_ms.saturating_add(period_ms) >= until(longest_ms)
            },
        )
    };
    let tier = TIERS.into_iter().find(|(period_ms, longest_ms)| is_first(*period_ms, *longest_ms));
    until(tier.map_or(SHORTEST_MS, |(_, longest_ms)| longest_ms))
}

/// The expiry of a restore point's backup that begins now.
pub(super) fn expiry_of_point(earlier: &[Backup], retention: Duration, now_ms: u64) -> u64 {
    let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
    let longest_ms = if earlier.len() < LASTING_POINTS_MAX { POINT_MS } else { SHORTEST_MS };
    now_ms.saturating_add(retention_ms.min(longest_ms))
}

/// The limit on manual backups of one repository, if it is reached.
pub fn reached_manual_limit(backups: &[Backup], is_administrator: bool, now_ms: u64) -> Option<usize> {
    let limit = MANUAL_MAX + if is_administrator { RESERVED_FOR_ADMINISTRATORS } else { 0 };
    let count = backups.iter().filter(|backup| backup.is_manual && backup.expires_at_ms > now_ms).count();
    (count >= limit).then_some(limit)
}

/// Keeps the cluster's newest state for a while after a new one is saved. A mistake is itself a change that is
/// backed up, and `restore --at` needs the state from before it.
pub(super) fn keep_superseded_state(backups: &mut [Backup], retention_ms: u64, now_ms: u64) {
    if let Some(last) = backups.iter_mut().rfind(|backup| backup.is_good()) {
        last.expires_at_ms = last.expires_at_ms.max(now_ms + retention_ms.min(SUPERSEDED_STATE_MS));
    }
}

/// All but the newest good backup, the newest consistent one, and the last one before a shrinkage. A blank backup
/// does not take the place of an earlier one. If no backup is good, the newest stays.
pub fn expendable(backups: &[Backup]) -> impl Iterator<Item = &Backup> {
    let has_data = |backup: &Backup| backup.is_good() && !backup.is_blank;
    let mut kept = shrinkages(backups);
    kept.extend(backups.iter().rposition(Backup::is_good).or(backups.len().checked_sub(1)));
    kept.extend(backups.iter().rposition(has_data));
    kept.extend(backups.iter().rposition(|backup| has_data(backup) && backup.consistency.is_consistent()));

    let others = backups.iter().enumerate().filter(move |(at, _)| !kept.contains(at));
    others.map(|(_, backup)| backup)
}

/// The positions of the backups after which a volume lost almost all its data and has not regained half of it,
/// newest first. Replacing a volume's content is deliberate, so only its last generation counts.
pub(super) fn shrinkages(backups: &[Backup]) -> Vec<usize> {
    let mut good = backups.iter().enumerate().rev().filter(|(_, backup)| backup.is_good());
    let Some((_, newest)) = good.next() else { return Vec::new() };
    let Some(generation) = newest.provenance.generation else { return Vec::new() };
    let is_same = |backup: &Backup| {
        backup.provenance.generation.map_or(backup.at_ms >= generation, |it| it == generation)
    };

    let (mut found, mut next_bytes, mut largest_bytes) = (Vec::new(), newest.size_bytes, newest.size_bytes);
    for (at, backup) in good.filter(|(_, backup)| is_same(backup)) {
        let bytes = backup.size_bytes;
        if bytes >= SHRINKING_BYTES_MIN && next_bytes <= bytes / SHRINKING_FACTOR && largest_bytes < bytes / 2
        {
            found.push(at);
        }
        (next_bytes, largest_bytes) = (bytes, largest_bytes.max(bytes));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::backup::Consistency;

    /// Makes a backup and deletes the expired ones.
    fn add(backups: &mut Vec<Backup>, at_ms: u64, retention_days: u64, is_manual: bool) {
        let retention = Duration::from_millis(retention_days * DAY_MS);
        let expires_at_ms = expiry(backups, retention, is_manual, at_ms);
        let (id, consistency) = (at_ms.to_string(), Consistency::Idle);
        backups.push(Backup { id, at_ms, expires_at_ms, is_manual, consistency, ..Backup::default() });

        let expired: Vec<Backup> =
            expendable(backups).filter(|old| old.expires_at_ms <= at_ms).cloned().collect();
        backups.retain(|backup| !expired.contains(backup));
    }

    #[test]
    fn restore_point_lasts_a_week_within_the_retention_unless_deploys_flood_the_catalogue() {
        let days = |count: u64| Duration::from_millis(count * DAY_MS);
        assert_eq!(expiry_of_point(&[], days(30), 5), 604_800_005);
        assert_eq!(expiry_of_point(&[], days(1), 5), 86_400_005);
        assert_eq!(expiry_of_point(&vec![Backup::default(); 200], days(30), 5), 7_200_005);
    }

    #[test]
    fn daily_backups_cover_the_whole_retention() {
        let mut backups = Vec::new();
        (0..100).for_each(|day| add(&mut backups, day * DAY_MS, 30, false));
        let days: Vec<u64> = backups.iter().map(|backup| backup.at_ms / DAY_MS).collect();
        assert_eq!(days, (70..100).collect::<Vec<_>>());
    }

    #[test]
    fn frequent_backups_are_thinned_and_leave_no_long_gap() {
        let mut backups = Vec::new();
        let end_ms = 400 * DAY_MS;
        (0..end_ms).step_by(HOUR_MS as usize).for_each(|at_ms| add(&mut backups, at_ms, 3650, false));

        assert!(backups.len() < 200, "{}", backups.len());
        assert_eq!(backups[0].at_ms, 0);
        for pair in backups.windows(2) {
            let (age_ms, gap_ms) = (end_ms - pair[0].at_ms, pair[1].at_ms - pair[0].at_ms);
            let period_ms = TIERS.iter().rev().find(|(_, longest_ms)| age_ms < *longest_ms).unwrap().0;
            assert!(gap_ms <= period_ms, "a gap of {gap_ms} ms at the age of {age_ms} ms");
        }
    }

    #[test]
    fn neither_a_short_retention_nor_a_flood_removes_earlier_backups() {
        let mut backups = Vec::new();
        (0..10).for_each(|day| add(&mut backups, day * DAY_MS, 30, false));
        let before = backups.clone();

        let mut now_ms = 10 * DAY_MS;
        while reached_manual_limit(&backups, false, now_ms).is_none() {
            now_ms += 1000;
            add(&mut backups, now_ms, 1, true);
        }
        add(&mut backups, 10 * DAY_MS + HOUR_MS, 1, false);

        assert!(backups.starts_with(&before));
        assert_eq!(reached_manual_limit(&backups, true, now_ms), None);
        assert_eq!(reached_manual_limit(&backups, false, now_ms + BRIEF_MANUAL_MS), None);
    }

    #[test]
    fn newest_good_and_newest_consistent_backups_never_expire() {
        let backup = |id: &str, consistency, is_damaged| Backup {
            id: id.into(),
            consistency,
            is_damaged,
            ..Backup::default()
        };
        let backups = [
            backup("old", Consistency::Paused, false),
            backup("consistent", Consistency::Paused, false),
            backup("live", Consistency::Live, false),
            backup("newest", Consistency::Live, false),
            backup("damaged", Consistency::Paused, true),
        ];

        let ids: Vec<&str> = expendable(&backups).map(|backup| backup.id.as_str()).collect();
        assert_eq!(ids, ["old", "live", "damaged"]);
        assert_eq!(expendable(&backups[4..]).count(), 0);
    }
}
