//! Restarts the failed instances that a deploy of the same release keeps, since its rollout would wait for them.

use crate::Api;
use nodectl_model::ids::{AppKey, DeploymentId};
use nodectl_operations::project_rollout::restarts;

impl Api {
    /// Returns a warning for each failure, because the rollout has started.
    pub(crate) async fn restart_exited(&self, app: &AppKey, deployment: u64) -> Vec<String> {
        let state = self.store.view().state;
        let Some(deployment) = state.deployments.get(&(app.clone(), DeploymentId(deployment))) else {
            return Vec::new();
        };

        let mut warnings = Vec::new();
        for restart in restarts(&state, deployment) {
            if let Err(error) = self.store.propose(&self.by(), restart).await {
                warnings.push(format!("warning: could not restart a failed instance of {app}: {error}"));
            }
        }
        warnings
    }
}
