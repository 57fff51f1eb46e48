//! The audit log: bounded, and divided into partitions so that one writer cannot displace the
//! history of the others.
//!
//! Each tenant, and the cluster itself, has one partition for refusals and one for everything else.
//! When the whole log is full, the largest partition loses its oldest entry.

use super::ClusterState;
use super::ids::TenantName;
use super::time::Timestamp;
use imbl::OrdMap;
use std::sync::Arc;

/// Every server keeps all entries in memory, at about 400 bytes each, and writes them to each snapshot.
const ENTRIES_MAX: usize = 20_000;
const CHANGES_PER_TENANT_MAX: usize = 10_000;
const REFUSALS_PER_TENANT_MAX: usize = 1_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditBatch {
    pub entries: Vec<AuditEntry>,
}

/// One call, or several equal refusals. `audit.proto` describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditEntry {
    pub id: u64,
    pub at: Timestamp,
    pub user: String,
    pub credential: String,
    pub source: String,
    pub method: String,
    pub tenant: Option<TenantName>,
    pub app: String,
    pub target: String,
    pub detail: String,
    pub outcome: AuditOutcome,
    pub reason: String,
    pub count: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuditOutcome {
    #[default]
    Ok,
    Failed,
    Refused,
    /// The call was interrupted, and may have taken effect.
    Unknown,
}

/// Identifies and orders entries.
pub type Position = (Timestamp, u64);

impl AuditEntry {
    pub fn position(&self) -> Position {
        (self.at, self.id)
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct AuditLog {
    /// No partition is empty.
    partitions: OrdMap<Partition, OrdMap<Position, Arc<AuditEntry>>>,
    len: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Partition {
    /// `None` for the cluster's own.
    tenant: Option<TenantName>,
    holds_refusals: bool,
}

impl Partition {
    fn both_of(tenant: Option<&TenantName>) -> [Partition; 2] {
        [false, true].map(|holds_refusals| Partition { tenant: tenant.cloned(), holds_refusals })
    }

    fn capacity(&self) -> usize {
        if self.holds_refusals { REFUSALS_PER_TENANT_MAX } else { CHANGES_PER_TENANT_MAX }
    }
}

/// Selects entries. Empty fields match everything.
#[derive(Clone, Debug, Default)]
pub struct AuditQuery {
    /// Reads only this tenant's partitions.
    pub tenant: Option<TenantName>,
    pub since: Timestamp,
    pub before: Option<Position>,
    /// A name, or the id of a login or token.
    pub user: String,
    pub app: String,
    pub only_refusals: bool,
}

impl AuditQuery {
    fn matches(&self, entry: &AuditEntry) -> bool {
        let id = entry.credential.rsplit(' ').next().unwrap_or_default();
        // A member's name is followed by `#` and the login's id.
        let name = entry.user.rsplit_once('#').map_or(entry.user.as_str(), |(name, _)| name);
        let is_user = self.user.is_empty()
            || [entry.user.as_str(), name, id].contains(&self.user.as_str())
            // An entry has only the start of a login's id.
            || (self.user.len() == 32 && !id.is_empty() && self.user.starts_with(id));
        is_user
            && (self.app.is_empty() || self.app == entry.app)
            && (!self.only_refusals || entry.outcome == AuditOutcome::Refused)
    }
}

impl ClusterState {
    pub(crate) fn append_audit(&mut self, batch: &AuditBatch) {
        for entry in &batch.entries {
            // Otherwise every invented name would get partitions of its own.
            let is_in_tenant_log = entry.tenant.as_ref().is_some_and(|tenant| self.has_tenant(tenant));
            self.audit.put(entry, is_in_tenant_log);
        }
    }
}

impl AuditLog {
    /// The newest `limit` entries that match, newest first.
    pub fn find(&self, query: &AuditQuery, limit: usize) -> Vec<&AuditEntry> {
        let partitions: Vec<_> = match &query.tenant {
            None => self.partitions.values().collect(),
            tenant => Partition::both_of(tenant.as_ref())
                .iter()
                .filter_map(|key| self.partitions.get(key))
                .collect(),
        };

        let mut found: Vec<&AuditEntry> = Vec::new();
        for entries in partitions {
            let newest_first = entries.values().rev().map(|entry| &**entry);
            let in_range = newest_first
                .skip_while(|entry| query.before.is_some_and(|before| entry.position() >= before))
                .take_while(|entry| entry.at >= query.since);
            found.extend(in_range.filter(|entry| query.matches(entry)).take(limit));
        }

        found.sort_unstable_by_key(|entry| std::cmp::Reverse(entry.position()));
        found.truncate(limit);
        found
    }

    /// Every entry, with the second argument that [`AuditLog::restore`] needs for it.
    pub fn records(&self) -> impl Iterator<Item = (&AuditEntry, bool)> {
        self.partitions
            .iter()
            .flat_map(|(key, entries)| entries.values().map(move |entry| (&**entry, key.tenant.is_some())))
    }

    /// Adds an entry without applying the limits.
    pub fn restore(&mut self, entry: AuditEntry, is_in_tenant_log: bool) {
        let entries = self.partitions.entry(partition_of(&entry, is_in_tenant_log)).or_default();
        if entries.insert(entry.position(), Arc::new(entry)).is_none() {
            self.len += 1;
        }
    }

    /// Adds an entry, or amends the one at its position.
    fn put(&mut self, entry: &AuditEntry, is_in_tenant_log: bool) {
        let position = entry.position();
        let mut candidates =
            Partition::both_of(entry.tenant.as_ref()).into_iter().chain(Partition::both_of(None));
        let holds_entry =
            |key: &Partition| self.partitions.get(key).is_some_and(|entries| entries.contains_key(&position));
        if let Some(holder) = candidates.find(holds_entry) {
            // A batch that is proposed again must not undo an amendment.
            if entry.outcome == AuditOutcome::Ok {
                return;
            }
            self.remove(&holder, position);
        }
        self.restore(entry.clone(), is_in_tenant_log);

        let key = partition_of(entry, is_in_tenant_log);
        if self.partitions.get(&key).is_some_and(|entries| entries.len() > key.capacity()) {
            self.remove_oldest(&key);
        } else if self.len > ENTRIES_MAX {
            let largest = self.partitions.iter().max_by_key(|(_, entries)| entries.len());
            let largest = largest.map_or(key, |(key, _)| key.clone());
            self.remove_oldest(&largest);
        }
    }

    fn remove_oldest(&mut self, key: &Partition) {
        let oldest = self.partitions.get(key).and_then(|entries| entries.keys().next().copied());
        if let Some(position) = oldest {
            self.remove(key, position);
        }
    }

    fn remove(&mut self, key: &Partition, position: Position) {
        let Some(entries) = self.partitions.get_mut(key) else { return };
        if entries.remove(&position).is_some() {
            self.len -= 1;
        }
        if entries.is_empty() {
            self.partitions.remove(key);
        }
    }
}

fn partition_of(entry: &AuditEntry, is_in_tenant_log: bool) -> Partition {
    Partition {
        tenant: entry.tenant.clone().filter(|_| is_in_tenant_log),
        holds_refusals: entry.outcome == AuditOutcome::Refused,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Action, Command};

    fn entry(id: u64, tenant: &str, outcome: AuditOutcome) -> AuditEntry {
        let tenant = TenantName::new(tenant).ok();
        AuditEntry { id, at: Timestamp::from_unix_ms(id), tenant, outcome, count: 1, ..AuditEntry::default() }
    }

    fn of_tenant(tenant: &str) -> AuditQuery {
        AuditQuery { tenant: TenantName::new(tenant).ok(), ..AuditQuery::default() }
    }

    fn ids(log: &AuditLog, query: &AuditQuery, limit: usize) -> Vec<u64> {
        log.find(query, limit).iter().map(|entry| entry.id).collect()
    }

    #[test]
    fn audit_log_eviction_is_fair_across_tenants_and_denials() {
        let (mut log, mut id) = (AuditLog::default(), 0);
        for (tenant, outcome, count) in [
            ("quiet", AuditOutcome::Ok, 3),
            ("quiet", AuditOutcome::Refused, 1_500),
            ("a", AuditOutcome::Ok, 10_500),
            ("b", AuditOutcome::Ok, 10_500),
        ] {
            for _ in 0..count {
                id += 1;
                log.put(&entry(id, tenant, outcome), true);
            }
        }

        let quiet = ids(&log, &of_tenant("quiet"), usize::MAX);
        assert_eq!(quiet[REFUSALS_PER_TENANT_MAX..], [3, 2, 1]);
        assert_eq!((log.len, log.records().count()), (ENTRIES_MAX, ENTRIES_MAX));

        let [a, b] = ["a", "b"].map(|tenant| ids(&log, &of_tenant(tenant), usize::MAX));
        assert!(a.len().abs_diff(b.len()) <= 1, "{} and {}", a.len(), b.len());
        assert_eq!(b[0], id);
    }

    #[test]
    fn an_amendment_replaces_its_entry_and_survives_a_repeated_batch() {
        let mut log = AuditLog::default();
        for outcome in [AuditOutcome::Ok, AuditOutcome::Refused, AuditOutcome::Ok] {
            log.put(&entry(1, "a", outcome), true);
        }
        assert_eq!(log.find(&AuditQuery::default(), 9), [&entry(1, "a", AuditOutcome::Refused)]);

        let mut restored = AuditLog::default();
        for (entry, is_in_tenant_log) in log.records() {
            restored.restore(entry.clone(), is_in_tenant_log);
        }
        assert_eq!(restored, log);
    }

    #[test]
    fn pages_merge_the_partitions_and_an_unknown_tenant_gets_none() {
        let entries = [
            entry(1, "default", AuditOutcome::Ok),
            entry(2, "", AuditOutcome::Ok),
            entry(3, "default", AuditOutcome::Refused),
            entry(4, "future", AuditOutcome::Failed),
        ];

        let mut state = ClusterState::default();
        let action = Action::Audit(AuditBatch { entries: entries.to_vec() });
        let (outcome, events) = state.apply(1, &Command::new(Timestamp::default(), "test", action));
        assert!(outcome.touched.is_empty() && events.is_empty());

        let all = AuditQuery::default();
        assert_eq!(ids(&state.audit, &all, 2), [4, 3]);
        assert_eq!(ids(&state.audit, &AuditQuery { before: Some(entries[2].position()), ..all }, 2), [2, 1]);
        assert_eq!(ids(&state.audit, &of_tenant("default"), 9), [3, 1]);
        assert!(ids(&state.audit, &of_tenant("future"), 9).is_empty());
    }

    #[test]
    fn a_rejected_command_does_not_store_its_entry() {
        let mut state = ClusterState::default();
        let audit = Some(AuditBatch { entries: vec![entry(1, "default", AuditOutcome::Ok)] });
        let command = Command::new(Timestamp::default(), "test", Action::RevokeToken { id: "none".into() });
        let (outcome, _) = state.apply(1, &Command { audit, ..command });
        assert!(outcome.result.is_some());
        assert_eq!(state.audit, AuditLog::default());
    }

    #[test]
    fn a_user_is_found_by_name_or_id() {
        let (user, credential) = ("ann#1a2b3c4d".to_owned(), "login 1a2b3c4d".to_owned());
        let entry = AuditEntry { user, credential, ..AuditEntry::default() };
        let matches = |user: &str| AuditQuery { user: user.into(), ..AuditQuery::default() }.matches(&entry);
        for user in ["ann", "ann#1a2b3c4d", "1a2b3c4d", "1a2b3c4d000000000000000000000000"] {
            assert!(matches(user), "{user}");
        }
        assert!(!matches("an") && !matches("login"));
    }
}
