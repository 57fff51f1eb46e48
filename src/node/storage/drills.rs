//! Runs restore drills on this node, one at a time: restores scratch volumes, has the agent try an instance on
//! them, and deletes them.
//!
//! The volumes are deleted when [`Scratch`] is dropped, so also when the caller disconnects, and at startup
//! after a crash.

use nodectl_agent::containers;
use nodectl_api::{Host, HostError};
use nodectl_model::resources::Bytes;
use nodectl_proto::v1;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_runtime::volumes::Volumes;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// The process of a cancelled restore may write for five more seconds, until it is killed.
const RESTORE_EXIT_TIME: Duration = Duration::from_secs(6);

pub struct Drills {
    containers: containers::Host,
    turn: Arc<Semaphore>,
}

/// The right to use the scratch volumes. It passes on once they have been deleted.
struct Scratch {
    volumes: Volumes,
    turn: Option<OwnedSemaphorePermit>,
    is_restoring: bool,
}

impl Drills {
    /// Call it after containers have been adopted, which removes an earlier process's scratch instance.
    pub fn new(containers: containers::Host) -> Self {
        let turn = Arc::new(Semaphore::new(1));
        drop(Scratch::new(&containers, turn.clone().try_acquire_owned().ok()));
        Self { containers, turn }
    }

    /// `host` runs the restores.
    ///
    /// # Errors
    /// The drill could not be run, for a reason that has nothing to do with the backups.
    pub async fn run(
        &self,
        host: &dyn Host,
        request: v1::NodeDrillRequest,
    ) -> Result<v1::NodeDrillReply, HostError> {
        let turn = self.turn.clone().acquire_owned().await.expect("the semaphore is never closed");
        let mut scratch = Scratch::new(&self.containers, Some(turn));
        scratch.check_capacity(request.size_bytes)?;

        let began = Instant::now();
        scratch.is_restoring = true;
        for (name, job) in request.restores {
            let Err(failure) = host.run_backup_job(None, scratch.direct(job, &name)?).await else { continue };
            let reason = match failure.kind() {
                Kind::Locked => "another job has locked the repository",
                Kind::Unreachable => "the store is unreachable",
                Kind::Node | Kind::StoreFull => "the node could not finish the restore",
                _ => {
                    let text = format!("the backup of volume {name} could not be restored");
                    return Ok(v1::NodeDrillReply {
                        failure: text,
                        output: failure.message,
                        ..Default::default()
                    });
                }
            };
            tracing::warn!(%failure, "could not restore a volume for a drill");
            return Err(HostError::Unable(reason.into()));
        }
        scratch.is_restoring = false;
        // Never 0, which stands for a restore that failed.
        let restore_ms = millis(began.elapsed()).max(1);

        // In a task of its own, so that the container is removed first, even if this future is dropped.
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let (process, containers) = (request.process.unwrap_or_default(), self.containers.clone());
        let dumps = request.dumps.into_iter().map(|name| (name, nodectl_backup::DUMP_FILE)).collect();
        let instance =
            Box::pin(nodectl_agent::task::run_drill(containers, process, request.slot, dumps, cancel));
        let outcome = tokio::spawn(async move {
            let _scratch = scratch;
            instance.await
        });

        let outcome = outcome.await.map_err(|error| HostError::Failed(error.to_string()))?;
        let outcome = outcome.map_err(HostError::Unable)?;
        Ok(v1::NodeDrillReply {
            failure: outcome.failure.unwrap_or_default(),
            output: outcome.output,
            restore_ms,
            start_ms: millis(outcome.start_time),
            uptests: outcome.uptests_passed,
            loaded_dumps: outcome.loaded_dumps,
        })
    }
}

impl Scratch {
    fn new(containers: &containers::Host, turn: Option<OwnedSemaphorePermit>) -> Self {
        Self { volumes: containers.volumes().clone(), turn, is_restoring: false }
    }

    fn check_capacity(&self, size_bytes: u64) -> Result<(), HostError> {
        let capacity = self.volumes.scratch_capacity().map_err(disk_failure)?;
        if size_bytes <= capacity {
            return Ok(());
        }

        Err(HostError::Unable(format!(
            "its disk has {} to spare, and the backups need {}",
            Bytes(capacity),
            Bytes(size_bytes)
        )))
    }

    /// Points a restore at the scratch volume `name`.
    fn direct(&self, mut job: v1::BackupJob, name: &str) -> Result<v1::BackupJob, HostError> {
        let is_plain = !name.is_empty() && !name.starts_with('.') && !name.contains('/');
        match &mut job.operation {
            Some(Operation::RestoreDirectory(restore)) if is_plain => {
                let directory = self.volumes.scratch_content(name).map_err(disk_failure)?;
                restore.directory = directory.to_string_lossy().into_owned();
            }
            _ => return Err(HostError::Invalid(format!("invalid restore of volume {name:?}"))),
        }
        Ok(job)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let (volumes, turn) = (self.volumes.clone(), self.turn.take());
        let delay = if self.is_restoring { RESTORE_EXIT_TIME } else { Duration::ZERO };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn_blocking(move || {
            let _turn = turn;
            std::thread::sleep(delay);
            if let Err(error) = volumes.clear_scratch() {
                tracing::warn!(%error, "could not delete the volumes of a drill");
            }
        });
    }
}

fn disk_failure(error: std::io::Error) -> HostError {
    HostError::Failed(format!("could not create a scratch volume: {error}"))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
