//! Chooses the instance to stop among the writers of a shared volume, by the kernel's write counters.

use super::floor::Resource;
use super::ledger::Account;
use crate::containers::Host;
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use nodectl_runtime::Container;
use std::collections::BTreeMap;
use std::fs;

/// The bytes that each writer of a shared volume has written.
#[derive(Default)]
pub(super) struct WriteCounters {
    totals: BTreeMap<InstanceId, u64>,
    /// Between the last two readings.
    growth: BTreeMap<InstanceId, u64>,
    used_bytes: u64,
    /// The space that the disk has lost between the last two readings.
    lost_bytes: u64,
}

impl WriteCounters {
    /// Reads the counters of the instances that share a directory, on a disk that now has `used_bytes`.
    pub fn update(&mut self, host: &Host, accounts: &[Account], used_bytes: u64) {
        let shared = accounts.iter().filter(|account| account.writers.len() > 1);
        let totals = shared.flat_map(|account| &account.writers).filter_map(|writer| {
            Some((writer.instance.id, written_by(&host.running(writer.instance.id)?).disk_bytes))
        });
        self.record(totals.collect(), used_bytes);
    }

    /// The only writer of a directory, or the likeliest to take `resource`. `None` if none of several has written.
    pub fn main_writer<'a>(&self, account: &'a Account, resource: Resource) -> Option<&'a Assignment> {
        if let [only] = &account.writers[..] {
            return Some(only);
        }
        let id = self.likeliest(account.writers.iter().map(|writer| writer.instance.id), resource)?;
        account.writers.iter().find(|writer| writer.instance.id == id)
    }

    fn record(&mut self, totals: BTreeMap<InstanceId, u64>, used_bytes: u64) {
        let growth = |(id, total): (&InstanceId, &u64)| {
            (*id, total.saturating_sub(self.totals.get(id).copied().unwrap_or(0)))
        };
        self.growth = totals.iter().map(growth).collect();
        self.totals = totals;
        self.lost_bytes = used_bytes.saturating_sub(self.used_bytes);
        self.used_bytes = used_bytes;
    }

    /// The counters include rewrites, as of a database's pages. The writer is therefore the one whose count is nearest
    /// to the lost space. Inodes have no counter, so the busiest is taken.
    fn likeliest(
        &self,
        instances: impl Iterator<Item = InstanceId>,
        resource: Resource,
    ) -> Option<InstanceId> {
        let expected = if resource == Resource::Bytes { self.lost_bytes } else { u64::MAX };
        let written = instances.filter_map(|id| Some((*self.growth.get(&id)?, id)));
        let nearest =
            written.filter(|(bytes, _)| *bytes > 0).min_by_key(|(bytes, _)| bytes.abs_diff(expected));
        nearest.map(|(_, id)| id)
    }
}

/// The kernel's counters of a container's processes, with the children that they have waited for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Written {
    /// Passed to `write`, for any destination.
    pub output_bytes: u64,
    /// Changed on a disk, in whole pages.
    pub disk_bytes: u64,
}

pub(crate) fn written_by(container: &Container) -> Written {
    let mut written = Written::default();
    // A process may end at any time.
    for text in
        container.pids().into_iter().filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/io")).ok())
    {
        let counter = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
        written.output_bytes += counter("wchar: ").unwrap_or(0);
        written.disk_bytes += counter("write_bytes: ").unwrap_or(0);
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_whose_writes_explain_the_lost_space_is_chosen() {
        let instances = [InstanceId(1), InstanceId(2)];
        let mut counters = WriteCounters::default();
        let mut likeliest = |totals: [u64; 2], used_bytes| {
            counters.record(instances.into_iter().zip(totals).collect(), used_bytes);
            counters.likeliest(instances.into_iter(), Resource::Bytes)
        };

        assert_eq!(likeliest([9000, 0], 9000), Some(InstanceId(1)));
        assert_eq!(likeliest([9010, 500], 9510), Some(InstanceId(2)));
        assert_eq!(likeliest([11_010, 1000], 10_010), Some(InstanceId(2)), "the first only rewrites");
        assert_eq!(likeliest([11_010, 1000], 10_010), None);
    }
}
