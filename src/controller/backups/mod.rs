//! Makes, lists, verifies, expires and restores backups from the leader.
//!
//! ```text
//! state ─► plan ─► record::begin ─► execute (on a node) ─► record::finish ─► state
//!   ▲
//!   └─ operations that the API has queued
//! ```
//! A job is recorded before it starts, so a new leader knows which repositories to list again and which
//! operations to repeat. Only `execute` and this file have effects.

mod access;
pub mod built_in;
mod execute;
pub mod operation;
mod orphans;
mod plan;
mod presence;
mod record;
pub mod retention;
pub mod series;
#[cfg(test)]
mod tests;

pub use access::Access;
pub use plan::{JOBS_PER_NODE, is_reading_store, take_group};
pub use record::read_snapshot;

pub use nodectl_operations::backups::restore;

use crate::services;
use crate::settings::write_settings;
use crate::store::{Store, StoreError};
use crate::vault::Vault;
use nodectl_base::rest;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::cluster::services::Service;
use nodectl_model::command::Rejection;
use nodectl_model::ids::NodeId;
use nodectl_proto::v1;
use plan::Job;
use record::Decision;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Short, because a user waits for a queued operation to start.
const TICK: Duration = Duration::from_millis(250);
/// With unchanged settings, only time and changes to nodes and volumes can make a job due.
const IDLE_INTERVAL: Duration = Duration::from_secs(3);
const AUTHOR: &str = "backups";

pub type Outcome = Result<v1::BackupJobReply, v1::BackupJobFailure>;

/// Does the work on the nodes. Dropping a future stops its job.
#[tonic::async_trait]
pub trait Runner: Send + Sync + 'static {
    /// `None` is this node.
    async fn run_job(&self, node: Option<NodeId>, job: v1::BackupJob) -> Outcome;

    /// Backs up the cluster's state and images to the store of `job`.
    async fn save_cluster(
        &self,
        job: v1::BackupJob,
        labels: BTreeMap<String, String>,
    ) -> Result<v1::StoredSnapshot, v1::BackupJobFailure>;

    /// Deletes a staged copy that will not be used.
    async fn discard_staged(&self, record: &VolumeRecord);
}

/// The resources of the loop.
#[derive(Clone)]
pub struct Backups {
    pub store: Arc<dyn Store>,
    pub vault: Vault,
    pub runner: Arc<dyn Runner>,
    /// False for a standalone node, whose data is not worth the disk space.
    pub has_built_in_store: bool,
}

impl Backups {
    /// Never returns; dropping it cancels the jobs in progress.
    pub(crate) async fn run(self) {
        tokio::join!(self.run_jobs(), self.answer_restores());
    }

    async fn run_jobs(&self) {
        let mut running: Vec<Job> = Vec::new();
        let mut tasks: JoinSet<(Job, Outcome)> = JoinSet::new();
        let mut planned = self.store.view().state;
        let mut planned_at: Option<Instant> = None;

        loop {
            let ended = tokio::select! {
                () = rest::poll(TICK) => None,
                Some(ended) = tasks.join_next() => Some(ended),
            };
            match ended.map(|ended| ended.map_err(|error| error.try_into_panic())) {
                Some(Ok((job, outcome))) => {
                    self.finish(&job, &outcome).await;
                    running.retain(|other| *other != job);
                }
                Some(Err(Ok(panic))) => std::panic::resume_unwind(panic),
                // The runtime may be shutting down.
                Some(Err(Err(_))) | None => {}
            }

            let state = self.store.view().state;
            let is_unchanged = planned.settings.ptr_eq(&state.settings)
                && planned.volumes.ptr_eq(&state.volumes)
                && planned_at.is_some_and(|at| at.elapsed() < IDLE_INTERVAL);
            if is_unchanged {
                continue;
            }
            planned = state.clone();
            planned_at = Some(Instant::now());

            if state.backup_store().is_none() {
                self.start_built_in_store(&state).await;
                continue;
            }

            for job in self.begin_jobs(&state, &running).await {
                running.push(job.clone());
                let this = self.clone();
                tasks.spawn(async move {
                    let used = this.store.view().state;
                    let outcome = Box::pin(this.execute(&job)).await;
                    report_store(&*this.store, &used, &outcome).await;
                    (job, outcome)
                });
            }
        }
    }

    async fn start_built_in_store(&self, state: &ClusterState) {
        if !self.has_built_in_store || !state.needs_built_in_store() {
            return;
        }
        let writes = built_in::writes(state, &built_in::first_store(state, self.store.now().unix_ms));
        match write_settings(&*self.store, &self.vault, AUTHOR, writes).await {
            Ok(()) => tracing::info!("started the built-in backup store"),
            Err(error) => tracing::warn!(%error, "could not start the built-in backup store"),
        }
    }

    /// Plans and records the jobs to start.
    async fn begin_jobs(&self, state: &ClusterState, running: &[Job]) -> Vec<Job> {
        let now_ms = self.store.now().unix_ms;
        let cleanup = record::clean_up(state, running, now_ms);
        if !cleanup.changes.is_empty() {
            // The change wakes the next step.
            match self.propose(cleanup).await {
                Ok(()) => return Vec::new(),
                Err(error) => tracing::debug!(%error, "could not clean up the records of backups"),
            }
        }

        let mut begun = Vec::new();
        for job in plan::plan(state, running, now_ms) {
            match self.propose(record::begin(state, &job)).await {
                Ok(()) => {
                    tracing::debug!(work = job.work.name(), "starting a backup job");
                    begun.push(job);
                }
                Err(error) => tracing::warn!(%error, "could not record the start of a backup job"),
            }
        }
        begun
    }

    async fn finish(&self, job: &Job, outcome: &Outcome) {
        let subjects: Vec<String> = job.subjects.iter().map(|subject| subject.qualified()).collect();
        match outcome {
            Ok(_) => tracing::info!(work = job.work.name(), ?subjects, "a backup job succeeded"),
            Err(error) => tracing::warn!(work = job.work.name(), ?subjects, %error, "a backup job failed"),
        }

        loop {
            let decision = record::finish(&self.store.view().state, job, outcome, self.store.now().unix_ms);
            match self.propose(decision).await {
                Ok(()) => return,
                Err(StoreError::NoLeader(_) | StoreError::Rejected(Rejection::Conflict(_))) => {
                    tokio::time::sleep(TICK).await;
                }
                // The job then counts as interrupted.
                Err(error) => return tracing::warn!(%error, "could not record the result of a backup job"),
            }
        }
    }

    async fn propose(&self, decision: Decision) -> Result<(), StoreError> {
        if decision.changes.is_empty() {
            return Ok(());
        }
        self.store.propose(AUTHOR, decision.into_action()).await.map(drop)
    }
}

/// Records what a job's outcome says about the backup store. A failed dump command, for example, says nothing.
pub(crate) async fn report_store(store: &dyn Store, used: &ClusterState, outcome: &Outcome) {
    use v1::backup_job_failure::Kind::{
        Credentials, ForeignStore, NoStore, StoreFull, Unreachable, WrongKey,
    };

    let failure = outcome.as_ref().err();
    let kinds = [Credentials, WrongKey, NoStore, ForeignStore, Unreachable, StoreFull];
    if failure.is_none_or(|failure| kinds.contains(&failure.kind())) {
        let error = failure.map(|failure| failure.message.clone());
        services::report(store, used, Service::BackupStore, error).await;
    }
}
