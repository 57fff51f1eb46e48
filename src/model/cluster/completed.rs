//! Services of a project that have done their work and exited, such as an import. Only their instances record that,
//! so a recovery, which discards instances, must keep them from running again on the restored data.

use crate::ClusterState;
use crate::apply::Effects;
use crate::ids::AppKey;

impl ClusterState {
    /// Whether the app is a task that has succeeded. Stopping and starting it would run it again.
    pub fn has_completed(&self, app: &AppKey) -> bool {
        let mut instances = self.instances_of(app).peekable();
        instances.peek().is_some() && instances.all(|it| it.observed.has_completed())
    }

    /// Leaves out apps with scheduled jobs, which a stop would end.
    pub(crate) fn completed_services(&self) -> Vec<AppKey> {
        let completed =
            self.apps.values().filter(|app| app.deployment.is_none() && self.has_completed(&app.key));
        let releases = completed.filter_map(|app| self.base_release(app));
        let services = releases.filter(|it| it.spec.network.project.is_some() && it.spec.jobs.is_empty());
        services.map(|release| release.app.clone()).collect()
    }

    /// Stops the completed services whose node is no longer in the cluster.
    pub(crate) fn stop_completed_services(&mut self, fx: &mut Effects<'_>) {
        for app in self.completed_services() {
            if self.instances_of(&app).any(|it| !self.nodes.contains_key(&it.node)) {
                // It is refused only for an app that is being removed.
                let _ = self.set_stopped(fx, &app, true);
            }
        }
    }
}
