//! A Postgres member's use of the resources that can run out, and the thresholds at which it is short of one.

use super::Database;
use super::protocol::Report;
use super::users::User;
use crate::cluster::records::DATABASE_SHORTAGES;
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Followed by a database's id. The value lists its [`Shortage`]s.
pub const SHORTAGES_PREFIX: &str = "database/shortages/";

/// Postgres refuses writes at an age of 2.1 billion. Autovacuum normally keeps it near 200 million.
const TRANSACTION_ID_AGE_MAX: u64 = 1_000_000_000;
/// A tenth of the disk must be free, but within these bounds. The lower one is well above a full disk.
const DISK_MARGIN_BYTES: (u64, u64) = (200_000_000, 10_000_000_000);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// Of clients, without the supervisor's own.
    pub connections: u32,
    /// `max_connections`.
    pub connection_limit: u32,
    /// The part of the limit that apps cannot use.
    pub reserved_connections: u32,
    /// All databases, without WAL.
    pub size_bytes: u64,
    pub disk_free_bytes: u64,
    pub disk_bytes: u64,
    /// Includes prepared transactions.
    pub longest_transaction_seconds: u64,
    /// Of the oldest transaction or multixact id that is not frozen.
    pub transaction_id_age: u64,
    pub users: Vec<User>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Resource {
    Connections,
    Disk,
    TransactionIds,
}

/// The member in `slot` will soon run out of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shortage {
    pub resource: Resource,
    pub slot: u32,
}

impl Usage {
    /// A shortage that `is_known` ends only with a margin, so that it does not come and go.
    pub fn is_short_of(&self, resource: Resource, is_known: bool) -> bool {
        let tenths = if is_known { 9 } else { 10 };
        match resource {
            Resource::Connections => {
                let available = u64::from(self.connection_limit.saturating_sub(self.reserved_connections));
                self.connections > 0 && u64::from(self.connections) * 100 >= available * 8 * tenths
            }
            Resource::Disk => {
                let margin = (self.disk_bytes / 10).clamp(DISK_MARGIN_BYTES.0, DISK_MARGIN_BYTES.1);
                self.disk_free_bytes < margin * 10 / tenths
            }
            Resource::TransactionIds => self.transaction_id_age >= TRANSACTION_ID_AGE_MAX / 10 * tenths,
        }
    }
}

impl Resource {
    pub const ALL: [Self; 3] = [Self::Connections, Self::Disk, Self::TransactionIds];

    pub fn noun(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Disk => "disk space",
            Self::TransactionIds => "transaction ids",
        }
    }
}

impl Shortage {
    pub fn describe(self) -> String {
        format!("member {} is running out of {}", self.slot, self.resource.noun())
    }
}

/// The current shortages of the members in `slots`. A member without measurements keeps its `known` ones.
pub fn shortages(
    slots: std::ops::RangeInclusive<u32>,
    reports: &BTreeMap<u32, Report>,
    known: &BTreeSet<Shortage>,
) -> BTreeSet<Shortage> {
    let all = slots.flat_map(|slot| Resource::ALL.map(|resource| Shortage { resource, slot }));
    let is_current = |shortage: &Shortage| {
        let usage = reports.get(&shortage.slot).and_then(|report| report.usage.as_ref());
        let is_known = known.contains(shortage);
        usage.map_or(is_known, |usage| usage.is_short_of(shortage.resource, is_known))
    };
    all.filter(is_current).collect()
}

impl ClusterState {
    /// The shortages that the leader has recorded.
    pub fn database_shortages(&self, database: &Database) -> BTreeSet<Shortage> {
        let setting = self.setting(&format!("{SHORTAGES_PREFIX}{}", database.id));
        setting.and_then(|setting| setting.readable(&DATABASE_SHORTAGES)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    #[test]
    fn shortage_begins_at_its_threshold_and_ends_with_a_margin() {
        let connections = |connections| {
            let usage =
                Usage { connections, connection_limit: 104, reserved_connections: 4, ..Usage::default() };
            (Resource::Connections, usage)
        };
        let disk = |disk_free_bytes, disk_bytes| {
            (Resource::Disk, Usage { disk_free_bytes, disk_bytes, ..Usage::default() })
        };
        let age =
            |transaction_id_age| (Resource::TransactionIds, Usage { transaction_id_age, ..Usage::default() });

        for ((resource, usage), begins, lasts) in [
            (connections(71), false, false),
            (connections(79), false, true),
            (connections(80), true, true),
            (disk(6 * GB, 50 * GB), false, false),
            (disk(5 * GB, 50 * GB), false, true),
            (disk(4 * GB, 50 * GB), true, true),
            (disk(20 * GB, 4000 * GB), false, false),
            (disk(GB / 6, GB), true, true),
            (age(200_000_000), false, false),
            (age(950_000_000), false, true),
            (age(1_000_000_000), true, true),
        ] {
            let found = (usage.is_short_of(resource, false), usage.is_short_of(resource, true));
            assert_eq!(found, (begins, lasts), "{usage:?}");
        }
    }

    #[test]
    fn member_without_measurements_keeps_its_shortages() {
        let known = [1, 2].map(|slot| Shortage { resource: Resource::Disk, slot });
        let usage = Usage { disk_free_bytes: 40 * GB, disk_bytes: 50 * GB, ..Usage::default() };
        let reports = [(1, Report { usage: Some(usage), ..Report::default() })].into();

        assert_eq!(shortages(1..=3, &reports, &known.into()), [known[1]].into());
    }
}
