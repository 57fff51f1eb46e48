//! The nodes on which an app's latest deployments failed.
//!
//! A rollout that starts with one instance cannot tell a bad node from a bad release, and a second try
//! would pick the same node. So the next one starts elsewhere. This is no evidence against the node.

use crate::ClusterState;
use crate::app::DeploymentStatus;
use crate::cluster::features::LEVEL_2;
use crate::cluster::records::DEPLOY_FAILURES;
use crate::ids::{AppKey, DeploymentId, NodeId};

const NODES_KEPT: usize = 3;

impl ClusterState {
    /// Oldest first. Empty after a successful deployment.
    pub fn nodes_of_failed_deploys(&self, app: &AppKey) -> Vec<NodeId> {
        self.readable(&DEPLOY_FAILURES, &key(app)).unwrap_or_default()
    }

    /// Call before the deployment ends with `status`.
    pub(crate) fn record_deploy_outcome(&mut self, app: &AppKey, id: DeploymentId, status: DeploymentStatus) {
        let running = self.deployments.get(&(app.clone(), id)).filter(|d| !d.status.is_over());
        let Some(release) = running.map(|d| d.release).filter(|_| self.feature_level >= LEVEL_2) else {
            return;
        };
        if status == DeploymentStatus::Done {
            return self.forget_failed_deploys(app);
        }

        let failed = self.instances_of(app).filter(|i| i.release == release && !i.observed.ready);
        let Some(node) = failed.max_by_key(|instance| instance.observed.failures).map(|i| i.node) else {
            return;
        };

        let mut nodes = self.nodes_of_failed_deploys(app);
        nodes.retain(|old| *old != node);
        nodes.push(node);
        nodes.drain(..nodes.len().saturating_sub(NODES_KEPT));

        // If the settings are full, the next deployment is merely placed as usual.
        let _ = self.change_settings(&[DEPLOY_FAILURES.set(key(app), &nodes)]);
    }

    pub(crate) fn forget_failed_deploys(&mut self, app: &AppKey) {
        self.settings.remove(&key(app));
    }
}

fn key(app: &AppKey) -> String {
    format!("deploy-failures/{}/{}", app.tenant, app.app)
}
