//! Requests an app's front page before a deploy, and after its first one. See `model::app::front_page`.

use super::visits::Visits;
use crate::{Api, StoreError};
use futures_util::future::{BoxFuture, join_all};
use nodectl_controller::EffectError;
use nodectl_controller::answers::{Inspector, Target};
use nodectl_model::ClusterState;
use nodectl_model::app::front_page::{FrontPage, PageOutcome, PageReply, is_open_path};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::{AppSpec, Deployment, DeploymentStatus, Release};
use nodectl_model::command::{Action, Reply};
use nodectl_model::ids::{InstanceId, ProcessName};
use nodectl_model::project::main_process;
use nodectl_model::time::Timestamp;
use std::sync::Arc;
use std::time::Duration;

/// A client that asks about a first deploy later than this causes no request.
const JUST_FINISHED: Duration = Duration::from_secs(10);

#[nodectl_macros::async_impl]
impl Inspector for Api {
    async fn request(&self, instance: InstanceId, page: &FrontPage) -> Result<PageReply, EffectError> {
        Ok(self.host.request_page(instance, page).await?)
    }

    async fn try_release(
        &self,
        release: &Release,
        process: &ProcessName,
        pages: &[FrontPage],
    ) -> Result<Option<String>, EffectError> {
        Ok(self.place_revert_trial(release, process, pages).await?.failure)
    }

    async fn is_written(&self, volume: &VolumeRecord, since: Timestamp) -> Result<bool, EffectError> {
        Ok(self.host.is_volume_written(volume, since).await?)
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
            for step in steps.iter_mut().filter(|_| !self.is_dry_run) {
                requests.push(self.add_baselines(&view.state, step));
            }
            join_all(requests).await;

            self.store.propose(&self.by(), action).await
        })
    }

    async fn add_baselines(&self, state: &ClusterState, action: &mut Action) {
        let Action::Deploy { app, image, spec, hash, force, .. } = action else { return };
        let Some(app) = state.app(app).filter(|app| *force || app.deployment.is_none()) else { return };
        let Some(serving) = app.serving.and_then(|number| state.release(&app.key, number)) else { return };
        let is_rollback = spec.basis.as_ref().is_some_and(|basis| basis.rollback_to.is_some());
        let is_amendment = spec.basis.as_ref().is_some_and(|basis| basis.amended_hash.is_some());
        if is_rollback || is_amendment || serving.hash == *hash || state.is_route_change(serving, image, spec)
        {
            return;
        }

        let new_spec = Arc::clone(spec);
        let mut requests = Vec::new();
        for process in serving.spec.processes.keys() {
            let old = Target { state, app: &app.key, release: serving.number, process };
            requests.push(self.find_baseline(old, &new_spec));
        }
        let baselines = join_all(requests).await;
        Arc::make_mut(spec).baselines = baselines.into_iter().flatten().collect();
    }

    /// The page on which the process of `spec` is compared with `old`: `/`, unless that is an error or not found
    /// and a path that visitors often request works.
    async fn find_baseline(&self, old: Target<'_>, spec: &AppSpec) -> Option<(ProcessName, FrontPage)> {
        let Target { state, app, release, process } = old;
        let mut page = state.front_page(app, spec, process)?;
        let old_page = old.front_page()?;
        let reply = old.request(self, &old_page, 0).await?;

        // A server with one worker is silent during a slow request. Its last known responses count instead.
        let is_busy = reply.outcome == PageOutcome::Silent;
        let visits = Visits::read(self, state, app, process).await;
        let mut status = match is_busy {
            true => visits.last_status(release, "/").or(reply.last_status),
            false => reply.outcome.status(),
        };

        let old_spec = &state.release(app, release)?.spec;
        let mut paths = visits.usual_paths();
        paths.retain(|path| {
            is_open_path(app, old_spec, process, path) && is_open_path(app, spec, process, path)
        });
        for path in &paths {
            if status.is_some_and(|status| status < 400) {
                break;
            }
            let other = match is_busy {
                true => visits.last_status(release, path),
                false => {
                    old.request(self, &old_page.at(path), 0).await.and_then(|reply| reply.outcome.status())
                }
            };
            if matches!(other, Some(200..=299)) {
                status = other;
                page = page.at(path);
            }
        }

        // An app may well reject a host name that has only just been added.
        let status = status.filter(|status| *status < 500)?;
        page.was_accepted = status != 400 && page.host == old_page.host;
        paths.retain(|path| *path != page.path);
        page.other_paths = paths;
        Some((process.clone(), page))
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
        let page = target.front_page()?;
        let PageReply { outcome, log_tail, .. } = target.request(self, &page, 0).await?;
        let log = nodectl_scheduler::quote_log(&log_tail);
        outcome.is_error().then(|| format!("{process} listens, but {}{log}", page.describe(outcome)))
    }
}
