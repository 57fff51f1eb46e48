//! Jobs on managed Postgres databases. This file talks to the member and stages volumes; the work on the store
//! is in `child.rs`, in the job's child process.

pub(super) mod child;
pub(super) mod psql;

use super::process::{self, Files};
use super::{Failure, Outcome, locate_volume, other, parse_record};
use nodectl_agent::containers::Host;
use nodectl_backup::postgres::{DataDirectory, Recovery};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::database::layout::DATA_DIR;
use nodectl_model::database::mask::MASKED_DIR;
use nodectl_model::database::origin::{self, RECOVERY_FILE};
use nodectl_proto::v1::database_job::Work;
use nodectl_proto::v1::database_job_reply::Progress;
use nodectl_proto::v1::{self, BackupJob};
use nodectl_runtime::volumes::DiskSpace;
use psql::Psql;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// Enough for the uploads of most databases to go on without a gap.
const HELD_UNDER_PRESSURE_BYTES: u64 = 256 << 20;

pub(super) async fn run(
    host: &Host,
    job: BackupJob,
    request: v1::DatabaseJob,
    cancelled: CancellationToken,
) -> Outcome {
    let v1::DatabaseJob { member, target, work, .. } = request;
    match work {
        Some(Work::ArchiveWal(upload)) => {
            let (directory, psql) = open_member(host, member).await?;
            archive_wal(job, upload.from, directory, psql, &cancelled).await
        }
        Some(Work::HoldWal(hold)) => {
            let (directory, psql) = open_member(host, member).await?;
            hold_wal(psql, &directory, hold).await.map_err(other)?;
            Ok(reply(v1::DatabaseJobReply::default()))
        }
        Some(Work::BaseBackup(_)) => {
            let (directory, mut psql) = open_member(host, member).await?;
            start_backup(&mut psql, &cancelled).await?;
            let files = Files { database: Some(directory), ..Files::default() };
            process::run_with(job, files, None, Some(&mut psql), &cancelled).await
        }
        Some(Work::Fork(job)) if job.is_masked => {
            let record = parse_record(host, target)?;
            let (directory, _) = open_member(host, member).await?;
            stage(host, record, move |volume| copy_masked(&directory, volume, &cancelled)).await
        }
        Some(Work::Fork(job)) => {
            let record = parse_record(host, target)?;
            let (directory, mut psql) = open_member(host, member).await?;
            start_backup(&mut psql, &cancelled).await?;

            let runtime = Handle::current();
            stage(host, record, move |volume| fork(&directory, volume, job, psql, &runtime, &cancelled)).await
        }
        Some(Work::Restore(_)) => {
            let (record, runtime) = (parse_record(host, target)?, Handle::current());
            let fill = move |volume: &Path| {
                let (database, reserve_bytes) = (Some(volume.to_owned()), reserve_bytes(volume));
                let files = Files { database, reserve_bytes, ..Files::default() };
                runtime.block_on(process::run(job, files, None, &cancelled))
            };
            stage(host, record, fill).await
        }
        Some(Work::Survey(_) | Work::VerifyWal(_) | Work::Expire(_)) | None => {
            process::run(job, Files::default(), None, &cancelled).await
        }
    }
}

/// The directory of a member's volume, and a session with the member.
async fn open_member(host: &Host, record: Option<v1::VolumeRecord>) -> Result<(PathBuf, Psql), Failure> {
    let record = parse_record(host, record)?;
    let directory = locate_volume(host.volumes(), &record).map_err(other)?;
    let directory = directory.ok_or_else(|| other(psql::Error::NotRunning))?;
    Ok((directory, Psql::open(host, &record.key).await.map_err(other)?))
}

async fn start_backup(psql: &mut Psql, cancelled: &CancellationToken) -> Result<(), Failure> {
    let started = cancelled.run_until_cancelled(psql.start_backup()).await;
    started.ok_or_else(|| other("the job was cancelled"))?.map_err(other)
}

/// Postgres limits the WAL of each database, but several may share a disk. Under pressure the oldest is let go.
async fn hold_wal(mut psql: Psql, directory: &Path, hold: v1::HoldWalJob) -> Result<(), psql::Error> {
    let mut from_lsn = hold.from_lsn;
    let space = DiskSpace::of(directory).ok();
    if from_lsn.is_some() && (hold.is_minimal || space.as_ref().is_some_and(|space| space.is_low(false))) {
        // A small disk cannot spare even the usual amount.
        let spare_bytes = space.filter(|_| hold.is_minimal).map_or(u64::MAX, |space| space.low_bytes / 4);
        from_lsn =
            from_lsn.max(psql.position().await?.checked_sub(HELD_UNDER_PRESSURE_BYTES.min(spare_bytes)));
    }
    psql.hold_wal(from_lsn).await
}

/// Starts no process and sends no request while the database is idle.
async fn archive_wal(
    job: BackupJob,
    from: Option<v1::WalPosition>,
    directory: PathBuf,
    mut psql: Psql,
    cancelled: &CancellationToken,
) -> Outcome {
    // The leader's own request to hold the WAL may come after the next checkpoint has removed some.
    if from.is_none() {
        psql.hold_wal(Some(0)).await.map_err(other)?;
    }
    let confirmed = psql.confirmed().await.map_err(other)?;
    drop(psql);
    let Some((to, time_ms)) = confirmed else {
        return Ok(reply(v1::DatabaseJobReply {
            progress: Progress::Unconfirmed.into(),
            ..Default::default()
        }));
    };
    if from == Some(v1::WalPosition { timeline: to.timeline, lsn: to.lsn }) {
        return Ok(reply(v1::DatabaseJobReply { end: from, complete_ms: time_ms, ..Default::default() }));
    }

    let confirmed = Some((to.timeline, to.lsn, time_ms));
    let files = Files { database: Some(directory), confirmed, ..Files::default() };
    process::run(job, files, None, cancelled).await
}

/// Copies the member's data while the backup that `psql` has started lasts. Blocks.
fn fork(
    member: &Path,
    volume: &Path,
    job: v1::ForkDatabaseJob,
    mut psql: Psql,
    runtime: &Handle,
    cancelled: &CancellationToken,
) -> Outcome {
    let (original, reserve_bytes) =
        (DataDirectory::open(member, DATA_DIR).map_err(other)?, reserve_bytes(volume));
    let copied = original.copy_to(&volume.join(DATA_DIR), reserve_bytes, &|| cancelled.is_cancelled());
    let is_reflinked = copied.map_err(other)?;

    let end = runtime.block_on(psql.stop_backup()).map_err(other)?;
    let copy = DataDirectory::open(volume, DATA_DIR).map_err(other)?;
    let recovery = original.complete_copy(&copy, &end, reserve_bytes).map_err(other)?;
    let job = v1::RestoreDatabaseJob {
        disables_subscriptions: true,
        keeps_users: job.keeps_users,
        ..Default::default()
    };
    request_recovery(volume, recovery, &job).map_err(other)?;
    Ok(reply(v1::DatabaseJobReply { is_reflinked, ..Default::default() }))
}

/// Copies the stopped server into which the member's masked data was loaded. Blocks.
fn copy_masked(member: &Path, volume: &Path, cancelled: &CancellationToken) -> Outcome {
    let masked = DataDirectory::open(member, MASKED_DIR).map_err(other)?;
    let copied =
        masked.copy_stopped_to(&volume.join(DATA_DIR), reserve_bytes(volume), &|| cancelled.is_cancelled());
    let is_reflinked = copied.map_err(other)?;

    // There is no WAL to replay, but the other steps of a recovery apply.
    let recovery = Recovery { timeline: 1, last_lsn: None };
    request_recovery(volume, recovery, &v1::RestoreDatabaseJob::default()).map_err(other)?;
    Ok(reply(v1::DatabaseJobReply { is_reflinked, ..Default::default() }))
}

/// Has `fill` write the content for `record`, which takes effect when the record is committed.
async fn stage(
    host: &Host,
    record: VolumeRecord,
    fill: impl FnOnce(&Path) -> Outcome + Send + 'static,
) -> Outcome {
    let volumes = host.volumes().clone();
    let work = move || -> Outcome {
        let mut outcome: Outcome = Ok(Default::default());
        let staged = volumes.stage(&record, |volume| {
            outcome = fill(volume);
            if outcome.is_ok() { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
        });

        let reply = outcome?;
        let staged = staged.and_then(|()| volumes.expect_data(&record));
        staged.map_err(|error| other(format!("could not create volume {}: {error}", record.key)))?;
        Ok(reply)
    };
    tokio::task::spawn_blocking(work).await.map_err(other)?
}

/// Tells the member to recover the volume's data, and gives the volume to the owner of that data.
fn request_recovery(volume: &Path, recovery: Recovery, job: &v1::RestoreDatabaseJob) -> io::Result<()> {
    let Recovery { timeline, last_lsn } = recovery;
    let path = volume.join(RECOVERY_FILE);
    let request = origin::Recovery {
        timeline,
        last_lsn,
        disables_subscriptions: job.disables_subscriptions,
        keeps_users: job.keeps_users,
        removed_logins: job.removed_logins.clone(),
        replaced_logins: job.replaced_logins.clone(),
    };
    fs::write(&path, serde_json::to_vec(&request)?)?;

    let owner = fs::symlink_metadata(volume.join(DATA_DIR))?;
    [path.as_path(), volume].iter().try_for_each(|path| chown(path, Some(owner.uid()), Some(owner.gid())))
}

/// A copy must not put the disk under pressure, since the original may be on it.
fn reserve_bytes(volume: &Path) -> u64 {
    DiskSpace::of(volume).map_or(0, |space| space.low_bytes.min(space.free_bytes / 2))
}

fn reply(database: v1::DatabaseJobReply) -> v1::BackupJobReply {
    v1::BackupJobReply { database: Some(database), ..Default::default() }
}
