//! Explains the wait of a queued operation, and asks the node of a running one for its progress, which changes
//! too often to be replicated.

use super::show;
use crate::Api;
use nodectl_controller::backups::operation::{Operation, Task};
use nodectl_controller::backups::series::{is_up, subjects};
use nodectl_model::ClusterState;
use nodectl_model::backup::Subject;
use nodectl_model::backup::job::awaited_run;
use nodectl_proto::v1;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(1);

impl Api {
    pub(crate) async fn operation_view(
        &self,
        state: &ClusterState,
        operation: &Operation,
    ) -> v1::BackupOperation {
        let progress = self.backup_progress(state, operation).await.unwrap_or_default();
        v1::BackupOperation { progress, ..show::operation(state, operation) }
    }

    async fn backup_progress(&self, state: &ClusterState, operation: &Operation) -> Option<String> {
        if operation.status() == "queued" {
            return explain_wait(state, operation);
        }
        if operation.status() != "running" {
            return None;
        }

        if let Task::Restore(replacements) = &operation.task
            && let Some(run) = awaited_run(state, replacements)
        {
            return Some(run);
        }

        let subjects = operation.task.subjects();
        let node = match &operation.task {
            Task::Restore(replacements) => replacements.first().map(|first| first.node),
            _ => subjects
                .first()
                .and_then(Subject::volume)
                .and_then(|key| state.volumes.get(key))
                .map(|it| it.node),
        };
        let repositories = subjects.iter().map(|subject| state.repository_path(subject)).collect();
        let read = v1::backup_job::Operation::ReadProgress(v1::ReadProgressJob { repositories });

        let job = v1::BackupJob { operation: Some(read), ..Default::default() };
        let reply = self.host.run_backup_job(node.filter(|node| is_up(state, *node)), job);
        Some(tokio::time::timeout(TIMEOUT, reply).await.ok()?.ok()?.progress)
    }
}

/// Names only the operation's own app, since the caller may be limited to it.
fn explain_wait(state: &ClusterState, operation: &Operation) -> Option<String> {
    let (store, own) = (state.backup_store()?, operation.task.subjects());
    let is_running = |subject: &Subject| state.repository(&store, subject).is_running;
    if let Some(subject) = own.iter().find(|subject| is_running(subject)) {
        return Some(format!("waiting for another job on the backups of {subject}"));
    }

    let tenant = &own.first()?.app()?.tenant;
    let running: Vec<Subject> = subjects(state).into_iter().filter(is_running).collect();
    match running.iter().filter_map(Subject::app).filter(|app| app.tenant == *tenant).count() {
        _ if running.is_empty() => None,
        0 => Some("waiting for a slot: the backup jobs of other tenants are using them".to_owned()),
        count => {
            Some(format!("waiting for a slot: backup jobs are running on {count} of this tenant's volumes"))
        }
    }
}
