//! The audit log: bounded, and divided into partitions so that one writer cannot displace the
//! history of the others.
//!
//! Each tenant, and the cluster itself, has one partition for refusals and one for everything else.
//! When the whole log is full, the largest partition loses entries. From feature level 3 on,
//! `eviction.rs` chooses them and `chain.rs` links each new entry to the one before it.

pub mod chain;
mod eviction;

use super::ClusterState;
use super::cluster::features::LEVEL_3;
use super::ids::TenantName;
use super::time::Timestamp;
use chain::{Head, Link, Verification};
use imbl::OrdMap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Every server keeps all entries in memory, at about 500 bytes each, and writes them to each snapshot.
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
    pub origin: String,
    pub link: Option<Link>,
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

    /// Identifies the member behind the entry, across all of their logins and keys.
    pub fn author(&self) -> &str {
        if self.origin.is_empty() { &self.credential } else { &self.origin }
    }

    /// Whether this version of an entry replaces the `stored` one. A batch that is proposed again must not
    /// undo an amendment, so a success can only add a result to an entry that has no detail yet.
    fn amends(&self, stored: &AuditEntry) -> bool {
        if self.outcome == AuditOutcome::Ok {
            return stored.outcome == AuditOutcome::Ok && stored.detail.is_empty() && !self.detail.is_empty();
        }
        (self.outcome, &self.reason, self.count) != (stored.outcome, &stored.reason, stored.count)
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct AuditLog {
    /// No partition is empty.
    partitions: OrdMap<Partition, OrdMap<Position, Arc<AuditEntry>>>,
    len: usize,
    /// By tenant; `None` is the cluster. Empty below feature level 3.
    heads: OrdMap<Option<TenantName>, Head>,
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
        self.start_audit_chains();
        for entry in &batch.entries {
            // Otherwise every invented name would get partitions of its own.
            let is_in_tenant_log = entry.tenant.as_ref().is_some_and(|tenant| self.has_tenant(tenant));
            if self.feature_level >= LEVEL_3 {
                self.audit.put_linked(entry, is_in_tenant_log);
            } else {
                self.audit.put(entry, is_in_tenant_log);
            }
        }
    }

    /// Links the entries that were stored below feature level 3, once that level is reached.
    pub(crate) fn start_audit_chains(&mut self) {
        if self.feature_level >= LEVEL_3 && self.audit.heads.is_empty() {
            self.audit.link_all();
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

    /// The head of every chain, with its tenant.
    pub fn heads(&self) -> impl Iterator<Item = (&Option<TenantName>, &Head)> {
        self.heads.iter()
    }

    pub fn restore_head(&mut self, tenant: Option<TenantName>, head: Head) {
        self.heads.insert(tenant, head);
    }

    /// Checks the chain of `query`'s tenant, or else every chain. Entries before `query.since` are
    /// checked, but not counted.
    pub fn verify(&self, query: &AuditQuery) -> Vec<Verification> {
        let logs: BTreeSet<&Option<TenantName>> = match &query.tenant {
            None => self.heads.keys().chain(self.partitions.keys().map(|key| &key.tenant)).collect(),
            tenant => [tenant].into(),
        };

        let verify = |tenant: &Option<TenantName>| {
            let entries = self.entries_of(tenant.as_ref());
            let head = self.heads.get(tenant).copied().unwrap_or_default();
            let entry_count = entries.iter().filter(|entry| entry.at >= query.since).count();
            Verification { tenant: tenant.clone(), head, entry_count, problems: head.check(&entries) }
        };
        logs.into_iter().map(verify).collect()
    }

    fn entries_of(&self, tenant: Option<&TenantName>) -> Vec<&AuditEntry> {
        let partitions = Partition::both_of(tenant).into_iter().filter_map(|key| self.partitions.get(&key));
        partitions.flat_map(|entries| entries.values().map(|entry| &**entry)).collect()
    }

    fn link_all(&mut self) {
        let unlinked = std::mem::take(self);
        let mut records: Vec<_> = unlinked.records().collect();
        records.sort_by_key(|(entry, _)| entry.position());
        for (entry, is_in_tenant_log) in records {
            self.link(entry, is_in_tenant_log);
        }
    }

    fn link(&mut self, entry: &AuditEntry, is_in_tenant_log: bool) {
        let tenant = partition_of(entry, is_in_tenant_log).tenant;
        let linked = self.heads.entry(tenant).or_default().extend(entry);
        self.restore(linked, is_in_tenant_log);
    }

    /// Adds an entry to its chain, in place of an earlier version.
    fn put_linked(&mut self, entry: &AuditEntry, is_in_tenant_log: bool) {
        if let Some((holder, stored)) = self.earlier_version(entry) {
            if !entry.amends(stored) {
                return;
            }
            self.remove(&holder, entry.position());
        }
        self.link(entry, is_in_tenant_log);

        if let Some(key) = self.full_partition(partition_of(entry, is_in_tenant_log)) {
            self.evict(&key);
        }
    }

    /// Adds or amends an entry as at feature level 2, so that stored logs replay to the same state.
    fn put(&mut self, entry: &AuditEntry, is_in_tenant_log: bool) {
        if let Some((holder, _)) = self.earlier_version(entry) {
            // A batch that is proposed again must not undo an amendment.
            if entry.outcome == AuditOutcome::Ok {
                return;
            }
            self.remove(&holder, entry.position());
        }
        self.restore(entry.clone(), is_in_tenant_log);

        if let Some(key) = self.full_partition(partition_of(entry, is_in_tenant_log)) {
            self.remove_oldest(&key);
        }
    }

    fn earlier_version(&self, entry: &AuditEntry) -> Option<(Partition, &AuditEntry)> {
        let mut candidates =
            Partition::both_of(entry.tenant.as_ref()).into_iter().chain(Partition::both_of(None));
        candidates.find_map(|key| {
            let stored = self.partitions.get(&key)?.get(&entry.position())?;
            Some((key, &**stored))
        })
    }

    /// The partition that must shrink after an entry was added to `grown`, if any.
    fn full_partition(&self, grown: Partition) -> Option<Partition> {
        if self.partitions.get(&grown).is_some_and(|entries| entries.len() > grown.capacity()) {
            return Some(grown);
        }
        if self.len <= ENTRIES_MAX {
            return None;
        }
        self.partitions.iter().max_by_key(|(_, entries)| entries.len()).map(|(key, _)| key.clone())
    }

    fn evict(&mut self, key: &Partition) {
        let entries = self.partitions.get(key).into_iter().flat_map(|entries| entries.values());
        let positions = eviction::plan_eviction(&entries.map(|entry| &**entry).collect::<Vec<_>>());
        for position in &positions {
            self.remove(key, *position);
        }

        // Otherwise every removed tenant would leave a head behind.
        if Partition::both_of(key.tenant.as_ref()).iter().all(|key| !self.partitions.contains_key(key)) {
            self.heads.remove(&key.tenant);
        } else if let Some(head) = self.heads.get_mut(&key.tenant) {
            head.dropped += positions.len() as u64;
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
        if let Some(entry) = entries.remove(&position) {
            self.len -= 1;
            if let Some(head) = self.heads.get_mut(&key.tenant) {
                head.release(&entry);
            }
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
mod tests;
