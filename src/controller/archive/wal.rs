//! Has the primary's node upload new WAL, and every member keep the WAL that is not uploaded yet.
//!
//! A standby holds it too, because after a failover the new primary uploads what the old one did not.

use super::catalogue::Uploaded;
use super::{AUTHOR, Archiver, RETRY_INTERVAL, Subject, next_failure, operation};
use crate::backups::series::is_up;
use crate::backups::{Access, Runner, report_store};
use futures_util::future::join_all;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::backup::built_in;
use nodectl_model::command::Action;
use nodectl_model::database::Database;
use nodectl_model::database::archive::Archive;
use nodectl_model::ids::InstanceId;
use nodectl_proto::v1;
use nodectl_proto::v1::database_job::Work;
use nodectl_proto::v1::database_job_reply::Progress;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Two uploads can fail before a minute of commits is at risk.
const INTERVAL: Duration = Duration::from_secs(15);
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// A single failure is usual during a failover.
const FAILURES_TO_REPORT: u32 = 2;
/// Progress within a segment is recorded only this often. A new leader uploads the rest again.
const RECORD_INTERVAL_MS: u64 = 60_000;
const IDLE_RECORD_INTERVAL_MS: u64 = 300_000;
/// A member that was copied anew has lost its hold.
const HOLD_INTERVAL: Duration = Duration::from_secs(60);
/// Limits the WAL that builds up between two moves of a minimal hold.
const MINIMAL_HOLD_INTERVAL: Duration = Duration::from_secs(10);
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);
const SEGMENT_BYTES: u64 = 16 << 20;

/// A timeline, and a position in it.
type End = (u32, u64);

impl Archiver {
    pub(super) async fn archive_wal(self, subject: Subject) {
        // The path and the end of the archive, which may be ahead of its record.
        let mut known: Option<(String, End)> = None;
        let mut failures = 0;

        while let Some((state, database)) = self.current(&subject) {
            let Some(primary) = state.primary_volume(&database) else { return };
            let archive = state.database_archive(&database);
            let Some(archive) =
                archive.filter(|it| !state.is_archive_misplaced(&database, &it.path, primary))
            else {
                self.end_archive(&subject, &state, &database, primary).await;
                self.begin_archive(&self.store.view().state, &database, primary).await;
                continue;
            };

            if is_waiting_for_space(&archive) {
                sleep(RETRY_INTERVAL).await;
                continue;
            }

            let (path, began) = (archive.path.as_str(), Instant::now());
            let from = known.as_ref().filter(|(known, _)| known == path).map(|(_, end)| *end).or(archive.end);
            let was_failing = failures > 0 || archive.wal_failure.is_some();
            match self.upload(path, primary, from, was_failing).await {
                Ok(reply) if reply.progress() == Progress::Foreign => {
                    tracing::warn!(database = %database.key, path, "an archive has vanished or has another history");
                    self.begin_archive(&self.store.view().state, &database, primary).await;
                    continue;
                }
                Ok(reply) => {
                    failures = 0;
                    let now_ms = self.store.now().unix_ms;
                    let change = |archive: &mut Archive| note_progress(archive, &reply, now_ms);
                    if let (true, Some(end)) = (self.update(&subject, path, &change).await, reply.end) {
                        known = Some((path.to_owned(), (end.timeline, end.lsn)));
                        if reply.complete_ms == 0 {
                            continue;
                        }
                    }
                }
                Err(message) => {
                    tracing::warn!(database = %database.key, error = message, "could not archive WAL");
                    failures += 1;
                    let now_ms = self.store.now().unix_ms;
                    let change = |archive: &mut Archive| note_failure(archive, &message, now_ms);
                    if failures >= FAILURES_TO_REPORT {
                        self.update(&subject, path, &change).await;
                    }
                }
            }
            sleep_until(began + INTERVAL).await;
        }
    }

    /// Uploads the last WAL to an archive that is about to be left for another holder. The next archive can restore no
    /// time before its first base backup.
    async fn end_archive(
        &self,
        subject: &Subject,
        state: &ClusterState,
        database: &Database,
        primary: &VolumeRecord,
    ) {
        let Some(archive) = state.database_archive(database).filter(|archive| !archive.lacks_base()) else {
            return;
        };
        if !built_in::holder_in(&archive.path).is_some_and(|holder| is_up(state, holder)) {
            return;
        }

        match self.upload(&archive.path, primary, archive.end, false).await {
            Ok(reply) => {
                let change = |archive: &mut Archive| {
                    archive.latest_ms = archive.latest_ms.max(Some(reply.complete_ms))
                };
                self.update(subject, &archive.path, &change).await;
            }
            Err(error) => {
                tracing::warn!(database = %database.key, error, "could not upload the last WAL of an archive")
            }
        }
    }

    async fn begin_archive(&self, state: &ClusterState, database: &Database, primary: &VolumeRecord) {
        let Some(store) = state.backup_store() else { return sleep(RETRY_INTERVAL).await };
        let mut path = format!("{}/{}", state.archive_directory(&database.key), self.store.now().unix_ms);
        if store.is_built_in() {
            let Some(holder) = state.backup_holder(primary.node) else { return sleep(RETRY_INTERVAL).await };
            path = built_in::archive_path(&path, holder);
        }

        let archive = Archive { path, scope: state.archive_scope(&store), ..Archive::default() };
        let mut changes = Vec::from_iter(state.keep_archive_record(database));
        changes.push(archive.write(state, database));
        if let Err(error) = self.store.propose(AUTHOR, Action::ChangeSettings(changes)).await {
            tracing::warn!(%error, database = %database.key, "could not begin an archive");
            return sleep(RETRY_INTERVAL).await;
        }
        tracing::info!(database = %database.key, "began a WAL archive");
    }

    /// Reports on the store only if the last upload failed. One failure may be chance, and frequent successes
    /// would hide that another node cannot use the store.
    async fn upload(
        &self,
        path: &str,
        primary: &VolumeRecord,
        from: Option<End>,
        was_failing: bool,
    ) -> Result<v1::DatabaseJobReply, String> {
        let used = self.store.view().state;
        let outcome = timeout(UPLOAD_TIMEOUT, self.write_job(path, Some(primary), upload_from(from))).await;
        let outcome = outcome.map_err(|_| format!("the upload took over {} s", UPLOAD_TIMEOUT.as_secs()))?;
        if was_failing {
            report_store(&*self.store, &used, &outcome).await;
        }
        Ok(outcome.map_err(|failure| failure.message)?.database.unwrap_or_default())
    }

    pub(super) async fn hold_wal(self, subject: Subject) {
        // The segment from which each member holds the WAL, and when it was told.
        let mut told: BTreeMap<InstanceId, (Option<u64>, Instant)> = BTreeMap::new();

        while let Some((state, database)) = self.current(&subject) {
            let is_on = state.backup_store().is_some_and(|store| store.is_on);
            let archive = state.database_archive(&database).unwrap_or_default();
            let end = archive.end;
            // Nobody has planned disk space for a store that they did not set.
            let is_minimal = archive.wal_failure.is_some() && built_in::holder_in(&archive.path).is_some()
                || is_waiting_for_space(&archive);
            let interval = if is_minimal { MINIMAL_HOLD_INTERVAL } else { HOLD_INTERVAL };
            let from_lsn = is_on.then(|| end.map_or(0, |(_, lsn)| lsn));
            let segment = from_lsn.map(|lsn| lsn / SEGMENT_BYTES);

            told.retain(|id, (held, at)| {
                state.instance(*id).is_some()
                    && *held == segment
                    && (held.is_none() || at.elapsed() < interval)
            });
            let mut jobs = Vec::new();
            for record in state.volumes_of(&database.key).filter(|record| is_up(&state, record.node)) {
                let Some(member) =
                    state.user_of(record).filter(|it| it.is_ready() && !told.contains_key(&it.id))
                else {
                    continue;
                };
                let hold = v1::HoldWalJob { from_lsn, is_minimal };
                jobs.push(self.tell_member(member.id, VolumeRecord::clone(record), hold));
            }

            let asked = jobs.len();
            let done: Vec<InstanceId> = join_all(jobs).await.into_iter().flatten().collect();
            told.extend(done.iter().map(|id| (*id, (segment, Instant::now()))));
            sleep(if done.len() == asked { RETRY_INTERVAL } else { 5 * RETRY_INTERVAL }).await;
        }
    }

    /// Returns the instance if it succeeded. A member that is starting or being copied cannot.
    async fn tell_member(
        &self,
        instance: InstanceId,
        member: VolumeRecord,
        hold: v1::HoldWalJob,
    ) -> Option<InstanceId> {
        let operation = operation("", Some(&member), None, Work::HoldWal(hold));
        let job = v1::BackupJob { operation: Some(operation), ..Default::default() };

        let outcome = timeout(HOLD_TIMEOUT, self.runner.run_job(Some(member.node), job)).await.ok()?;
        outcome
            .inspect_err(|error| tracing::debug!(%error, volume = %member.key, "could not hold WAL"))
            .ok()?;
        Some(instance)
    }
}

/// Uploads a database's WAL now, on any server.
///
/// # Errors
/// The reason that the archive may lack recent commits.
pub async fn flush(
    state: &ClusterState,
    database: &Database,
    access: &Access,
    runner: &dyn Runner,
) -> Result<Uploaded, String> {
    if !access.store.is_on {
        return Err("backups are off".into());
    }
    let archive = state.database_archive(database).filter(|archive| !archive.lacks_base());
    let archive = archive.ok_or("it is waiting for a base backup")?;
    let primary = state.primary_volume(database).ok_or("it has no running primary")?;

    let mut from = archive.end;
    loop {
        let job = access.job(operation(&archive.path, Some(primary), None, upload_from(from)));
        let reply = runner.run_job(Some(primary.node), job).await.map_err(|failure| failure.message)?;
        let reply = reply.database.unwrap_or_default();

        from = reply.end.map(|end| (end.timeline, end.lsn));
        match (reply.progress(), from) {
            (Progress::Gap | Progress::Foreign, _) => return Err("its archive has a gap".into()),
            (Progress::Unconfirmed, _) => return Err("its primary has no standby".into()),
            (_, Some(end)) if reply.complete_ms != 0 => {
                return Ok(Uploaded { path: archive.path, end, time_ms: reply.complete_ms });
            }
            (Progress::Continued | Progress::Rewound, _) => {}
        }
    }
}

/// WAL is of no use without a base backup, so it must not fill a built-in store in which none fits.
fn is_waiting_for_space(archive: &Archive) -> bool {
    archive.base.is_none() && archive.base_failure.is_some() && built_in::holder_in(&archive.path).is_some()
}

fn upload_from(from: Option<End>) -> Work {
    Work::ArchiveWal(v1::ArchiveWalJob {
        from: from.map(|(timeline, lsn)| v1::WalPosition { timeline, lsn }),
    })
}

/// Leaves the record as it is for small steps, to spare the log.
fn note_progress(archive: &mut Archive, reply: &v1::DatabaseJobReply, now_ms: u64) {
    let Some(end) = reply.end.map(|end| (end.timeline, end.lsn)) else { return };
    if reply.progress() == Progress::Gap {
        archive.gap_ms = Some((archive.latest_ms.unwrap_or(now_ms), now_ms));
    }
    let begins_anew = reply.progress() != Progress::Continued;
    if begins_anew && !archive.lacks_base() {
        // It would otherwise count as a problem again until the next base backup.
        archive.damage = None;
    }
    archive.run += u32::from(begins_anew);

    let segment = |(timeline, lsn): End| (timeline, lsn / SEGMENT_BYTES);
    let interval_ms = if archive.end == Some(end) { IDLE_RECORD_INTERVAL_MS } else { RECORD_INTERVAL_MS };
    let is_outdated = archive.latest_ms.is_none_or(|latest_ms| latest_ms.abs_diff(now_ms) >= interval_ms);
    if begins_anew
        || is_outdated
        || archive.end.map(segment) != Some(segment(end))
        || archive.wal_failure.is_some()
    {
        (archive.end, archive.wal_failure) = (Some(end), None);
        archive.latest_ms = Some(reply.complete_ms).filter(|ms| *ms != 0).or(archive.latest_ms);
    }
}

/// A failure that lasts is recorded again only now and then, since its message may vary.
fn note_failure(archive: &mut Archive, message: &str, now_ms: u64) {
    let earlier = archive.wal_failure.as_ref();
    if earlier.is_none_or(|earlier| earlier.at_ms.abs_diff(now_ms) >= IDLE_RECORD_INTERVAL_MS) {
        archive.wal_failure = Some(next_failure(earlier, message, now_ms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::database::archive::BaseBackup;

    fn reply(progress: Progress, lsn: u64, complete_ms: u64) -> v1::DatabaseJobReply {
        let end = Some(v1::WalPosition { timeline: 1, lsn });
        v1::DatabaseJobReply { progress: progress.into(), end, complete_ms, ..Default::default() }
    }

    #[test]
    fn only_a_new_segment_or_a_minute_of_progress_is_recorded() {
        let mut archive = Archive::default();
        let mut recorded = |lsn: u64, now_ms: u64| {
            note_progress(&mut archive, &reply(Progress::Continued, lsn, now_ms), now_ms);
            archive.end == Some((1, lsn)) && archive.latest_ms == Some(now_ms)
        };

        assert!(recorded(10, 1000) && !recorded(20, 16_000) && recorded(30, 61_000));
        assert!(!recorded(30, 200_000) && recorded(SEGMENT_BYTES, 201_000));
    }

    #[test]
    fn gap_makes_a_base_backup_due_and_stays_a_problem_for_an_hour() {
        let mut archive =
            Archive { base: Some(BaseBackup::default()), latest_ms: Some(1000), ..Archive::default() };
        note_failure(&mut archive, "the store is full", 2000);
        assert_eq!(archive.problem(2000).unwrap(), "could not archive WAL: the store is full");

        note_progress(&mut archive, &reply(Progress::Gap, 9 * SEGMENT_BYTES, 9000), 9000);
        assert!(archive.lacks_base());
        archive.base = Some(BaseBackup { run: archive.run, ..BaseBackup::default() });
        assert!(archive.problem(10_000).unwrap().contains("the time from 1970-01-01T00:00:01Z until"));
        assert_eq!(archive.problem(3_610_000), None);
    }
}
