//! Records the restore point that a release command waits for, or the reason that there is none.
//!
//! The command has not started, so a new leader simply begins again.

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
use nodectl_model::backup::Subject;
use nodectl_model::backup::project::Volume;
use nodectl_model::backup::restore_point::{Content, DatabasePoint, JOB_PREFIX, Missing, RestorePoint};
use nodectl_model::command::{Action, Rejection};
use nodectl_model::database::Database;
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::ids::{AppKey, DeploymentId, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The longest delay of a deploy. It suffices to upload recent WAL, and the files changed since the last backup.
const TIME_MAX: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Archiver {
    pub(super) async fn record_restore_point(self, app: AppKey, id: DeploymentId) {
        let state = self.store.view().state;
        let Some(deployment) = state.deployments.get(&(app.clone(), id)) else { return };

        let at_ms = self.store.now().unix_ms;
        let content = self.capture(&state, deployment).await;
        let content = content.map_err(|cause| Missing::Failed(plain_text(&cause, MESSAGE_BYTES_MAX)));
        let point = RestorePoint::before_command(deployment, at_ms, content);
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

    async fn capture(&self, state: &ClusterState, deployment: &Deployment) -> Result<Content, String> {
        let scope = state.restore_point_scope(deployment);

        // A node pauses the writers of one job's volumes together.
        let mut by_node = BTreeMap::<NodeId, Vec<Subject>>::new();
        for record in scope.volumes.iter().filter_map(|key| state.volumes.get(key)) {
            if !is_up(state, record.node) {
                return Err(format!("the node of volume {} is down", record.key));
            }
            by_node.entry(record.node).or_default().push(Subject::Volume(record.key.clone()));
        }

        let mut databases = Vec::new();
        for database in scope.databases.into_values() {
            databases.push(in_time(format!("database {}", database.key), self.mark_database(database)));
        }
        let mut volumes = Vec::new();
        for subjects in by_node.into_values() {
            volumes.push(in_time(format!("volume {}", subjects[0]), self.copy_volumes(subjects)));
        }

        let (databases, volumes) = try_join(try_join_all(databases), try_join_all(volumes)).await?;
        Ok(Content { databases, volumes: volumes.concat() })
    }

    /// Uploads the WAL, so that the point outlasts the loss of the database.
    async fn mark_database(&self, database: &Database) -> Result<DatabasePoint, String> {
        while is_base_backup_pending(&self.store.view().state, database) {
            sleep(POLL_INTERVAL).await;
        }

        let state = self.store.view().state;
        let access = Access::open(&state, &self.vault).map_err(|failure| failure.message)?;
        let uploaded = flush(&state, database, &access, &*self.runner).await?;
        Ok(DatabasePoint {
            name: database.key.app.clone(),
            archive: uploaded.path,
            at_us: Some(uploaded.time_ms.saturating_mul(1000)),
            end: Some(uploaded.end),
        })
    }

    async fn copy_volumes(&self, subjects: Vec<Subject>) -> Result<Vec<Volume>, String> {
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
    async fn queue_backup(&self, subjects: &[Subject]) -> Result<String, String> {
        loop {
            let tasks = vec![Task::BackUp(subjects.to_vec())];
            let new_id = || format!("{JOB_PREFIX}{:016x}", clock::random_u64());
            let queued = enqueue(&self.store.view().state, tasks, new_id, self.store.now().unix_ms);
            let (mut jobs, changes) = queued.map_err(|rejection| rejection.to_string())?;

            match self.store.propose(AUTHOR, Action::ChangeSettings(changes)).await {
                Ok(_) => return Ok(jobs.remove(0).id),
                Err(StoreError::Rejected(Rejection::Conflict(_))) => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error.to_string()),
            }
        }
    }
}

async fn in_time<T>(subject: String, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    match timeout(TIME_MAX, work).await {
        Ok(result) => result.map_err(|cause| format!("could not back up {subject}: {cause}")),
        Err(_) => Err(format!(
            "the backup of {subject} took over {} s: see `nodectl backups show`",
            TIME_MAX.as_secs()
        )),
    }
}

/// Whether the database is new or has just been restored, and is about to get its first backup.
fn is_base_backup_pending(state: &ClusterState, database: &Database) -> bool {
    let archive = state.database_archive(database);
    state.primary_volume(database).is_some()
        && archive.is_none_or(|it| it.lacks_base() && it.base_failure.is_none() && it.wal_failure.is_none())
}

fn copied_volumes(state: &ClusterState, subjects: &[Subject], job: Job) -> Result<Vec<Volume>, String> {
    if job.backups.len() != subjects.len() {
        return Err(format!("{}{}", job.error, job.warnings.join("; ")));
    }

    let store = state.backup_store().unwrap_or_default();
    let mut volumes = Vec::new();
    for (subject, backup) in subjects.iter().zip(job.backups) {
        let Some(key) = subject.volume() else { continue };
        let may_be_torn = state.backup_policy(&store, subject).spec.max_pause == Some(Duration::ZERO);
        if !backup.consistency.is_consistent() && !may_be_torn {
            return Err(format!("the files of {key} changed during the copy: raise its backup.max_pause"));
        }
        volumes.push(Volume {
            service: key.app.app.to_string(),
            name: key.name.clone(),
            slot: key.slot,
            repository: state.repository_path(subject),
            backup_id: backup.id,
        });
    }
    Ok(volumes)
}
