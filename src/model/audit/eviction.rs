//! Chooses the entries that a full partition drops, so that a flood of calls displaces only itself.

use super::{AuditEntry, AuditOutcome, Position};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// A full partition drops this fraction of its entries at once. The choice reads the whole partition,
/// so each write pays for reading about ten entries, and no index has to be kept. Those reads miss the
/// CPU's caches: at fifty entries, they took a sixth of a write's time.
const BATCH_DIVISOR: usize = 10;

type Grouping = for<'a> fn(&'a AuditEntry) -> &'a str;

/// From the widest group to the narrowest. A member can make many logins and keys, so those share the
/// room of their token. The method and outcome keep a member from burying their own changes.
const GROUPINGS: [Grouping; 4] = [
    AuditEntry::author,
    |entry| entry.credential.as_str(),
    |entry| entry.method.as_str(),
    |entry| if entry.outcome == AuditOutcome::Ok { "ok" } else { "" },
];

/// The positions to drop from a full partition, whose `entries` are given oldest first.
pub(super) fn plan_eviction(entries: &[&AuditEntry]) -> Vec<Position> {
    oldest_of_largest(entries, (entries.len() / BATCH_DIVISOR).max(1), &GROUPINGS)
}

/// Takes `count` entries, each from the group that is then the largest. Among equals, the oldest entry goes.
fn oldest_of_largest(entries: &[&AuditEntry], count: usize, groupings: &[Grouping]) -> Vec<Position> {
    let Some((key_of, narrower)) = groupings.split_first() else {
        return entries.iter().take(count).map(|entry| entry.position()).collect();
    };

    let mut groups: BTreeMap<&str, Vec<&AuditEntry>> = BTreeMap::new();
    // A partition fills up through floods, so most entries belong to long runs of one group.
    for run in entries.chunk_by(|one, next| key_of(one) == key_of(next)) {
        groups.entry(key_of(run[0])).or_default().extend_from_slice(run);
    }
    let groups: Vec<Vec<&AuditEntry>> = groups.into_values().collect();

    let rank = |index: usize, taken: usize| {
        let oldest = groups[index].get(taken)?;
        Some((groups[index].len() - taken, Reverse(oldest.position()), index))
    };
    let mut largest: BinaryHeap<_> = (0..groups.len()).filter_map(|index| rank(index, 0)).collect();
    let mut taken = vec![0; groups.len()];
    for _ in 0..count {
        let Some((_, _, index)) = largest.pop() else { break };
        taken[index] += 1;
        largest.extend(rank(index, taken[index]));
    }

    let losers = groups.iter().zip(taken).filter(|(_, count)| *count > 0);
    losers.flat_map(|(group, count)| oldest_of_largest(group, count, narrower)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(origin: &str, credential: &str, method: &str) -> AuditEntry {
        let (origin, credential, method) = (origin.into(), credential.into(), method.into());
        AuditEntry { origin, credential, method, ..AuditEntry::default() }
    }

    /// The ids that are dropped from 10 entries like `history`, followed by 190 from `flood`.
    fn dropped(history: &AuditEntry, flood: impl Fn(u64) -> AuditEntry) -> Vec<u64> {
        let numbered = |id| AuditEntry { id, ..if id < 10 { history.clone() } else { flood(id) } };
        let entries: Vec<AuditEntry> = (0..200).map(numbered).collect();
        let mut ids: Vec<u64> =
            plan_eviction(&entries.iter().collect::<Vec<_>>()).iter().map(|at| at.1).collect();
        ids.sort_unstable();
        ids
    }

    #[test]
    fn a_flood_displaces_only_its_own_entries() {
        let history = entry("token a", "login 1", "Apps/Deploy");
        for (case, flood) in [
            ("another member", entry("token b", "login 2", "Apps/Deploy")),
            ("another login of the token", entry("token a", "login 2", "Apps/Deploy")),
            ("another method", entry("token a", "login 1", "Apps/Stop")),
            ("failures", AuditEntry { outcome: AuditOutcome::Failed, ..history.clone() }),
        ] {
            assert_eq!(dropped(&history, |_| flood.clone()), Vec::from_iter(10..30), "{case}");
        }
    }

    #[test]
    fn many_logins_of_one_token_count_as_one_member() {
        let flood = |id| entry("token b", &format!("login {id}"), "Apps/Deploy");
        assert_eq!(dropped(&entry("", "local", "Apps/Deploy"), flood), Vec::from_iter(10..30));
    }

    #[test]
    fn equal_entries_are_dropped_oldest_first() {
        let same = entry("", "local", "Apps/Deploy");
        assert_eq!(dropped(&same, |_| same.clone()), Vec::from_iter(0..20));
    }
}
