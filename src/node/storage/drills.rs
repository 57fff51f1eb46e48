//! Runs restore drills on this node: restores scratch volumes, has the agent try an instance on
//! them, and deletes them.
//!
//! The volumes are deleted when [`Scratch`] is dropped, so also when the caller disconnects, and at startup
//! after a crash.

use nodectl_agent::containers;
use nodectl_api::{Host, HostError};
use nodectl_base::background;
use nodectl_base::fair_queue::{FairQueue, Owner, Ticket};
use nodectl_controller::drills::DRILLS;
use nodectl_model::resources::Bytes;
use nodectl_proto::v1;
use nodectl_proto::v1::backup_job::Operation;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_runtime::volumes::Volumes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The process of a cancelled restore may write for five more seconds, until it is killed.
const RESTORE_EXIT_TIME: Duration = Duration::from_secs(6);

pub struct Drills {
    containers: containers::Host,
    queue: FairQueue,
    /// Cancelled once the volumes of an earlier process are gone.
    cleared: CancellationToken,
    next_number: AtomicU32,
    /// The disk space that the running drills may yet fill.
    claimed_bytes: Arc<AtomicU64>,
}

/// The scratch volumes of one drill. Its slot passes on once they have been deleted.
struct Scratch {
    volumes: Volumes,
    number: u32,
    slot: Option<Ticket>,
    is_restoring: bool,
}

/// Disk space that is set aside for a restore, until it is dropped.
struct Claim(Arc<AtomicU64>, u64);

impl Drills {
    /// Call it after containers have been adopted, which removes an earlier process's scratch instances.
    pub fn new(containers: containers::Host) -> Self {
        let (volumes, cleared) = (containers.volumes().clone(), CancellationToken::new());
        let done = cleared.clone().drop_guard();
        tokio::task::spawn_blocking(move || {
            clear(&volumes, None);
            drop(done);
        });

        let (next_number, claimed_bytes) = Default::default();
        Self { containers, queue: FairQueue::new(DRILLS), cleared, next_number, claimed_bytes }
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
        let release = request.process.as_ref().and_then(|task| task.release.as_ref());
        let tenant = release.and_then(|release| release.app.as_ref()).map_or("", |app| app.tenant.as_str());
        let slot = Some(self.queue.acquire(Owner::named(tenant)).await);
        self.cleared.cancelled().await;

        let claim = self.claim_space(request.size_bytes)?;
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let mut scratch =
            Scratch { volumes: self.containers.volumes().clone(), number, slot, is_restoring: false };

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
        drop(claim);
        // Never 0, which stands for a restore that failed.
        let restore_ms = millis(began.elapsed()).max(1);

        // In a task of its own, so that the container is removed first, even if this future is dropped.
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let (process, containers) = (request.process.unwrap_or_default(), self.containers.clone());
        let dumps = request.dumps.into_iter().map(|name| (name, nodectl_backup::DUMP_FILE)).collect();
        let instance = Box::pin(nodectl_agent::task::run_drill(
            containers,
            process,
            (number, request.slot),
            dumps,
            request.companions,
            cancel,
        ));
        let outcome = background::spawn(async move {
            let _scratch = scratch;
            instance.await
        });

        let outcome = outcome.await.map_err(|error| HostError::Failed(error.to_string()))?;
        let outcome = outcome.map_err(|error| HostError::Unable(nodectl_base::errors::chain(&error)))?;
        Ok(v1::NodeDrillReply {
            failure: outcome.failure.unwrap_or_default(),
            output: outcome.output,
            restore_ms,
            start_ms: millis(outcome.start_time),
            uptests: outcome.uptests_passed,
            loaded_dumps: outcome.loaded_dumps,
        })
    }

    fn claim_space(&self, size_bytes: u64) -> Result<Claim, HostError> {
        let others_bytes = self.claimed_bytes.fetch_add(size_bytes, Ordering::Relaxed);
        let claim = Claim(self.claimed_bytes.clone(), size_bytes);
        let capacity = self.containers.volumes().scratch_capacity().map_err(disk_failure)?;
        let capacity = capacity.saturating_sub(others_bytes);
        if size_bytes <= capacity {
            return Ok(claim);
        }

        Err(HostError::Unable(format!(
            "its disk has {} to spare, and the backups need {}",
            Bytes(capacity),
            Bytes(size_bytes)
        )))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Scratch {
    /// Points a restore at the scratch volume `name`.
    fn direct(&self, mut job: v1::BackupJob, name: &str) -> Result<v1::BackupJob, HostError> {
        let is_plain = !name.is_empty() && !name.starts_with('.') && !name.contains('/');
        match &mut job.operation {
            Some(Operation::RestoreDirectory(restore)) if is_plain => {
                let directory = self.volumes.scratch_content(self.number, name).map_err(disk_failure)?;
                restore.directory = directory.to_string_lossy().into_owned();
            }
            _ => return Err(HostError::Invalid(format!("invalid restore of volume {name:?}"))),
        }
        Ok(job)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let (volumes, number, slot) = (self.volumes.clone(), self.number, self.slot.take());
        let delay = if self.is_restoring { RESTORE_EXIT_TIME } else { Duration::ZERO };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn_blocking(move || {
            let _slot = slot;
            std::thread::sleep(delay);
            clear(&volumes, Some(number));
        });
    }
}

fn clear(volumes: &Volumes, drill: Option<u32>) {
    if let Err(error) = volumes.clear_scratch(drill) {
        tracing::warn!(%error, "could not delete the volumes of a drill");
    }
}

fn disk_failure(error: std::io::Error) -> HostError {
    HostError::Failed(format!("could not create a scratch volume: {error}"))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
