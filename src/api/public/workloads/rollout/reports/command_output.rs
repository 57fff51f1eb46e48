//! Reads the output of a failed release command. The replicated state has only its last lines.

use crate::Api;
use crate::host::{LogItem, LogQuery};
use futures_util::StreamExt;
use nodectl_agent::containers::Given;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretId;
use nodectl_model::app::{Deployment, DeploymentStatus, Stage};
use std::collections::BTreeMap;
use std::time::Duration;

/// A quarter of the largest message.
const BYTES_MAX: usize = 1 << 20;
/// The node may be unreachable, and the client waits for the result.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Api {
    /// Empty unless the deployment has failed in its release command, and the output can be read and redacted.
    pub(in crate::public::workloads) async fn command_output(
        &self,
        state: &ClusterState,
        deployment: &Deployment,
    ) -> Vec<String> {
        let has_failed = matches!(deployment.status, DeploymentStatus::Failed | DeploymentStatus::Reverted);
        if !has_failed || deployment.stage != Stage::Preparing {
            return Vec::new();
        }
        let output = tokio::time::timeout(TIMEOUT, self.read_command_output(state, deployment)).await;
        output.ok().flatten().unwrap_or_default()
    }

    async fn read_command_output(
        &self,
        state: &ClusterState,
        deployment: &Deployment,
    ) -> Option<Vec<String>> {
        let (app, instance) = (&deployment.app, deployment.command?);
        let mut secrets = Given::new();
        for secret in state.release(app, deployment.release)?.spec.all_secrets() {
            let id = SecretId { tenant: app.tenant.clone(), name: secret.name.clone() };
            let value = self.vault().ok()?.open(state, &id, secret.version).ok()?;
            secrets.insert((id.name, secret.version), value);
        }
        if state.instance(instance).is_none() {
            // This finds the node that has the log.
            self.host.kept_logs(app).await.ok()?;
        }

        let mut log = self.host.log(instance, LogQuery::default()).await.ok()?;
        let (mut lines, mut partial, mut bytes) = (Vec::new(), BTreeMap::<u32, Vec<u8>>::new(), 0);
        while let Some(item) = log.next().await {
            let LogItem::Line(entry) = item.ok()? else { continue };
            // An empty line takes room in the message too.
            bytes += entry.line.len() + 4;
            if bytes > BYTES_MAX {
                lines.push(format!("(cut after 1 MiB: see `nodectl logs {app} --previous`)"));
                partial.clear();
                break;
            }

            partial.entry(entry.stream).or_default().extend_from_slice(&entry.line);
            if !entry.is_partial {
                lines.extend(
                    partial.remove(&entry.stream).map(|line| String::from_utf8_lossy(&line).into_owned()),
                );
            }
        }

        lines.extend(partial.values().map(|line| String::from_utf8_lossy(line).into_owned()));
        Some(nodectl_agent::redact::hide(lines, &secrets))
    }
}
