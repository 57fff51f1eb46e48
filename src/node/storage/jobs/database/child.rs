//! The part of a database's job that runs in the child process and works on the archive.

use super::request_recovery;
use crate::storage::jobs::process::Files;
use nodectl_backup::postgres::{
    ArchiveSurvey, BackupEnd, Base, DataDirectory, Point, Position, Progress, Upload,
};
use nodectl_backup::{Error, Repository, Snapshot};
use nodectl_model::database::layout::DATA_DIR;
use nodectl_proto::v1;
use nodectl_proto::v1::database_job::Work;
use nodectl_proto::v1::database_job_reply::Progress as Reported;

/// Fills in `reply`, except for the snapshots, which it returns. `stop_backup` asks the node's process.
pub(in crate::storage::jobs) fn execute(
    archive: &Repository,
    work: Option<Work>,
    files: &Files,
    reply: &mut v1::BackupJobReply,
    stop_backup: impl FnOnce() -> Result<BackupEnd, Error>,
) -> Result<Vec<Snapshot>, Error> {
    let misplaced = || Error::Invalid("only a running node can do this work on a database".into());
    let volume = || files.database.as_deref().ok_or_else(misplaced);
    let (mut result, mut snapshots) = (v1::DatabaseJobReply::default(), Vec::new());

    match work {
        Some(Work::ArchiveWal(job)) => {
            let (timeline, lsn, time_ms) = files.confirmed.ok_or_else(misplaced)?;
            let from = job.from.map(|from| Position { timeline: from.timeline, lsn: from.lsn });
            let upload = Upload { from, to: Position { timeline, lsn }, time_ms };
            result =
                to_reply(archive.archive_wal(&DataDirectory::open(volume()?, DATA_DIR)?, upload)?, upload);
        }
        Some(Work::BaseBackup(job)) => {
            let data = DataDirectory::open(volume()?, DATA_DIR)?;
            let (snapshot, warning) = archive.back_up_database(data, job.labels, stop_backup)?;
            snapshots.push(snapshot);
            reply.warnings.extend(warning);
        }
        Some(Work::Restore(job)) => {
            let restored = archive.restore_database(
                job.at_us,
                job.refuses_hole,
                volume()?,
                DATA_DIR,
                files.reserve_bytes,
            )?;
            request_recovery(volume()?, restored.recovery, &job)
                .map_err(|error| Error::Failed(format!("could not prepare the recovery: {error}")))?;
            reply.warnings = restored.warnings;
        }
        Some(Work::Survey(job)) => {
            if job.measures {
                let size = archive.measure_archive()?;
                result.wal_bytes = size.wal_bytes;
                result.base_bytes = size.base_bytes;
            }
            let ArchiveSurvey { bases, windows, reach, unreachable_ms } = archive.survey_archive()?;
            let windows =
                windows.iter().map(|it| v1::RestoreWindow { from_ms: it.from_ms, until_ms: it.until_ms });
            (snapshots, result.windows) = (bases, windows.collect());
            result.end = reach.map(|end| v1::WalPosition { timeline: end.timeline, lsn: end.lsn });
            result.unreachable_ms = unreachable_ms.unwrap_or(0);
        }
        Some(Work::VerifyWal(_)) => reply.warnings = archive.verify_wal()?,
        Some(Work::Expire(job)) => {
            reply.warnings.extend(archive.expire_archive(&job.forget)?);
            if let Some(point) = &job.gap_after {
                result.has_made_gap = archive.delete_wal_after(to_point(point))? > 0;
            }
            archive.cover_points(&job.points.iter().map(to_point).collect::<Vec<_>>())?;
        }
        Some(Work::HoldWal(_) | Work::Fork(_)) | None => return Err(misplaced()),
    }

    // The time that counts is the database's at the end of the copy.
    for snapshot in &mut snapshots {
        snapshot.time_ms = Base::of(snapshot).map_or(snapshot.time_ms, |base| base.time_ms);
    }
    reply.database = Some(result);
    Ok(snapshots)
}

fn to_point(point: &v1::ArchivePoint) -> Point {
    let v1::WalPosition { timeline, lsn } = point.end.unwrap_or_default();
    Point { end: Position { timeline, lsn }, time_ms: point.time_ms }
}

fn to_reply(progress: Progress, upload: Upload) -> v1::DatabaseJobReply {
    let (progress, end) = match progress {
        Progress::Continued(end) => (Reported::Continued, Some(end)),
        Progress::Rewound(end) => (Reported::Rewound, Some(end)),
        Progress::Gap(end) => (Reported::Gap, Some(end)),
        Progress::Foreign => (Reported::Foreign, None),
    };
    v1::DatabaseJobReply {
        progress: progress.into(),
        end: end.map(|end| v1::WalPosition { timeline: end.timeline, lsn: end.lsn }),
        complete_ms: if end.is_some_and(|end| end.lsn >= upload.to.lsn) { upload.time_ms } else { 0 },
        ..Default::default()
    }
}
