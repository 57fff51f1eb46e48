//! Requests an app's front page before a deploy, and after its first one. See `model::app::front_page`.

use crate::{Api, StoreError};
use futures_util::future::{BoxFuture, join_all};
use nodectl_controller::EffectError;
use nodectl_controller::answers::{Pages, Target};
use nodectl_model::ClusterState;
use nodectl_model::app::front_page::{FrontPage, PageReply};
use nodectl_model::app::{Deployment, DeploymentStatus};
use nodectl_model::command::{Action, Reply};
use nodectl_model::ids::InstanceId;
use nodectl_model::project::main_process;
use std::sync::Arc;
use std::time::Duration;

/// A client that asks about a first deploy later than this causes no request.
const JUST_FINISHED: Duration = Duration::from_secs(10);

#[nodectl_macros::async_impl]
impl Pages for Api {
    async fn request(&self, instance: InstanceId, page: &FrontPage) -> Result<PageReply, EffectError> {
        Ok(self.host.request_page(instance, page).await?)
    }
}

impl Api {
    /// Proposes `action`, with baselines for the deploys in it.
    pub(crate) fn propose_with_baselines(
        &self,
        mut action: Action,
    ) -> BoxFuture<'_, Result<Reply, StoreError>> {
        Box::pin(async move {
            let view = self.store.shared_view();
            let steps = match &mut action {
                Action::Transaction { steps, .. } => steps.as_mut_slice(),
                only => std::slice::from_mut(only),
            };
            let mut requests = Vec::new();
            for step in steps {
                requests.push(self.add_baselines(&view.state, step));
            }
            join_all(requests).await;

            self.store.propose(&self.by(), action).await
        })
    }

    async fn add_baselines(&self, state: &ClusterState, action: &mut Action) {
        let Action::Deploy { app, spec, hash, force, .. } = action else { return };
        let Some(app) = state.app(app).filter(|app| *force || app.deployment.is_none()) else { return };
        let Some(serving) = app.serving.and_then(|number| state.release(&app.key, number)) else { return };
        let is_rollback = spec.basis.as_ref().is_some_and(|basis| basis.rollback_to.is_some());
        if is_rollback || serving.hash == *hash {
            return;
        }

        let mut requests = Vec::new();
        for process in serving.spec.processes.keys() {
            let Some(page) = state.front_page(&app.key, spec, process) else { continue };
            let old = Target { state, app: &app.key, release: serving.number, process };
            requests.push(async move {
                old.request(self, 0).await?.outcome.serves().then(|| (process.clone(), page))
            });
        }
        let baselines = join_all(requests).await;
        Arc::make_mut(spec).baselines = baselines.into_iter().flatten().collect();
    }

    /// The warning for a first deploy whose front page fails.
    pub(in crate::public::workloads) async fn first_page_warning(
        &self,
        state: &ClusterState,
        deployment: &Deployment,
    ) -> Option<String> {
        let is_first = deployment.previous.is_none() && deployment.status == DeploymentStatus::Done;
        let is_recent = self.store.now().since(deployment.finished_at?) < JUST_FINISHED;
        if !is_first || !is_recent {
            return None;
        }

        let process = main_process(&state.release(&deployment.app, deployment.release)?.spec)?;
        let target = Target { state, app: &deployment.app, release: deployment.release, process };
        let PageReply { outcome, log_tail } = target.request(self, 0).await?;
        outcome
            .is_error()
            .then(|| format!("{process} listens, but {outcome}{}", nodectl_scheduler::quote_log(&log_tail)))
    }
}
