//! Finds out that the store has lost or damaged a part of an archive. That raises an alert and makes a base backup
//! due, from which the database can be restored again.

use super::catalogue::{self, Survey, Uploaded, exact_time};
use super::{AUTHOR, Archiver, MESSAGE_BYTES_MAX, RETRY_INTERVAL, Subject, next_failure};
use crate::alert::records::plain_text;
use crate::backups::Access;
use crate::backups::operation::{Operation, Task};
use nodectl_model::command::Action;
use nodectl_model::database::archive::Archive;
use nodectl_model::ids::AppKey;
use nodectl_proto::v1::backup_job::Operation as Request;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::database_job::Work;
use nodectl_proto::v1::{self, BackupJobFailure};
use std::time::Duration;
use tokio::time::sleep;

/// A listing costs more as the archive grows, so the interval grows with the archive's age.
const LISTINGS_PER_AGE: u32 = 24;
const LISTING_INTERVAL_MIN: Duration = Duration::from_secs(60);
const LISTING_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// An operation's record is limited in size.
const WARNINGS_MAX: usize = 10;

/// Times within an archive that cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hole {
    /// The last time before it; 0 if there is none.
    after_ms: u64,
    /// The time of the base backup that ends it.
    until_ms: Option<u64>,
}

impl Archiver {
    pub(super) async fn find_holes(self, subject: Subject) {
        while let Some((state, database)) = self.current(&subject) {
            let earliest_ms = state.database_archive(&database).and_then(|archive| archive.earliest_ms);
            let age_ms = earliest_ms.map_or(0, |ms| self.store.now().unix_ms.saturating_sub(ms));
            drop(state);
            let interval = Duration::from_millis(age_ms) / LISTINGS_PER_AGE;
            sleep(interval.clamp(LISTING_INTERVAL_MIN, LISTING_INTERVAL_MAX)).await;

            if let Err(error) = self.report_holes(&database.key).await {
                tracing::warn!(%error, database = %database.key, "could not list an archive");
            }
        }
    }

    /// Lists a database's archive, and records the holes that are not known yet. Runs on any server.
    ///
    /// # Errors
    /// The store fails.
    pub async fn report_holes(&self, key: &AppKey) -> Result<(), BackupJobFailure> {
        let state = self.store.view().state;
        let Some(database) = state.database(key) else { return Ok(()) };
        let Some(archive) = state.database_archive(database).filter(|archive| !archive.lacks_base()) else {
            return Ok(());
        };
        let access = Access::open(&state, &self.vault)?;

        // A listing that overlaps an expiry can show a hole that is none, so it takes two.
        let mut holes = Vec::new();
        for _ in 0..2 {
            let listed = self.runner.run_job(None, Survey::job(&access, &archive.path)).await?;
            let mut surveys = vec![Survey::of(archive.path.clone(), listed)];
            if let Some(uploaded) = Uploaded::recorded(&archive) {
                // Only the store's own times tell whether WAL has followed the newest base backup.
                let windows = surveys[0].windows.clone();
                uploaded.apply_to(&mut surveys);
                surveys[0].windows = windows;
            }

            holes = holes_in(&surveys[0]);
            if note_holes(&mut archive.clone(), &holes, 0) == Noted::Nothing {
                return Ok(());
            }
        }

        let now_ms = self.store.now().unix_ms;
        let change = |current: &mut Archive| {
            if (current.run, current.base) == (archive.run, archive.base) {
                note_holes(current, &holes, now_ms);
            }
        };
        self.update(&(key.clone(), database.id.clone()), &archive.path, &change).await;
        Ok(())
    }

    /// Carries out a queued `backups verify`.
    pub(super) async fn verify(self, id: String) {
        let Some(queued) = Operation::get(&self.store.view().state, &id) else { return };
        let Task::VerifyDatabase(volume) = &queued.task else { return };
        let started_at_ms = Some(self.store.now().unix_ms);
        self.change_operation(&id, |operation| Operation { started_at_ms, ..operation }).await;

        let mut warnings = Vec::new();
        let error = match self.verify_archives(&volume.app, &mut warnings).await {
            Ok(damage) => damage.unwrap_or_default(),
            Err(failure) => failure.message,
        };
        warnings.truncate(WARNINGS_MAX);

        let (error, finished_at_ms) = (plain_text(&error, MESSAGE_BYTES_MAX), Some(self.store.now().unix_ms));
        let finish = |operation: Operation| Operation {
            finished_at_ms,
            error: error.clone(),
            warnings: warnings.clone(),
            ..operation
        };
        self.change_operation(&id, finish).await;
    }

    async fn change_operation(&self, id: &str, change: impl Fn(Operation) -> Operation) {
        while let Some(operation) = Operation::get(&self.store.view().state, id) {
            let action = Action::ChangeSettings(vec![change(operation).write()]);
            if self.store.propose(AUTHOR, action).await.is_ok() {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Reads all archives of a name, and returns the damage. A hole that is older than its alert is only a warning,
    /// since nothing can repair it.
    async fn verify_archives(
        &self,
        key: &AppKey,
        warnings: &mut Vec<String>,
    ) -> Result<Option<String>, BackupJobFailure> {
        let state = self.store.view().state;
        let access = Access::open(&state, &self.vault)?;
        let subject = (key.clone(), state.database(key).map(|it| it.id.clone()).unwrap_or_default());

        let paths = catalogue::paths(&access, &*self.runner, &state.archive_directory(key)).await?;
        let absent = catalogue::absent_holder(&state, self.store.now().unix_ms);
        let current = state.database(key).and_then(|database| state.database_archive(database));
        let lacks_current =
            paths.is_empty() || current.is_some_and(|it| it.base.is_some() && !paths.contains(&it.path));
        match absent {
            Some(cause) if lacks_current => return Err(BackupJobFailure::new(Kind::Unreachable, cause)),
            Some(cause) => warnings.push(cause),
            None if paths.is_empty() => warnings.push(format!("database {key} has no backup")),
            None => {}
        }

        let mut damage = None;
        for path in paths {
            let verify = Request::Verify(v1::VerifyJob { repository: path.clone() });
            let bases = self.runner.run_job(None, access.job(verify)).await?;
            let wal = self.write_job(&path, None, Work::VerifyWal(v1::VerifyWalJob {})).await?;
            let listed = self.runner.run_job(None, Survey::job(&access, &path)).await?;

            warnings.extend(holes_in(&Survey::of(path.clone(), listed)).iter().map(Hole::describe));
            warnings.extend(bases.warnings.into_iter().chain(wal.warnings));
            let Some(base) = bases.snapshots.iter().find(|base| !base.damage.is_empty()) else { continue };

            let id = base.id.get(..8).unwrap_or(&base.id);
            let message = format!("base backup {id} is damaged: {}", base.damage);
            let now_ms = self.store.now().unix_ms;
            self.update(&subject, &path, &|archive| note_damage(archive, &message, now_ms)).await;
            damage = Some(message);
        }

        self.report_holes(key).await?;
        let current = self.current(&subject).and_then(|(state, database)| state.database_archive(&database));
        let holes = current.map(|archive| Archive { wal_failure: None, base_failure: None, ..archive });
        Ok(damage.or(holes.and_then(|archive| archive.problem(self.store.now().unix_ms))))
    }
}

impl Hole {
    fn describe(&self) -> String {
        let from = if self.after_ms == 0 { "its start".to_owned() } else { exact_time(self.after_ms) };
        let until = self.until_ms.map_or_else(|| "the next base backup".to_owned(), exact_time);
        format!(
            "the archive has a hole, because files are missing or damaged: the time from {from} until {until} \
             cannot be restored"
        )
    }
}

/// Oldest first. A window of one instant is a base backup whose WAL may still be on its way.
fn holes_in(survey: &Survey) -> Vec<Hole> {
    let closed = survey.windows.windows(2).filter(|pair| pair[1].from_ms < pair[1].until_ms);
    let closed = closed.map(|pair| Hole { after_ms: pair[0].until_ms, until_ms: Some(pair[1].from_ms) });

    let after_ms = survey.windows.last().map_or(0, |last| last.until_ms);
    closed.chain(survey.unreachable_ms.map(|_| Hole { after_ms, until_ms: None })).collect()
}

#[derive(Debug, PartialEq, Eq)]
enum Noted {
    Nothing,
    Something,
}

fn note_holes(archive: &mut Archive, holes: &[Hole], now_ms: u64) -> Noted {
    // One that reaches the present needs a base backup, however often it was reported.
    let is_new = |hole: &&Hole| hole.until_ms.is_none() || !archive.known_holes_ms.contains(&hole.after_ms);
    let Some(hole) = holes.iter().rfind(is_new) else { return Noted::Nothing };

    // The upload reports the gaps that it leaves itself.
    let span = hole.after_ms..=hole.until_ms.unwrap_or(0);
    if archive.gap_ms.is_none_or(|(_, found_ms)| !span.contains(&found_ms)) {
        note_damage(archive, &hole.describe(), now_ms);
    }
    archive.known_holes_ms = holes.iter().map(|hole| hole.after_ms).collect();
    Noted::Something
}

fn note_damage(archive: &mut Archive, message: &str, now_ms: u64) {
    archive.damage = Some(next_failure(None, message, now_ms));
    archive.run += 1;
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::database::archive::BaseBackup;

    fn holes(windows: &[(u64, u64)], unreachable_ms: Option<u64>) -> Vec<Hole> {
        let windows = windows.iter().map(|&(from_ms, until_ms)| v1::RestoreWindow { from_ms, until_ms });
        holes_in(&Survey { windows: windows.collect(), unreachable_ms, ..Survey::default() })
    }

    #[test]
    fn hole_makes_a_base_backup_due_and_is_reported_once() {
        let mut archive = Archive { base: Some(BaseBackup::default()), ..Archive::default() };
        assert_eq!(note_holes(&mut archive, &holes(&[(1000, 2000), (3000, 3000)], None), 1), Noted::Nothing);

        note_holes(&mut archive, &holes(&[(1000, 2000)], Some(5000)), 6000);
        assert!(archive.lacks_base());
        archive.base = Some(BaseBackup { run: archive.run, ..BaseBackup::default() });
        assert!(archive.problem(7000).unwrap().contains("from 1970-01-01T00:00:02.000Z until the next base"));

        assert_eq!(
            note_holes(&mut archive, &holes(&[(1000, 2000), (7000, 8000)], None), 9000),
            Noted::Nothing
        );
        assert_eq!(archive.problem(3_606_000), None);
    }
}
