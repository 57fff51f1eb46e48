//! Runs jobs on the backup store, each in a child process.
//!
//! ```text
//!  node: this module, `dump` ── `process`: JSON lines on pipes ──▶ `child`: nodectl_backup
//!            pauses the instance ◀── requests ──┘
//! ```
//!
//! The child's memory returns to the system when it exits, and its secrets arrive on its standard input.

mod child;
mod database;
mod dump;
mod export;
mod process;
mod progress;

pub use child::{VERB, main};
pub(crate) use export::export_live_volumes;

use super::transfer::locate_volume;
use nodectl_agent::containers::Host;
use nodectl_base::background;
use nodectl_base::fair_queue::{FairQueue, Owner, Ticket};
use nodectl_controller::backups::JOBS_PER_NODE;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::database_job::Work;
use nodectl_proto::v1::{self, BackupJob, BackupJobFailure as Failure};
use nodectl_runtime::volumes::DiskSpace;
use process::{Files, Writers};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

pub(crate) type Outcome = Result<v1::BackupJobReply, Failure>;

/// Longer than the interval of the sweep, which then counts the age of staged copies from zero again.
const STAGED_RENEWAL: Duration = Duration::from_secs(90);

/// Bounds the memory and the disk space of backups, verifications and prunes. Restores do not wait for them.
static MAINTENANCE: LazyLock<FairQueue> = LazyLock::new(|| FairQueue::new(JOBS_PER_NODE));

/// Runs a job that names no volume, on a thread that may block, whether or not it belongs to a runtime.
/// Prints its progress. A restore continues the one that its directory holds.
pub(crate) fn run_blocking(job: BackupJob) -> Outcome {
    let work = move || -> Outcome {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(other)?;
        let files = Files { resumes: true, prints_progress: true, ..Files::default() };
        runtime.block_on(process::run(job, files, None, &CancellationToken::new()))
    };
    std::thread::spawn(work).join().unwrap_or_else(|_| Err(other("the backup job crashed")))
}

/// Runs any job. Dropping the future stops it.
pub(crate) async fn run_on(host: &Host, job: BackupJob) -> Outcome {
    if let Some(Operation::ReadProgress(read)) = &job.operation {
        return Ok(v1::BackupJobReply { progress: progress::read(&read.repositories), ..Default::default() });
    }

    let is_maintenance = matches!(
        job.operation,
        Some(
            Operation::BackUpVolumes(_)
                | Operation::BackUpDirectory(_)
                | Operation::Verify(_)
                | Operation::Prune(_)
                | Operation::Database(v1::DatabaseJob {
                    work: Some(Work::BaseBackup(_) | Work::VerifyWal(_) | Work::Expire(_)),
                    ..
                })
        )
    );
    let slot = if is_maintenance { Some(await_slot(repositories(&job)).await) } else { None };

    let host = host.clone();
    detach(move |cancelled| async move {
        let _slot = slot;
        match job.operation.clone() {
            Some(Operation::BackUpVolumes(request)) => back_up(&host, job, &request, &cancelled).await,
            Some(Operation::RestoreVolume(request)) => restore(&host, job, request, cancelled).await,
            Some(Operation::Database(request)) => {
                Box::pin(database::run(&host, job, request, cancelled)).await
            }
            _ => process::run(job, Files::default(), None, &cancelled).await,
        }
    })
    .await
}

async fn await_slot(repositories: Vec<String>) -> Ticket {
    let slot = MAINTENANCE.join(repositories.first().map_or(Owner::Cluster, |path| owner_of(path)));
    if let Some(reason) = slot.wait() {
        tracing::info!(?repositories, %reason, "a backup job waits for a slot");
        let progress = progress::Publisher::new(repositories);
        progress.publish(&format!("waiting for other backup jobs on its node: {reason}"));
        slot.admitted().await;
    }
    slot
}

/// A tenant's repositories are `KIND/TENANT[.CREATED]/…`.
fn owner_of(repository: &str) -> Owner {
    repository.split(['/', '.']).nth(1).map_or(Owner::Cluster, Owner::named)
}

fn repositories(job: &BackupJob) -> Vec<String> {
    match &job.operation {
        Some(Operation::BackUpVolumes(it)) => {
            it.volumes.iter().map(|volume| volume.repository.clone()).collect()
        }
        Some(Operation::RestoreVolume(it)) => vec![it.repository.clone()],
        Some(Operation::BackUpDirectory(it)) => vec![it.repository.clone()],
        Some(Operation::RestoreDirectory(it)) => vec![it.repository.clone()],
        Some(Operation::ListSnapshots(it)) => vec![it.repository.clone()],
        Some(Operation::Verify(it)) => vec![it.repository.clone()],
        Some(Operation::Prune(it)) => vec![it.repository.clone()],
        Some(Operation::Database(it)) => vec![it.repository.clone()],
        _ => Vec::new(),
    }
}

/// Replaces the password with the keys of the repositories that the job names.
pub(crate) fn narrow(mut job: BackupJob) -> BackupJob {
    let password = std::mem::take(&mut job.password);
    if password.is_empty() {
        return job;
    }

    for path in repositories(&job) {
        let key = nodectl_backup::Key::derive(&password, &path);
        let (master_key, key_file) = key.parts();
        job.keys
            .insert(path, v1::BackupJobKey { master_key: master_key.to_vec(), key_file: key_file.to_vec() });
    }
    job
}

/// Has another node run a job.
pub(crate) async fn run_at(channel: tonic::transport::Channel, node_name: &str, job: BackupJob) -> Outcome {
    let mut client = v1::backup_jobs_client::BackupJobsClient::new(channel);
    match client.run(narrow(job)).await {
        Ok(response) => split(response.into_inner()),
        Err(status) => {
            if status.code() == tonic::Code::InvalidArgument {
                return Err(Failure::new(Kind::Invalid, status.message()));
            }
            tracing::warn!(node = node_name, %status, "could not run a backup job on another node");
            Err(Failure::new(Kind::Node, format!("node {node_name} stopped answering")))
        }
    }
}

/// Runs the work in a task that outlives the caller's future, so that it can end the child and clean up.
async fn detach<F>(work: impl FnOnce(CancellationToken) -> F) -> Outcome
where
    F: Future<Output = Outcome> + Send + 'static,
{
    let cancelled = CancellationToken::new();
    let _cancel_on_drop = cancelled.clone().drop_guard();
    background::spawn(work(cancelled)).await.unwrap_or_else(|_| Err(other("the backup job crashed")))
}

async fn back_up(
    host: &Host,
    job: BackupJob,
    request: &v1::BackUpVolumesJob,
    cancelled: &CancellationToken,
) -> Outcome {
    // Without one, such as on a full disk, a volume that does not change can still be backed up.
    let scratch = host.volumes().create_scratch().ok();
    let scratch_path = scratch.as_ref().map(|scratch| scratch.path().to_owned());
    let space = scratch_path.as_deref().and_then(|path| DiskSpace::of(path).ok());
    let reserve_bytes = reserve_for_copies(space);

    let work = async {
        let mut files = Files { scratch: scratch_path.clone(), reserve_bytes, ..Files::default() };
        let mut keys = Vec::new();
        for (number, volume) in request.volumes.iter().enumerate() {
            let record = parse_record(host, volume.record.clone())?;
            let never_used = || Failure::new(Kind::NoData, format!("volume {} has no data yet", record.key));
            let directory = locate_volume(host.volumes(), &record).map_err(other)?.ok_or_else(never_used)?;
            // Its writer is known by the former name, so it could not be paused.
            if record.former_records().any(|former| directory.starts_with(host.volumes().folder(&former.key)))
                && !directory.starts_with(host.volumes().folder(&record.key))
            {
                return Err(other(format!(
                    "volume {} is being renamed: its instance has not restarted yet",
                    record.key
                )));
            }

            let path = scratch_path.as_ref().map(|scratch| scratch.join(format!("dump-{number}")));
            let dump = tokio::select! {
                dump = dump::run(host, &record.key, volume, path, reserve_bytes) => dump?,
                () = cancelled.cancelled() => return Err(other("the backup was cancelled")),
            };
            files.volumes.push((directory, dump));
            keys.push(record.key);
        }
        let mut outcome = process::run(job, files, Some(Writers { host, keys: &keys }), cancelled).await;
        if let Err(failure) = &mut outcome
            && failure.exceeded_share_bytes > 0
        {
            failure.volume_bytes = measure(host, keys).await;
        }
        outcome
    };

    let outcome: Outcome = work.await;
    let _ = tokio::task::spawn_blocking(move || drop(scratch)).await;
    outcome
}

/// The size of the volumes, from which the leader tells whether deleting old backups would make room for them.
async fn measure(host: &Host, keys: Vec<VolumeKey>) -> u64 {
    let volumes = host.volumes().clone();
    let sum = move || -> u64 {
        keys.iter().filter_map(|key| volumes.usage(key).ok().flatten()).map(|usage| usage.bytes).sum()
    };
    tokio::task::spawn_blocking(sum).await.unwrap_or(0)
}

/// The free bytes that copies of changing files leave: more than the threshold of disk pressure.
fn reserve_for_copies(space: Option<DiskSpace>) -> u64 {
    space.map_or(0, |space| space.low_bytes / 4 * 5)
}

/// Stages the snapshot, as an import does, and continues an earlier attempt at it.
async fn restore(
    host: &Host,
    mut job: BackupJob,
    request: v1::RestoreVolumeJob,
    cancelled: CancellationToken,
) -> Outcome {
    let v1::RestoreVolumeJob { repository, snapshot, record } = request;
    let record = parse_record(host, record)?;
    let (volumes, runtime) = (host.volumes().clone(), tokio::runtime::Handle::current());
    // The leader repeats the job while the copy waits for those on other nodes.
    if volumes.is_staged(&record) {
        volumes.expect_data(&record).map_err(other)?;
        let receiving = volumes.begin_receiving();
        background::spawn(async move {
            tokio::time::sleep(STAGED_RENEWAL).await;
            drop(receiving);
        });
        return Ok(v1::BackupJobReply::default());
    }

    let stage = move || -> Outcome {
        let mut outcome: Outcome = Ok(Default::default());
        let fill = |directory: &Path| -> std::io::Result<()> {
            let directory = directory.to_str().ok_or(std::io::ErrorKind::InvalidFilename)?.to_owned();
            let operation = v1::RestoreDirectoryJob {
                repository,
                snapshot: snapshot.clone(),
                directory,
                blobs: Vec::new(),
            };
            job.operation = Some(Operation::RestoreDirectory(operation));

            let files = Files { resumes: true, ..Files::default() };
            outcome = runtime.block_on(process::run(job, files, None, &cancelled));
            match &outcome {
                Ok(_) => Ok(()),
                Err(failure) if failure.kind() == Kind::Corrupt => {
                    Err(std::io::ErrorKind::InvalidData.into())
                }
                Err(_) => Err(std::io::ErrorKind::Other.into()),
            }
        };
        let staged =
            volumes.stage_resumable(&record, &snapshot, fill).and_then(|()| volumes.expect_data(&record));

        let reply = outcome?;
        staged.map_err(|error| other(format!("could not restore volume {}: {error}", record.key)))?;
        Ok(reply)
    };
    tokio::task::spawn_blocking(stage).await.map_err(other)?
}

fn parse_record(host: &Host, record: Option<v1::VolumeRecord>) -> Result<VolumeRecord, Failure> {
    let record = VolumeRecord::try_from(record.unwrap_or_default());
    let record = record.map_err(|error| Failure::new(Kind::Invalid, error.to_string()))?;
    match record.node == host.volumes().node {
        true => Ok(record),
        false => Err(Failure::new(Kind::Invalid, format!("volume {} is on another node", record.key))),
    }
}

fn split(mut reply: v1::BackupJobReply) -> Outcome {
    match reply.failure.take() {
        Some(failure) => Err(failure),
        None => Ok(reply),
    }
}

fn other(error: impl std::fmt::Display) -> Failure {
    Failure::new(Kind::Other, error.to_string())
}
