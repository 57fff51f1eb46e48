//! Makes base backups when they are due, and deletes those that no retained time needs.

use super::catalogue::{self, RETENTION_LABEL, Survey};
use super::shortening::{self, Shortening};
use super::{AUTHOR, Archiver, RETRY_INTERVAL, Subject, next_failure, notice, operation};
use crate::backups::Access;
use crate::backups::built_in::is_too_large;
use crate::backups::series::retry_at_ms;
use nodectl_model::ClusterState;
use nodectl_model::backup::{self, Store, built_in};
use nodectl_model::command::Action;
use nodectl_model::database::archive::{Archive, BaseBackup, ROOT};
use nodectl_model::ids::AppKey;
use nodectl_model::resources::Bytes;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::database_job::Work;
use nodectl_proto::v1::{self, BackupJobFailure, StoredSnapshot};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;

/// A restore needs disk space and time for all WAL since its base backup, so that is kept below this or the
/// database's size, whichever is more.
const WAL_BYTES_PER_BASE: u64 = 4 << 30;
const FIRST_EXPIRY_DELAY: Duration = Duration::from_secs(600);
/// A holder counts as full for this long after it has refused a backup: longer than the wait between two attempts.
const FULL_FOR_MS: u64 = 2 * 3_600_000;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(6 * 3600);

impl Archiver {
    pub(super) async fn back_up(self, subject: Subject) {
        let mut trimmed_at_ms = 0;
        while let Some((state, database)) = self.current(&subject) {
            let full_at_ms = state.database_archive(&database).map_or(0, |it| full_at_ms(&state, &it.path));
            if full_at_ms > trimmed_at_ms {
                trimmed_at_ms = full_at_ms;
                self.expire(&database.key).await;
                continue;
            }

            let started_ms = self.store.now().unix_ms;
            let due = state.backup_store().zip(state.database_archive(&database));
            let due = due.filter(|(store, archive)| is_due(&state, store, archive, started_ms));
            let (Some((store, archive)), Some(primary)) = (due, state.primary_volume(&database)) else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };

            let system = match catalogue::primary_release(&state, &database) {
                Some(release) => self.databases.base_system(release).await,
                None => None,
            };
            let job = v1::BaseBackupJob {
                labels: catalogue::labels(&state, &database, store.retention_ms, system),
            };
            let outcome = self.write_job(&archive.path, Some(primary), Work::BaseBackup(job)).await;
            let made = outcome.map(|reply| reply.snapshots.into_iter().next().unwrap_or_default());
            let now_ms = self.store.now().unix_ms;
            let change = |current: &mut Archive| note_base(current, archive.run, &made, started_ms, now_ms);
            if !self.update(&subject, &archive.path, &change).await {
                sleep(30 * RETRY_INTERVAL).await;
            }

            let key = &database.key;
            match &made {
                Ok(snapshot) => {
                    let message = format!("database {key} was backed up ({})", Bytes(snapshot.size_bytes));
                    let action = Action::Record { changes: Vec::new(), notices: vec![notice(key, message)] };
                    let _ = self.store.propose(AUTHOR, action).await;
                    self.expire(key).await;
                }
                Err(error) => {
                    tracing::warn!(%error, database = %key, "could not make a base backup");
                    if error.kind() == Kind::StoreFull
                        && let Err(error) = self.delete_unused_data(&archive.path).await
                    {
                        tracing::warn!(%error, database = %key, "could not delete a partial base backup");
                    }
                }
            }
        }
    }

    async fn delete_unused_data(&self, path: &str) -> Result<(), BackupJobFailure> {
        let access = Access::open(&self.store.view().state, &self.vault)?;
        let prune = Operation::Prune(v1::PruneJob { repository: path.to_owned(), ..Default::default() });
        self.runner.run_job(None, access.job(prune)).await.map(drop)
    }

    /// Also reaches the archives of removed databases.
    pub(super) async fn expire_periodically(self) {
        self.purge_for(FIRST_EXPIRY_DELAY).await;
        loop {
            match self.archive_owners().await {
                Ok(owners) => {
                    for key in owners {
                        self.expire(&key).await;
                    }
                }
                Err(error) => tracing::warn!(%error, "could not list the archives of databases"),
            }
            if let Err(error) = self.expire_orphans().await {
                tracing::warn!(%error, "could not expire the archives of removed tenants");
            }
            if let Err(error) = self.sweep_keepers().await {
                tracing::warn!(%error, "could not delete the expired backups of nodes that have left");
            }
            self.purge_for(EXPIRY_INTERVAL).await;
        }
    }

    async fn archive_owners(&self) -> Result<BTreeSet<AppKey>, BackupJobFailure> {
        let state = self.store.view().state;
        let paths = catalogue::paths(&Access::open(&state, &self.vault)?, &*self.runner, ROOT).await?;
        Ok(paths.iter().filter_map(|path| state.archive_owner(path)).collect())
    }

    async fn expire(&self, key: &AppKey) {
        if let Err(error) = self.try_expire(key).await {
            tracing::warn!(%error, database = %key, "could not delete expired backups");
        }
    }

    async fn try_expire(&self, key: &AppKey) -> Result<(), BackupJobFailure> {
        let state = self.store.view().state;
        let access = Access::open(&state, &self.vault)?;
        let mut bases: Vec<(String, StoredSnapshot)> = Vec::new();
        let mut without_base: Vec<String> = Vec::new();
        for path in catalogue::paths(&access, &*self.runner, &state.archive_directory(key)).await? {
            let list = Operation::ListSnapshots(v1::ListSnapshotsJob { repository: path.clone() });
            let listed = self.runner.run_job(None, access.job(list)).await?;
            if listed.snapshots.is_empty() && listed.warnings.is_empty() {
                without_base.push(path.clone());
            }
            bases.extend(listed.snapshots.into_iter().map(|snapshot| (path.clone(), snapshot)));
        }

        // A restore takes no lock.
        let state = self.store.view().state;
        if is_being_restored(&state, key) {
            return Ok(());
        }

        let live = state
            .database(key)
            .and_then(|database| Some((database.id.clone(), state.database_archive(database)?.path)));
        let live_path = live.as_ref().map(|(_, path)| path.as_str());
        let now_ms = self.store.now().unix_ms;
        let mut expired = expendable(&mut bases, live_path, now_ms);
        shorten_on_full_holders(&state, key, &mut bases, now_ms);
        let unwanted = expendable(&mut bases, live_path, now_ms);
        if let Some((path, base)) =
            bases.last().filter(|it| state.database(key).is_none() && is_abandoned(it, now_ms))
        {
            expired.entry(path.clone()).or_default().push(base.id.clone());
        }
        // WAL without a base backup is of no use. The node deletes it only if there is still none.
        without_base.retain(|path| Some(path.as_str()) != live_path);
        expired.extend(without_base.into_iter().map(|path| (path, Vec::new())));

        // A gap that has opened since the last pass may have cut a restore point off.
        for path in unwanted.keys().map(String::as_str).chain(live_path) {
            expired.entry(path.to_owned()).or_default();
        }

        for (path, mut forget) in expired {
            let own: Vec<&StoredSnapshot> =
                bases.iter().filter(|(other, _)| *other == path).map(|(_, base)| base).collect();
            let points = shortening::points_in(&state, &path, self.store.now());
            let mut early = Shortening::default();
            if let Some(unwanted) =
                unwanted.get(&path).filter(|ids| ids.iter().any(|id| !forget.contains(id)))
                && self.makes_room(&state, &access, &path, unwanted.len()).await?
            {
                early = shortening::plan(&own, unwanted, &points);
                early.forget.retain(|id| !forget.contains(id));
                forget.extend(early.forget.iter().cloned());
            }
            let is_live = Some(path.as_str()) == live_path;
            // An archive without a base backup is deleted, unless it is waiting for its first.
            let has_work = if own.is_empty() { !is_live } else { !forget.is_empty() || !points.is_empty() };
            if !has_work {
                continue;
            }

            let earliest_ms = own.iter().find(|base| !forget.contains(&base.id)).map(|base| base.time_ms);
            if !forget.is_empty() {
                tracing::info!(database = %key, path, count = forget.len(), "deleting expired base backups");
            }
            let points = points.iter().map(|point| point.position).collect();
            let job = v1::ExpireArchiveJob { forget, points, gap_after: early.gap_after };
            let reply = self.write_job(&path, None, Work::Expire(job)).await?;

            let gap_after = early.gap_after.filter(|_| reply.database.is_some_and(|it| it.has_made_gap));
            if let Some(point) = gap_after
                && let Err(error) = self.note_gap(key, &access, &path, point.time_ms).await
            {
                tracing::warn!(%error, database = %key, "could not record the gap after a restore point");
            }
            if gap_after.is_some() || !early.forget.is_empty() {
                let message = format!(
                    "backups of database {key} were deleted early, because the built-in store is over its share: \
                     `nodectl db backups {key}` shows the times that remain"
                );
                let action = Action::Record { changes: Vec::new(), notices: vec![notice(key, message)] };
                let _ = self.store.propose(AUTHOR, action).await;
            }

            match &live {
                Some((id, live_path)) if *live_path == path => {
                    let change = |archive: &mut Archive| archive.earliest_ms = earliest_ms;
                    self.update(&(key.clone(), id.clone()), &path, &change).await;
                }
                _ => self.note_shortened(&path, earliest_ms).await,
            }
        }
        Ok(())
    }

    /// Whether it is of use to give up the WAL and `count` base backups of the archive at `path`.
    async fn makes_room(
        &self,
        state: &ClusterState,
        access: &Access,
        path: &str,
        count: usize,
    ) -> Result<bool, BackupJobFailure> {
        let Some(holder) = built_in::holder_in(path) else { return Ok(false) };
        let survey = operation(path, None, None, Work::Survey(v1::SurveyArchiveJob { measures: true }));
        let reply = self.runner.run_job(None, access.unchecked_job(survey)).await?;

        let size = reply.database.unwrap_or_default();
        let bytes_per_base = size.base_bytes / reply.snapshots.len().max(1) as u64;
        let freed_bytes = size.wal_bytes + bytes_per_base * count as u64;

        // Each of the holder's archives must free its part, or many small ones would never free enough.
        let paths = state.databases.values().filter_map(|it| state.database_archive(it)).map(|it| it.path);
        let archives = paths.filter(|other| built_in::holder_in(other) == Some(holder)).count().max(1);
        Ok(state.makes_room_on(holder, freed_bytes.saturating_mul(archives as u64)))
    }

    /// Keeps the gap after the restore point at `point_ms` from being reported as damage.
    async fn note_gap(
        &self,
        key: &AppKey,
        access: &Access,
        path: &str,
        point_ms: u64,
    ) -> Result<(), BackupJobFailure> {
        let Some(id) = self.store.view().state.database(key).map(|database| database.id.clone()) else {
            return Ok(());
        };
        let survey = Survey::of(path.to_owned(), self.runner.run_job(None, Survey::job(access, path)).await?);
        if let Some(window) = survey.windows.iter().find(|it| (it.from_ms..=it.until_ms).contains(&point_ms))
        {
            let change = |archive: &mut Archive| {
                archive.known_holes_ms.insert(window.until_ms);
            };
            self.update(&(key.clone(), id), path, &change).await;
        }
        Ok(())
    }

    /// Records that an archive which no database writes to now begins at `earliest_ms`. Runs on any server.
    pub async fn note_shortened(&self, path: &str, earliest_ms: Option<u64>) {
        let changes = self.store.view().state.note_shortened_archive(path, earliest_ms);
        if !changes.is_empty()
            && let Err(error) = self.store.propose(AUTHOR, Action::ChangeSettings(changes)).await
        {
            tracing::warn!(%error, path, "could not record the deletion of base backups");
        }
    }
}

/// Whether the built-in store may delete the last base backup of a removed database, which a bucket would keep. Its WAL
/// may reach a day further.
fn is_abandoned((path, base): &(String, StoredSnapshot), now_ms: u64) -> bool {
    built_in::holder_in(path).is_some() && base.time_ms + built_in::RETENTION_MS + 86_400_000 <= now_ms
}

/// 0 unless the archive is on a holder that has been full.
fn full_at_ms(state: &ClusterState, path: &str) -> u64 {
    built_in::holder_in(path).map_or(0, |holder| state.holder_full_at_ms(holder))
}

/// Only a database whose own backups fail gives up its last days.
fn shorten_on_full_holders(
    state: &ClusterState,
    key: &AppKey,
    bases: &mut [(String, StoredSnapshot)],
    now_ms: u64,
) {
    let archive = state.database(key).and_then(|database| state.database_archive(database));
    let is_failing = archive.is_some_and(|it| it.wal_failure.is_some() || it.base_failure.is_some());
    let retention_ms = if is_failing { 0 } else { built_in::RETENTION_WHEN_FULL_MS };

    for (path, base) in bases {
        let full_at_ms = full_at_ms(state, path);
        let is_longer = |text: &&mut String| text.parse::<u64>().is_ok_and(|ms| ms > retention_ms);
        if full_at_ms > 0
            && now_ms < full_at_ms + FULL_FOR_MS
            && let Some(label) = base.labels.get_mut(RETENTION_LABEL).filter(is_longer)
        {
            *label = retention_ms.to_string();
        }
    }
}

fn is_being_restored(state: &ClusterState, key: &AppKey) -> bool {
    let mut copies = state.databases_of(&key.tenant).filter_map(|database| database.pending_source());
    copies.any(|source| source.database == key.app && source.problem.is_none())
}

/// A base backup waits for the first upload of WAL, so that the two leave no gap.
fn is_due(state: &ClusterState, store: &Store, archive: &Archive, now_ms: u64) -> bool {
    let Some((_, lsn)) = archive.end else { return false };
    let policy = state.backup_policy(store, &backup::Subject::Cluster);
    if let Some(failure) = &archive.base_failure {
        if failure.at_ms >= store.set_at_ms && is_too_large(state, &archive.path, failure) {
            return policy.due_after(failure.at_ms).is_some_and(|next_ms| next_ms <= now_ms);
        }
        return retry_at_ms(failure, store, now_ms) <= now_ms;
    }
    let Some(base) = archive.base.filter(|_| !archive.lacks_base()) else { return true };

    let next_ms = policy.due_after(base.started_ms);
    // A time in the future is from clocks that ran ahead.
    let is_old = base.started_ms > now_ms + 60_000 || next_ms.is_some_and(|next_ms| next_ms <= now_ms);
    // A full holder can delete WAL only once a base backup has taken its place.
    let frees_space =
        archive.wal_failure.is_some() && lsn > base.lsn && full_at_ms(state, &archive.path) > base.started_ms;
    is_old || frees_space || lsn.saturating_sub(base.lsn) > WAL_BYTES_PER_BASE.max(base.size_bytes)
}

/// `run` is the archive's when the backup started.
fn note_base(
    archive: &mut Archive,
    run: u32,
    made: &Result<StoredSnapshot, BackupJobFailure>,
    started_ms: u64,
    now_ms: u64,
) {
    match made {
        Ok(snapshot) => {
            let (finished_ms, size_bytes) = (snapshot.time_ms, snapshot.size_bytes);
            let lsn = archive.end.map_or(0, |(_, lsn)| lsn);
            archive.base = Some(BaseBackup { started_ms, finished_ms, size_bytes, run, lsn });
            archive.base_failure = None;
            archive.earliest_ms = archive.earliest_ms.or(Some(finished_ms));
            archive.latest_ms = archive.latest_ms.max(Some(finished_ms));
        }
        Err(failure) => {
            archive.base_failure =
                Some(next_failure(archive.base_failure.as_ref(), &failure.message, now_ms));
        }
    }
}

/// The ids of the base backups to delete, by archive. Sorts `bases`, which are all those of one name.
///
/// A base backup serves the times until the next one, so it stays for its retention after that. The newest never
/// expires, and neither does the newest of the archive at `live_path`.
fn expendable(
    bases: &mut [(String, StoredSnapshot)],
    live_path: Option<&str>,
    now_ms: u64,
) -> BTreeMap<String, Vec<String>> {
    bases.sort_by_key(|(_, base)| base.time_ms);
    let live_newest = bases.iter().rposition(|(path, _)| Some(path.as_str()) == live_path);

    let mut expired: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (index, pair) in bases.windows(2).enumerate() {
        let ((path, base), (_, next)) = (&pair[0], &pair[1]);
        let retention_ms = base.labels.get(RETENTION_LABEL).and_then(|text| text.parse::<u64>().ok());
        if Some(index) != live_newest
            && retention_ms.is_some_and(|ms| next.time_ms.saturating_add(ms) <= now_ms)
        {
            expired.entry(path.clone()).or_default().push(base.id.clone());
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each base backup is an archive's path, a time and a retention.
    fn expired(bases: &[(&str, u64, u64)], live_path: Option<&str>, now_ms: u64) -> Vec<String> {
        let snapshot = |(path, time_ms, retention_ms): &(&str, u64, u64)| {
            let labels = [(RETENTION_LABEL.to_owned(), retention_ms.to_string())].into();
            let id = format!("{path}{time_ms}");
            (path.to_string(), StoredSnapshot { id, time_ms: *time_ms, labels, ..Default::default() })
        };
        let mut bases: Vec<_> = bases.iter().map(snapshot).collect();
        expendable(&mut bases, live_path, now_ms).into_values().flatten().collect()
    }

    #[test]
    fn base_backup_stays_while_a_retained_time_needs_it() {
        let daily = [("a", 10, 30), ("a", 20, 30), ("a", 30, 30)];
        assert!(expired(&daily, Some("a"), 49).is_empty(), "time 19 needs the first");
        assert_eq!(expired(&daily, Some("a"), 50), ["a10"]);
        assert_eq!(expired(&daily, None, 9000), ["a10", "a20"], "the newest outlives its database");
    }

    #[test]
    fn neither_a_shorter_retention_nor_a_new_database_of_the_name_shortens_a_life() {
        let bases = [("a", 10, 300), ("b", 20, 1), ("b", 30, 1)];
        assert_eq!(expired(&bases, Some("b"), 319), ["b20"]);
        assert_eq!(expired(&bases, Some("b"), 320), ["a10", "b20"]);
        assert_eq!(expired(&bases, Some("a"), 320), ["b20"]);
    }
}
