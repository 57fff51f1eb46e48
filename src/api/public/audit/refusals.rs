//! Aggregates refusals, so that a flood of them adds few entries to the log.

use nodectl_model::audit::{AuditEntry, AuditOutcome};
use nodectl_model::ids::TenantName;
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// Equal refusals within this time share one entry.
const WINDOW: Duration = Duration::from_secs(60);
/// For each group in a window. One further entry counts all the others.
const DISTINCT_MAX: usize = 20;

/// The tenant and the author, which is empty for anonymous callers. A flood in one group hides nothing in another.
type Group = (Option<TenantName>, String);

#[derive(Default)]
pub(super) struct Refusals {
    window_start: Timestamp,
    groups: BTreeMap<Group, Vec<Counted>>,
    has_unwritten: bool,
}

struct Counted {
    entry: AuditEntry,
    written_count: u32,
}

impl Refusals {
    pub fn add(&mut self, entry: AuditEntry) {
        if !self.has_unwritten && entry.at.since(self.window_start) >= WINDOW {
            self.window_start = entry.at;
            self.groups.clear();
        }
        self.has_unwritten = true;

        let group = self.groups.entry((entry.tenant.clone(), entry.author().to_owned())).or_default();
        let equal = group.iter().position(|known| is_repeat(&known.entry, &entry));
        match equal.or((group.len() > DISTINCT_MAX).then_some(DISTINCT_MAX)) {
            Some(index) => group[index].entry.count = group[index].entry.count.saturating_add(1),
            None => {
                let entry = if group.len() == DISTINCT_MAX { remainder(entry) } else { entry };
                group.push(Counted { entry, written_count: 0 });
            }
        }
    }

    /// The entries that are new, or whose count has risen, since the last call.
    pub fn take_unwritten(&mut self) -> Vec<AuditEntry> {
        self.has_unwritten = false;
        let mut unwritten = Vec::new();
        for counted in self.groups.values_mut().flatten() {
            if counted.written_count != counted.entry.count {
                counted.written_count = counted.entry.count;
                unwritten.push(counted.entry.clone());
            }
        }
        unwritten
    }
}

fn is_repeat(a: &AuditEntry, b: &AuditEntry) -> bool {
    (&a.user, &a.credential, &a.source, &a.method, &a.target, &a.detail, &a.reason)
        == (&b.user, &b.credential, &b.source, &b.method, &b.target, &b.detail, &b.reason)
}

fn remainder(first: AuditEntry) -> AuditEntry {
    AuditEntry {
        id: first.id,
        at: first.at,
        credential: first.author().to_owned(),
        tenant: first.tenant,
        user: "various".to_owned(),
        method: "various".to_owned(),
        outcome: AuditOutcome::Refused,
        reason: "too many different refusals to list".to_owned(),
        count: 1,
        ..AuditEntry::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(at_ms: u64, source: usize) -> AuditEntry {
        let at = Timestamp::from_unix_ms(at_ms);
        AuditEntry { id: at_ms, at, source: source.to_string(), count: 1, ..AuditEntry::default() }
    }

    fn take(refusals: &mut Refusals) -> Vec<(u64, u32)> {
        refusals.take_unwritten().iter().map(|entry| (entry.id, entry.count)).collect()
    }

    #[test]
    fn repeated_denials_within_a_minute_share_one_audit_entry() {
        let mut refusals = Refusals::default();
        refusals.add(refusal(1, 0));
        assert_eq!(take(&mut refusals), [(1, 1)]);
        assert!(take(&mut refusals).is_empty());
        refusals.add(refusal(2, 0));
        assert_eq!(take(&mut refusals), [(1, 2)]);
        refusals.add(refusal(61_000, 0));
        assert_eq!(take(&mut refusals), [(61_000, 1)]);
    }

    #[test]
    fn anonymous_denial_flood_does_not_evict_authenticated_denials() {
        let mut refusals = Refusals::default();
        for source in 0..1000 {
            refusals.add(refusal(1, source));
        }
        refusals.add(AuditEntry { credential: "login 1a2b3c4d".into(), ..refusal(2, 0) });
        let entries = take(&mut refusals);
        assert_eq!(entries.len(), DISTINCT_MAX + 2);
        assert_eq!(entries.iter().map(|(_, count)| count).sum::<u32>(), 1001);
        assert!(entries.contains(&(2, 1)));
    }
}
