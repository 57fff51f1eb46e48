//! Collects the conflicts in a deployment's synced mounts. The runtime writes them at the start of a container's log.

use crate::Api;
use crate::host::{HostError, LogItem, LogQuery};
use futures_util::StreamExt;
use nodectl_model::ClusterState;
use nodectl_model::app::Deployment;
use nodectl_model::app::files::CONFLICT_NOTE;
use nodectl_model::ids::InstanceId;
use std::collections::BTreeSet;
use std::time::Duration;

/// The notes are the first lines of standard error, but lines of standard output may precede them.
const LINES_MAX: usize = 2000;
const CONFLICTS_MAX: usize = 50;
/// A node may be unreachable, and the client waits for the result.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Api {
    pub(in crate::public::workloads) async fn file_conflicts(
        &self,
        state: &ClusterState,
        deployment: &Deployment,
    ) -> Vec<String> {
        let mut reads = Vec::new();
        for instance in state.instances_of(&deployment.app) {
            let is_synced =
                state.spec_of(instance).is_some_and(|spec| spec.container.files.iter().any(|file| file.sync));
            if is_synced && instance.release == deployment.release {
                reads.push(tokio::time::timeout(TIMEOUT, self.read_conflicts(instance.id)));
            }
        }

        let mut conflicts = BTreeSet::<String>::new();
        for result in futures_util::future::join_all(reads).await {
            match result {
                Ok(Ok(found)) => conflicts.extend(found),
                failure => {
                    tracing::debug!(app = %deployment.app, ?failure, "could not read the conflicts of synced files")
                }
            }
        }
        conflicts.into_iter().take(CONFLICTS_MAX).collect()
    }

    async fn read_conflicts(&self, instance: InstanceId) -> Result<Vec<String>, HostError> {
        let prefix = format!("nodectl: {CONFLICT_NOTE}");
        let mut log = self.host.log(instance, LogQuery::default()).await?.take(LINES_MAX);

        let mut conflicts = Vec::new();
        while let Some(item) = log.next().await {
            if let LogItem::Line(entry) = item?
                && let Some(note) = entry.line.strip_prefix(prefix.as_bytes())
            {
                conflicts.push(String::from_utf8_lossy(note).replace(char::is_control, " "));
            }
        }
        Ok(conflicts)
    }
}
