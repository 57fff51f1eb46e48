//! Asks the node of a running operation for its progress, which changes too often to be replicated.

use super::show;
use crate::Api;
use nodectl_controller::backups::operation::{Operation, Task};
use nodectl_controller::backups::series::is_up;
use nodectl_model::ClusterState;
use nodectl_model::backup::Subject;
use nodectl_model::cluster::features::LEVEL_4;
use nodectl_proto::v1;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(1);

impl Api {
    pub(super) async fn operation_view(
        &self,
        state: &ClusterState,
        operation: &Operation,
    ) -> v1::BackupOperation {
        let progress = self.backup_progress(state, operation).await.unwrap_or_default();
        v1::BackupOperation { progress, ..show::operation(state, operation) }
    }

    async fn backup_progress(&self, state: &ClusterState, operation: &Operation) -> Option<String> {
        // An older node would start a process for each of these requests, only to refuse it.
        if operation.status() != "running" || state.feature_level < LEVEL_4 {
            return None;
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
