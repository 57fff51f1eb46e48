//! Passes a deployment's baselines to its instances, and withdraws them. See `app/front_page.rs`.
//!
//! The instances of a failed deployment keep their page, so that they get no traffic while they still run.

use super::Effects;
use crate::app::Deployment;
use crate::app::front_page::FrontPage;
use crate::cluster::features::LEVEL_8;
use crate::event::EventKind;
use crate::ids::{AppKey, DeploymentId, ProcessName, ReleaseNumber};
use crate::instance::Instance;
use crate::reason::Message;
use crate::state::ClusterState;
use std::sync::Arc;

impl ClusterState {
    /// The page that a new instance must serve.
    pub(super) fn page_to_await(
        &self,
        key: &AppKey,
        process: &ProcessName,
        release: ReleaseNumber,
    ) -> Option<FrontPage> {
        let deployment = self.deployments.get(&(key.clone(), self.app(key)?.deployment?))?;
        deployment.baselines.get(process).filter(|_| deployment.release == release).cloned()
    }

    /// Ends the wait of the release's instances, unless the deployment runs and has a baseline for them.
    pub(super) fn withdraw_pages(&mut self, fx: &mut Effects<'_>, deployment: &Deployment) {
        let is_withdrawn = |instance: &&Arc<Instance>| {
            instance.release == deployment.release
                && instance.awaited_page.is_some()
                && (deployment.status.is_over() || !deployment.baselines.contains_key(&instance.process))
        };
        let instances: Vec<_> = self.instances_of(&deployment.app).filter(is_withdrawn).cloned().collect();
        for instance in instances {
            self.touch_instance(fx, &instance);
            self.put_instance(Instance {
                awaited_page: None,
                modified: fx.index,
                ..Instance::clone(&instance)
            });
        }
    }

    /// Lets the process's unready instances of the deployment serve although their health check gets errors.
    fn waive_own_check(&mut self, fx: &mut Effects<'_>, deployment: &Deployment, process: &ProcessName) {
        let is_waived = |instance: &&Arc<Instance>| {
            instance.release == deployment.release && instance.process == *process && !instance.observed.ready
        };
        let instances: Vec<_> = self.instances_of(&deployment.app).filter(is_waived).cloned().collect();
        for instance in instances {
            self.touch_instance(fx, &instance);
            self.put_instance(Instance {
                is_check_waived: true,
                modified: fx.index,
                ..Instance::clone(&instance)
            });
        }
    }

    /// Restarts the deadline when an instance that had to warm up becomes ready. Otherwise the warm-ups of all waves
    /// would add up, and fail a good release. `instance` still has its previous report.
    pub(super) fn renew_deadline(&mut self, fx: &Effects<'_>, instance: &Instance) {
        if instance.awaited_page.is_none() || !instance.observed.message.reasons.awaits_page() {
            return;
        }
        let Some(id) = self.app(&instance.app).and_then(|app| app.deployment) else { return };
        let Some(release) = self.release(&instance.app, instance.release) else { return };
        let deadline_at = fx.command.at.saturating_add(release.spec.deploy.deadline);

        let key = (instance.app.clone(), id);
        let Some(old) = self.deployments.get(&key).filter(|it| it.release == instance.release) else {
            return;
        };
        let deployment = Deployment { deadline_at, modified: fx.index, ..Deployment::clone(old) };
        self.deployments.insert(key, Arc::new(deployment));
    }

    pub(super) fn record_warning(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        id: DeploymentId,
        warning: &Message,
        waived: Option<&ProcessName>,
    ) {
        let Some(old) = self.deployments.get(&(key.clone(), id)) else {
            fx.refused += 1;
            return;
        };

        let mut deployment =
            Deployment { warning: warning.clone(), modified: fx.index, ..Deployment::clone(old) };
        if let Some(process) = waived {
            if deployment.baselines.remove(process).is_none() && self.feature_level >= LEVEL_8 {
                self.waive_own_check(fx, &deployment, process);
            }
            self.withdraw_pages(fx, &deployment);
        }

        let text = format!("warning for v{}: {warning}", deployment.release);
        fx.event(EventKind::DeploymentAdvanced, Some(key), key.to_string(), text);
        fx.touch(key);
        self.deployments.insert((key.clone(), id), Arc::new(deployment));
    }
}
