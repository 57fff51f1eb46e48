//! Records the restore point that a release command waits for, or the reason that there is none.
//!
//! It waits as long as the backups work: each of them fails by itself if its store or its node stops answering.
//! The command has not started, so a new leader simply begins again.

use super::catalogue::Uploaded;
use super::{AUTHOR, Archiver, MESSAGE_BYTES_MAX, RETRY_INTERVAL, flush};
use crate::alert::records::plain_text;
use crate::backups::Access;
use crate::backups::operation::{Operation as Job, Task, enqueue};
use crate::backups::series::is_up;
use crate::store::StoreError;
use futures_util::future::{try_join, try_join_all};
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::Deployment;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::Subject;
use nodectl_model::backup::project::Volume;
use nodectl_model::backup::restore_point::{Content, DatabasePoint, JOB_PREFIX, Missing, RestorePoint};
use nodectl_model::command::{Action, Rejection};
use nodectl_model::database::Database;
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::ids::{AppKey, DeploymentId, NodeId};
use nodectl_model::syntax::quantity::Span;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The reason that a point could not be recorded.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the node of volume {0} is down")]
    NodeDown(VolumeKey),
    #[error("its backups took over {} (deploy.restore_point_timeout): see `nodectl backups show`", Span(*limit))]
    TooSlow { limit: Duration },
    #[error("could not back up {subject}: {cause}")]
    Failed { subject: String, cause: Cause },
}

/// The reason that one database, or the volumes of one node, could not be backed up.
#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("the files of {0} changed during the copy: raise its backup.max_pause")]
    Torn(VolumeKey),
    /// As the node has reported it.
    #[error("{0}")]
    Job(String),
    #[error(transparent)]
    NotQueued(#[from] StoreError),
}

impl Archiver {
    pub(super) async fn record_restore_point(self, app: AppKey, id: DeploymentId) {
        let state = self.store.view().state;
        let Some(deployment) = state.deployments.get(&(app.clone(), id)) else { return };

        let limit = state.restore_point_timeout(deployment);
        let captured = timeout(limit, self.capture(&state, deployment)).await;
        let point = match captured.unwrap_or(Err(Error::TooSlow { limit })) {
            Ok((at_ms, content)) => RestorePoint::before_command(deployment, at_ms, Ok(content)),
            Err(cause) => {
                let missing = Missing::Failed(plain_text(&cause.to_string(), MESSAGE_BYTES_MAX));
                RestorePoint::before_command(deployment, self.store.now().unix_ms, Err(missing))
            }
        };
        let message = match &point.content {
            Ok(_) => format!("recorded a restore point before {}", point.occasion),
            Err(missing) => format!("there is no restore point before {}: {missing}", point.occasion),
        };
        tracing::info!(app = app.qualified(), "{message}");

        // The notice has the scheduler plan the app.
        let notice =
            Notice { kind: EventKind::DeploymentAdvanced, fact: None, ..super::notice(&app, message) };
        let action = Action::Record { changes: vec![point.write(&app)], notices: vec![notice] };
        while let Err(error) = self.store.propose(AUTHOR, action.clone()).await {
            tracing::warn!(%error, app = app.qualified(), "could not record a restore point");
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the point's moment and its content. A backup chooses the moment of its volumes, and the databases
    /// follow it, so that rows and files match.
    async fn capture(&self, state: &ClusterState, deployment: &Deployment) -> Result<(u64, Content), Error> {
        let scope = state.restore_point_scope(deployment);

        let mut uploads = Vec::new();
        for database in scope.databases.values() {
            uploads.push(with_subject(format!("database {}", database.key), self.upload_wal(database)));
        }
        let mut copies = Vec::new();
        for subjects in group_by_node(state, &scope.volumes)? {
            copies.push(with_subject(format!("volume {}", subjects[0]), self.copy_volumes(subjects)));
        }
        let (uploads, copies) = try_join(try_join_all(uploads), try_join_all(copies)).await?;
        let (times_ms, volumes): (Vec<u64>, Vec<Volume>) = copies.concat().into_iter().unzip();

        let last_upload_ms = uploads.iter().map(|uploaded| uploaded.time_ms).max();
        let moment_ms = times_ms.into_iter().min().or(last_upload_ms).unwrap_or(state.now.unix_ms);
        let mut marks = Vec::new();
        for (database, first) in scope.databases.values().zip(uploads) {
            let mark = self.mark_database(database, first, moment_ms);
            marks.push(with_subject(format!("database {}", database.key), mark));
        }
        Ok((moment_ms, Content { databases: try_join_all(marks).await?, volumes }))
    }

    /// The point then outlasts the loss of the database.
    async fn upload_wal(&self, database: &Database) -> Result<Uploaded, Cause> {
        while is_base_backup_pending(&self.store.view().state, database) {
            sleep(POLL_INTERVAL).await;
        }

        let state = self.store.view().state;
        let access = Access::open(&state, &self.vault).map_err(|failure| Cause::Job(failure.message))?;
        flush(&state, database, &access, &*self.runner).await.map_err(Cause::Job)
    }

    /// The time lies between two readings of the database's own clock. Whatever the clock of another node says, it
    /// is therefore after the start of the deploy, and before the command.
    async fn mark_database(
        &self,
        database: &Database,
        first: Uploaded,
        moment_ms: u64,
    ) -> Result<DatabasePoint, Cause> {
        let earliest_ms = first.time_ms;
        let last = if moment_ms > earliest_ms { self.upload_wal(database).await? } else { first };
        let at_ms = moment_ms.max(earliest_ms).min(last.time_ms);
        Ok(DatabasePoint {
            name: database.key.app.clone(),
            archive: last.path,
            at_us: Some(at_ms.saturating_mul(1000)),
            end: Some(last.end),
        })
    }

    /// Returns each volume with the time of its backup.
    async fn copy_volumes(&self, subjects: Vec<Subject>) -> Result<Vec<(u64, Volume)>, Cause> {
        let id = self.queue_backup(&subjects).await?;
        loop {
            let state = self.store.view().state;
            if let Some(job) = Job::get(&state, &id).filter(|job| job.finished_at_ms.is_some()) {
                return copied_volumes(&state, &subjects, job);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the id of the job.
    async fn queue_backup(&self, subjects: &[Subject]) -> Result<String, Cause> {
        loop {
            let tasks = vec![Task::BackUp(subjects.to_vec())];
            let new_id = || format!("{JOB_PREFIX}{:016x}", clock::random_u64());
            let queued = enqueue(&self.store.view().state, tasks, new_id, self.store.now().unix_ms);
            let (mut jobs, changes) = queued.map_err(StoreError::Rejected)?;

            match self.store.propose(AUTHOR, Action::ChangeSettings(changes)).await {
                Ok(_) => return Ok(jobs.remove(0).id),
                Err(StoreError::Rejected(Rejection::Conflict(_))) => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// A node pauses the writers of one job's volumes together.
fn group_by_node(state: &ClusterState, keys: &BTreeSet<VolumeKey>) -> Result<Vec<Vec<Subject>>, Error> {
    let mut by_node = BTreeMap::<NodeId, Vec<Subject>>::new();
    for record in keys.iter().filter_map(|key| state.volumes.get(key)) {
        if !is_up(state, record.node) {
            return Err(Error::NodeDown(record.key.clone()));
        }
        by_node.entry(record.node).or_default().push(Subject::Volume(record.key.clone()));
    }
    Ok(by_node.into_values().collect())
}

async fn with_subject<T>(subject: String, work: impl Future<Output = Result<T, Cause>>) -> Result<T, Error> {
    work.await.map_err(|cause| Error::Failed { subject, cause })
}

/// Whether the database is new or has just been restored, and is about to get its first backup.
fn is_base_backup_pending(state: &ClusterState, database: &Database) -> bool {
    let archive = state.database_archive(database);
    state.primary_volume(database).is_some()
        && archive.is_none_or(|it| it.lacks_base() && it.base_failure.is_none() && it.wal_failure.is_none())
}

fn copied_volumes(state: &ClusterState, subjects: &[Subject], job: Job) -> Result<Vec<(u64, Volume)>, Cause> {
    if job.backups.len() != subjects.len() {
        return Err(Cause::Job(format!("{}{}", job.error, job.warnings.join("; "))));
    }

    let store = state.backup_store().unwrap_or_default();
    let mut volumes = Vec::new();
    for (subject, backup) in subjects.iter().zip(job.backups) {
        let Some(key) = subject.volume() else { continue };
        let may_be_torn = state.backup_policy(&store, subject).spec.max_pause == Some(Duration::ZERO);
        if !backup.consistency.is_consistent() && !may_be_torn {
            return Err(Cause::Torn(key.clone()));
        }
        let volume = Volume {
            service: key.app.app.to_string(),
            name: key.name.clone(),
            slot: key.slot,
            repository: state.repository_path(subject),
            backup_id: backup.id,
        };
        volumes.push((backup.at_ms, volume));
    }
    Ok(volumes)
}
