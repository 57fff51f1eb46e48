//! Changes an app's routes without a rollout.
//!
//! Usually the change is a release like any other, which takes over the running instances, so that its deployment is
//! done at once. While a deployment runs or several releases have traffic, a new release would end that, so the
//! live releases are amended instead.

use super::Effects;
use crate::app::edit::Basis;
use crate::app::{App, AppSpec, Deployment, DeploymentStatus, Release};
use crate::command::{Action, Rejection, Reply};
use crate::event::EventKind;
use crate::ids::{AppKey, DeploymentId, ReleaseNumber};
use crate::instance::{Desired, Instance};
use crate::reason::{Message, Reason};
use crate::state::ClusterState;
use std::sync::Arc;

impl ClusterState {
    /// Whether release `number` can take over the instances of the serving one.
    pub(super) fn can_adopt_instances(&self, app: &App, number: ReleaseNumber) -> bool {
        let serving = app.serving.and_then(|serving| self.release(&app.key, serving));
        let Some((serving, new)) = serving.zip(self.release(&app.key, number)) else { return false };
        let is_other_code =
            |instance: &Arc<Instance>| instance.is_ready() && instance.release != serving.number;

        !app.stopped
            && self.is_route_change(serving, &new.image, &new.spec)
            && !self.instances_of(&app.key).any(is_other_code)
    }

    /// Gives the serving release's instances to that of the deployment, and ends the deployment.
    pub(super) fn adopt_instances(&mut self, fx: &mut Effects<'_>, key: &AppKey, id: DeploymentId) {
        let Some(deployment) = self.deployments.get(&(key.clone(), id)).cloned() else { return };
        let is_kept = |instance: &&Arc<Instance>| {
            Some(instance.release) == deployment.previous && instance.desired == Desired::Run
        };

        let instances: Vec<_> = self.instances_of(key).filter(is_kept).cloned().collect();
        for instance in instances {
            self.touch_instance(fx, &instance);
            self.put_instance(Instance {
                release: deployment.release,
                modified: fx.index,
                ..Instance::clone(&instance)
            });
        }
        let message = Message::new(Reason::OnlyRoutes, "only the routes changed, so nothing was restarted");
        self.end_deployment(fx, key, id, DeploymentStatus::Done, message);
    }

    /// The changes of routes since a rollout have its code, so no rollback may return to them after its revert.
    pub(super) fn revert_route_deployments(&mut self, reverted: &Deployment) {
        let later = self.deployments_of(&reverted.app).filter(|it| it.id > reverted.id);
        let later: Vec<_> = later.filter(|it| self.is_route_deployment(it)).cloned().collect();
        for old in later {
            let deployment = Deployment {
                status: DeploymentStatus::Reverted,
                previous: reverted.previous,
                message: reverted.message.clone(),
                is_reverted_by_watch: true,
                modified: reverted.modified,
                ..Deployment::clone(&old)
            };
            self.deployments.insert((old.app.clone(), old.id), Arc::new(deployment));
        }
    }

    /// Replaces the routes of the release that the deploy command is based on.
    pub(super) fn amend_routes(&mut self, fx: &mut Effects<'_>, basis: &Basis) -> Result<Reply, Rejection> {
        let Action::Deploy { app: key, image, spec, hash, .. } = &fx.command.action else {
            unreachable!("called for Deploy only")
        };
        let mut app = self.living_app(key)?;
        let is_unchanged = |old: &&Arc<Release>| {
            basis.amended_hash.as_ref() == Some(&old.hash)
                && self.releases_with_traffic(&app).contains(&old.number)
                && self.is_route_change(old, image, spec)
        };
        let Some(old) = self.release(key, basis.release).filter(is_unchanged).cloned() else {
            return Err(Rejection::Conflict(format!("app {key} was changed concurrently: try again")));
        };
        self.check_routes(key, spec)?;

        let amended = AppSpec {
            routes: spec.routes.clone(),
            metadata: spec.metadata.clone(),
            ..AppSpec::clone(&old.spec)
        };
        let release = Release { hash: hash.clone(), spec: Arc::new(amended), ..Release::clone(&old) };
        self.releases.insert((key.clone(), old.number), Arc::new(release));
        app.edits.remove(&old.number);
        self.put_app(fx, app);
        for instance in self.instances_of(key).filter(|instance| instance.release == old.number) {
            self.touch_instance(fx, instance);
        }

        let text = format!("the routes of v{} were changed by {}", old.number, fx.command.by);
        fx.event(EventKind::DeploymentAdvanced, Some(key), key.to_string(), text);
        Ok(Reply::Done)
    }
}
