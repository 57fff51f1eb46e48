//! Retention, and the removal of data that no snapshot uses.
//!
//! Data is deleted only after every remaining snapshot was read and found whole without it.

use crate::error::{Error, Result};
use crate::lock::{Mode, PATIENCE};
use crate::repair::{Survey, rebuild_index};
use crate::repository::{Repository, Session};
use crate::snapshot::{Consistency, Snapshot, SnapshotFiles};
use crate::store::TEMPORARY;
use rustic_core::jiff::{Span, Zoned};
use rustic_core::repofile::SnapshotFile;
use rustic_core::{FileType, Id, KeepOptions, LimitOption, PruneOptions};
use std::collections::BTreeSet;
use std::time::Duration;

/// The options of `restic forget`, in UTC. The newest snapshot, and the newest that is as of one moment, always
/// stay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Retention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
    /// Counted back from the newest snapshot, so that backups do not expire while new ones fail.
    pub within: Duration,
}

#[derive(Debug, Default)]
pub struct Pruned {
    /// Oldest first. Those whose files are damaged have `damage` set.
    pub remaining: Vec<Snapshot>,
    /// The ids of those among them that the store refused to delete.
    pub protected: Vec<String>,
    pub freed_bytes: u64,
    /// The reason that the data of the removed snapshots is still there.
    pub warning: Option<String>,
}

impl Repository {
    /// Removes the snapshots in `forget` and those that `keep` does not keep, then their data.
    ///
    /// # Errors
    /// The store fails, or the repository is locked. The remaining snapshots are whole in any case.
    pub fn prune(&self, forget: &[String], keep: Option<Retention>) -> Result<Pruned> {
        if !self.exists()? {
            return Ok(Pruned::default());
        }
        let session = self.lock(Mode::Exclusive, PATIENCE)?;
        let SnapshotFiles { mut readable, mut damaged } = self.snapshot_files()?;
        let stored: BTreeSet<Id> = readable.iter().map(|file| *file.id).chain(damaged.clone()).collect();
        let mut unwanted: BTreeSet<Id> = forget.iter().filter_map(|id| id.parse().ok()).collect();
        self.check_listing(&stored, &unwanted)?;

        let wanted: Vec<_> = readable.iter().filter(|file| !unwanted.contains(&file.id)).cloned().collect();
        unwanted.extend(keep.map(|keep| keep.expired(&wanted)).transpose()?.unwrap_or_default());

        let mut pruned = Pruned::default();
        for id in stored.intersection(&unwanted) {
            if session.0.delete(FileType::Snapshot, id)? {
                readable.retain(|file| *file.id != *id);
                damaged.retain(|other| other != id);
            } else {
                pruned.protected.push(id.to_hex().to_string());
            }
        }
        pruned.remaining =
            damaged.iter().map(Snapshot::unreadable).chain(readable.iter().map(Snapshot::of)).collect();

        // A snapshot that cannot be read now may be readable later, and may use any of the data.
        session.0.keep_snapshots(readable.iter().map(|file| *file.id).collect());
        let freed = match damaged.first() {
            Some(id) => Err(self.corrupt(format!("the file of backup {id} is damaged"))),
            None => self.remove_unused_data(&session),
        };
        match freed {
            Ok(freed_bytes) => pruned.freed_bytes = freed_bytes,
            Err(error @ Error::Corrupt { .. }) => {
                pruned.warning =
                    Some(format!("unused data stays until the damaged backups are removed: {error}"));
            }
            Err(error @ Error::Unavailable { .. }) => {
                pruned.warning = Some(format!("unused data stays: {error}"))
            }
            Err(error) => return Err(error),
        }
        Ok(pruned)
    }

    /// Fails if the store has a snapshot that is not among `listed`. Its data would be taken for garbage, and so may
    /// that of others. Those in `expected` are asked for by name.
    fn check_listing(&self, listed: &BTreeSet<Id>, expected: &BTreeSet<Id>) -> Result<()> {
        let mut is_incomplete = self.files(FileType::Snapshot)?.iter().any(|(id, _)| !listed.contains(id));
        for id in expected.difference(listed) {
            is_incomplete |= self.store.get(&self.file(FileType::Snapshot, id), None)?.is_some();
        }

        if is_incomplete {
            let cause = "its list of backups is incomplete, so nothing was deleted".into();
            return Err(Error::Unreachable { store: self.store.url().into(), cause });
        }
        Ok(())
    }

    fn remove_unused_data(&self, session: &Session) -> Result<u64> {
        let packs = format!("{}/data", self.path);
        let before = self.store.list(&packs)?;
        for (name, _) in before.iter().filter(|(name, _)| name.contains(TEMPORARY)) {
            self.store.delete(&format!("{packs}/{}/{name}", name.get(..2).unwrap_or_default()))?;
        }

        let mut options = PruneOptions::default();
        // The exclusive lock makes rustic's two-phase deletion needless, and stock restic does not know it.
        options.instant_delete = true;
        options.max_unused = LimitOption::Percentage(10);
        // In a store that refuses deletions, repacking only adds copies.
        options.max_repack =
            LimitOption::Percentage(if self.store.undeletable().is_empty() { 25 } else { 0 });
        // Otherwise blobs are copied without being decrypted, and a garbled read replaces the intact original.
        options.fast_repack = false;

        remove_unreadable_packs(session, &options)?;
        let repository = session.open()?;
        let plan = session.run(repository.prune_plan(&options))?;
        session.run(repository.prune(&options, plan))?;

        let total = |files: &[(String, u64)]| files.iter().map(|(_, size)| size).sum::<u64>();
        Ok(total(&before).saturating_sub(total(&self.store.list(&packs)?)))
    }
}

/// Deletes the packs that are damaged or withheld, and fails unless the other packs have all that the snapshots
/// use. rustic_core would keep either of two copies of a blob.
fn remove_unreadable_packs(session: &Session, options: &PruneOptions) -> Result<()> {
    let mut survey = Survey::take(session)?;
    survey.find_withheld(session)?;
    // Otherwise the packs of a lost index file would be taken for garbage.
    let mut unreadable = if survey.is_sound() { BTreeSet::new() } else { survey.repair(session)? };
    unreadable.extend(survey.withheld_packs());
    survey.restrict(session);
    if unreadable.is_empty() {
        return Ok(());
    }

    let plan = session.run(session.open()?.prune_plan(options));
    plan.map_err(|error| survey.refusal().cloned().unwrap_or(error))?;
    unreadable.iter().for_each(|id| session.0.hide(*id));
    rebuild_index(session)?;
    unreadable.iter().try_for_each(|id| session.0.delete(FileType::Pack, id).map(drop))
}

impl Retention {
    /// `snapshots` are oldest first.
    fn expired(self, snapshots: &[SnapshotFile]) -> Result<Vec<Id>> {
        const CENTURY_SECONDS: u64 = 100 * 365 * 86_400;
        let count = |count: u32| Some(i32::try_from(count).unwrap_or(i32::MAX));
        let mut options = KeepOptions::default();
        options.keep_last = count(self.last.max(1));
        options.keep_hourly = count(self.hourly);
        options.keep_daily = count(self.daily);
        options.keep_weekly = count(self.weekly);
        options.keep_monthly = count(self.monthly);
        options.keep_yearly = count(self.yearly);
        options.keep_within =
            Some(Span::new().seconds(self.within.as_secs().min(CENTURY_SECONDS).cast_signed()));

        let is_consistent =
            |file: &&SnapshotFile| Snapshot::of(file).consistency.is_some_and(Consistency::is_of_one_moment);
        options
            .keep_ids
            .extend(snapshots.iter().rfind(is_consistent).map(|file| file.id.to_hex().to_string()));

        let verdicts = options
            .apply(snapshots.to_vec(), &Zoned::now())
            .map_err(|error| Error::failed(error.display_log()))?;
        Ok(verdicts.iter().filter(|verdict| !verdict.keep).map(|verdict| *verdict.snapshot.id).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustic_core::jiff::{Timestamp, tz::TimeZone};
    use std::collections::BTreeMap;

    #[test]
    fn retention_keeps_its_periods_and_the_newest_consistent_snapshot() {
        let snapshot = |number: u8| {
            let time = Timestamp::from_second(i64::from(number) * 12 * 3600).unwrap().to_zoned(TimeZone::UTC);
            let mut file = SnapshotFile { time, id: Id::new([number; 32]).into(), ..Default::default() };
            let consistency = if number <= 2 { Consistency::Paused } else { Consistency::Live };
            crate::snapshot::tag(&mut file, &BTreeMap::new(), consistency, Duration::ZERO);
            file
        };
        let snapshots: Vec<_> = (1..10).map(snapshot).collect();
        let kept = |retention: Retention| {
            let expired = retention.expired(&snapshots).unwrap();
            (1..10).filter(|number| !expired.contains(&Id::new([*number; 32]))).collect::<Vec<u8>>()
        };

        assert_eq!(kept(Retention::default()), [2, 9]);
        assert_eq!(kept(Retention { daily: 3, ..Default::default() }), [2, 5, 7, 9]);
        assert_eq!(
            kept(Retention { within: Duration::from_secs(25 * 3600), ..Default::default() }),
            [2, 7, 8, 9]
        );
    }
}
