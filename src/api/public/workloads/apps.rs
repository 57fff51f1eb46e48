//! The Apps service: deploy, scale, restart, stop, start, remove and status watches.

use super::rollout::redeploy;
use super::rollout::refusals::{capacity, privileges};
use super::rollout::reports::socket_io;
use super::rollout::rules::notices::reverted;
use super::status::watch::{Progress, Query, StatusWatch};
use super::target;
use crate::public::scope::Scope;
use crate::stream::Reply;
use crate::{Api, Fault, View, auth, tenant};
use nodectl_model::command::{self, Action};
use nodectl_model::finding;
use nodectl_model::ids::{AppKey, DeploymentId, ReleaseNumber};
use nodectl_model::instance::Instance;
use nodectl_model::manifest::COUNT_MAX;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::apps_server::Apps for Api {
    type WatchDeploymentStream = Reply<v1::DeploymentProgress>;
    type StatusStream = Reply<v1::StatusReply>;

    async fn deploy(&self, request: Request<v1::DeployRequest>) -> Result<Response<v1::DeployReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let mut reply = self.deploy_app(request).await?;

        let key = AppKey { tenant, app: target::app_name(&reply.app)? };
        reply.notes.extend(self.restart_exited(&key, reply.deployment).await);
        Ok(Response::new(reply))
    }

    async fn plan(&self, request: Request<v1::DeployRequest>) -> Result<Response<v1::PlanReply>, Status> {
        Ok(Response::new(self.plan_deploy(request.into_inner()).await?))
    }

    async fn watch_deployment(
        &self,
        request: Request<v1::WatchDeploymentRequest>,
    ) -> Result<Response<Self::WatchDeploymentStream>, Status> {
        let request = request.into_inner();
        let key = AppKey { tenant: tenant(&request.tenant)?, app: target::app_name(&request.app)? };
        let id = DeploymentId(request.deployment);

        // Linearizable: the deployment was made a moment ago, perhaps through another node.
        let view = self.view(false).await?;
        target::app(&view.state, &key.tenant, &key.app)?;
        if !view.state.deployments.contains_key(&(key.clone(), id)) {
            return Err(Fault::NotFound(format!(
                "app {key} has no deployment {id}: see `nodectl status {key}`"
            ))
            .into());
        }

        let watch = Progress { key, id, api: self.clone(), watch: self.store.watch(), last: None };
        Ok(Response::new(
            self.until_cut_off(false, futures_util::stream::unfold(Some(watch), Progress::step)),
        ))
    }

    async fn cancel_deployment(
        &self,
        request: Request<v1::AppRequest>,
    ) -> Result<Response<v1::ChangeReply>, Status> {
        self.change_app(request, |app| Action::CancelDeployment { app }).await
    }

    async fn promote(&self, request: Request<v1::AppRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        self.change_app(request, |app| Action::Promote { app }).await
    }

    async fn pause(&self, request: Request<v1::AppRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        self.change_app(request, |app| Action::SetPaused { app, paused: true }).await
    }

    async fn resume(&self, request: Request<v1::AppRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        self.change_app(request, |app| Action::SetPaused { app, paused: false }).await
    }

    async fn set_traffic(
        &self,
        request: Request<v1::TrafficRequest>,
    ) -> Result<Response<v1::ChangeReply>, Status> {
        let v1::TrafficRequest { tenant, app, weights } = request.into_inner();
        let state = self.view(false).await?.state;
        let key = &target::app(&state, &self::tenant(&tenant)?, &target::app_name(&app)?)?.key;
        let shares = weights.iter().filter(|(_, weight)| **weight > 0);
        let releases: Vec<_> =
            shares.filter_map(|(number, _)| state.release(key, ReleaseNumber(*number))).collect();
        if let [only] = releases[..] {
            crate::public::edits::keep::check_keeps_domains(&state, only)?;
            super::rollout::rollback_target::check_traffic_keeps(&state, only)?;
        }
        if !auth::is_administrator() {
            // Traffic for an earlier release starts its instances again.
            for release in releases {
                privileges::check_confinement(&state, key, &release.spec)?;
            }
        }

        let weights = weights.into_iter().map(|(release, weight)| (ReleaseNumber(release), weight)).collect();
        let request = Request::new(v1::AppRequest { tenant, app, ..Default::default() });
        self.change_app(request, |app| Action::SetTraffic { app, weights }).await
    }

    async fn releases(
        &self,
        request: Request<v1::AppRequest>,
    ) -> Result<Response<v1::ReleasesReply>, Status> {
        Ok(Response::new(self.list_releases(request.into_inner()).await?))
    }

    async fn rollback(
        &self,
        request: Request<v1::RollbackRequest>,
    ) -> Result<Response<v1::DeployReply>, Status> {
        Ok(Response::new(self.roll_back(request.into_inner()).await?))
    }

    async fn compare(
        &self,
        request: Request<v1::CompareRequest>,
    ) -> Result<Response<v1::CompareReply>, Status> {
        Ok(Response::new(self.compare_releases(request.into_inner()).await?))
    }

    async fn list(
        &self,
        request: Request<v1::ListAppsRequest>,
    ) -> Result<Response<v1::ListAppsReply>, Status> {
        let request = request.into_inner();
        let query =
            Query { tenant: tenant(&request.tenant)?, only: None, has_all_tenants: false, api: self.clone() };
        let view = self.view(request.stale).await?;
        let reply = query.answer(&view).await?;
        Ok(Response::new(v1::ListAppsReply {
            apps: reply.apps,
            index: reply.index,
            nodes: reply.nodes,
            feature_level: view.state.feature_level,
            has_memory_quota: view.state.tenant(&query.tenant).quota.memory_bytes.is_some(),
            host_directory: view.state.host_directory().unwrap_or_default().to_owned(),
        }))
    }

    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<Self::StatusStream>, Status> {
        let request = request.into_inner();
        let only = match request.target.as_str() {
            "" => None,
            text => Some(target::parse(text)?),
        };
        let scope = Scope::of(&request.tenant)?;
        let has_all_tenants = request.all_tenants && only.is_none() && scope.is_cluster();
        let query = Query { tenant: scope.tenant, only, has_all_tenants, api: self.clone() };
        let view = self.view(request.stale).await?;
        let first = query.answer(&view).await?;
        if !request.follow {
            return Ok(Response::new(self.until_stopped(futures_util::stream::iter([Ok(first)]))));
        }

        let watch =
            StatusWatch { query, watch: self.store.watch(), last: None, changes_only: request.changes_only };
        Ok(Response::new(
            self.until_cut_off(request.stale, futures_util::stream::unfold(Some(watch), StatusWatch::step)),
        ))
    }

    async fn scale(&self, request: Request<v1::ScaleRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        if !request.autoscale.is_empty() {
            auth::check_app(&AppKey { tenant, app: target::app_name(&request.app)? })?;
            return self.resume_autoscaling(request).await;
        }
        if request.counts.is_empty() {
            return Err(Fault::Invalid("specify a process and a count, such as web=3".into()).into());
        }

        let name = target::app_name(&request.app)?;
        let mut counts = std::collections::BTreeMap::new();
        for (process, count) in request.counts {
            let process = target::process_name(&process)?;
            if count > COUNT_MAX {
                let text =
                    format!("{process}={count} is too many: a process has at most {COUNT_MAX} instances");
                return Err(Fault::Invalid(text).into());
            }
            counts.insert(process, count);
        }

        let read_view = |view: &View| {
            let app = target::app(&view.state, &tenant, &name)?;
            counts.keys().try_for_each(|process| target::process(&view.state, app, process))?;

            let release = app.target.and_then(|number| view.state.release(&app.key, number));
            let mut notes = Vec::new();
            for (name, count) in &counts {
                if let Some(release) = release
                    && let Some(process) = release.spec.processes.get(name)
                {
                    capacity::check_count(&view.state, &app.key, name, process, *count)?;
                    view.state.check_split_in_scale(app, release, name, *count)?;
                    if *count > 1 {
                        notes.extend(view.state.one_machine_note(name, process, Some(*count)));
                    }
                    if process.autoscale.is_some() {
                        notes.push(format!(
                            "{name}: autoscaling is suspended until `nodectl scale {name}=auto`"
                        ));
                    }
                }
            }

            Ok((app.key.clone(), notes))
        };

        let (app, mut notes) = self.find(read_view).await?;
        let is_surplus = |it: &Instance| counts.get(&it.process).is_some_and(|count| it.slot > *count);
        notes.extend(self.replacement_notes(&self.store.view().state, &app, &is_surplus).await);
        notes.extend(reverted::find(&self.store.view().state, &app).map(|it| it.to_note()));
        let state = self.store.view().state;
        if let Some(release) = state.app(&app).and_then(|app| target::release_of(&state, app)) {
            let sticky = socket_io::warning(&*self.host, &release.image, &release.spec, |name, _| {
                counts.get(name).copied().unwrap_or_default()
            });
            notes.extend(sticky.await.map(|text| format!("warning: {text}")));
        }
        let action = Action::Scale { app: app.clone(), counts };
        if !request.waits {
            let state = self.view(false).await?.state;
            capacity::check_capacity(
                &state,
                &app,
                &action,
                "use --yes to leave them pending until there is capacity",
            )
            .await?;
        }

        let reply = self.change(action).await?;
        self.wait_for_routes(reply.get_ref().index).await;
        Ok(reply.map(|reply| v1::ChangeReply { notes, ..reply }))
    }

    async fn restart(
        &self,
        request: Request<v1::RestartRequest>,
    ) -> Result<Response<v1::ChangeReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let target = target::parse(&request.target)?;
        let read_view = |view: &View| {
            if target.process.is_some() {
                target::instances(&view.state, &tenant, &target)?;
            }
            Ok(target::app(&view.state, &tenant, &target.app)?.key.clone())
        };
        let app = self.find(read_view).await?;
        let is_restarted = |instance: &Instance| target::matches(&target, instance);
        let mut notes = self.replacement_notes(&self.store.view().state, &app, &is_restarted).await;
        notes.extend(reverted::find(&self.store.view().state, &app).map(|it| it.to_note()));
        if target.process.is_none()
            && let Some(note) = Box::pin(self.restart_with_present_secrets(&app)).await
        {
            notes.push(note);
            let index = self.store.shared_view().state.index;
            return Ok(Response::new(v1::ChangeReply { changed: true, index, notes }));
        }

        let outdated = redeploy::outdated_secrets_warning(&self.store.view().state, &app);
        notes.extend(outdated.map(|text| format!("warning: {text}")));
        let action = Action::Restart { app: app.clone(), process: target.process, slot: target.slot };
        let waiting =
            super::rollout::refusals::capacity::check_restart(&self.store.shared_view().state, &app, &action)
                .await?;
        let reply = self.change(action).await?;

        let postponed = nodectl_scheduler::explain::postponed(&self.store.shared_view().state, &app);
        let note = |unplaced| {
            format!("warning: the old instance keeps running, and restarts once this is resolved: {unplaced}")
        };
        notes.extend(postponed.iter().chain(&waiting).map(note));
        Ok(reply.map(|reply| v1::ChangeReply { notes, ..reply }))
    }

    async fn stop(&self, request: Request<v1::AppRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        let key = AppKey {
            tenant: tenant(&request.get_ref().tenant)?,
            app: target::app_name(&request.get_ref().app)?,
        };
        auth::check_app(&key)?;
        let notes = self.replacement_notes(&self.store.view().state, &key, &|_| true).await;
        let reply = self.change_app(request, |app| Action::SetStopped { app, stopped: true }).await?;
        Ok(reply.map(|reply| v1::ChangeReply { notes, ..reply }))
    }

    async fn start(&self, request: Request<v1::AppRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        let (tenant, app) = (tenant(&request.get_ref().tenant)?, target::app_name(&request.get_ref().app)?);
        let key = AppKey { tenant, app };
        crate::auth::check_app(&key)?;
        let mut reply = self.change_app(request, |app| Action::SetStopped { app, stopped: false }).await?;
        // Until then, the proxy refuses the caller's next request instead of holding it.
        self.wait_for_routes(reply.get_ref().index).await;

        let state = self.store.view().state;
        reply
            .get_mut()
            .notes
            .extend(finding::notes(&super::storage::volume_warnings::opened_by_tasks(&state, &key)));
        if reply.get_ref().changed {
            reply.get_mut().notes.extend(redeploy::pending_config_warning(&state, &key));
        }
        Ok(reply)
    }

    async fn remove(&self, request: Request<v1::AppRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        let (tenant, app) = (tenant(&request.get_ref().tenant)?, target::app_name(&request.get_ref().app)?);
        let view = self.view(false).await?;
        // Removal is idempotent: a repeated request waits for the same removal.
        if target::app(&view.state, &tenant, &app)?.removing {
            return Ok(Response::new(v1::ChangeReply {
                changed: false,
                index: view.state.index,
                notes: Vec::new(),
            }));
        }

        let key = AppKey { tenant, app };
        crate::public::forge::check_removable(&view.state, &key)?;

        let volumes = request.get_ref().volumes;
        let unsaved = self.removal_notes(&view.state, &key).await;
        let mut reply = self.change_app(request, |app| Action::RemoveApp { app, volumes }).await?;
        if volumes {
            reply.get_mut().notes = super::storage::volume_warnings::deleted(
                &view.state,
                &view.state.volumes_removed_with(&key),
                "volume",
            );
        }
        reply.get_mut().notes.extend(super::storage::volume_warnings::kept_secrets(&view.state, &key));
        reply.get_mut().notes.extend(unsaved);

        Ok(reply)
    }

    async fn why(&self, request: Request<v1::WhyRequest>) -> Result<Response<v1::WhyReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let view = self.view(request.stale).await?;
        Ok(Response::new(Box::pin(self.explain(&view, &tenant, &request.target)).await?))
    }
}

impl Api {
    /// Proposes a change to a whole app, which must exist.
    async fn change_app(
        &self,
        request: Request<v1::AppRequest>,
        action: impl FnOnce(AppKey) -> Action,
    ) -> Result<Response<v1::ChangeReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let name = target::app_name(&request.app)?;
        let app = self.find(|view| Ok(target::app(&view.state, &tenant, &name)?.key.clone())).await?;
        self.change(action(app)).await
    }

    pub(crate) async fn change(&self, action: Action) -> Result<Response<v1::ChangeReply>, Status> {
        let reply = self.store.propose(&self.by(), action).await.map_err(Fault::from)?;
        let index = self.store.shared_view().state.index;
        Ok(Response::new(v1::ChangeReply {
            changed: reply != command::Reply::Unchanged,
            index,
            notes: Vec::new(),
        }))
    }
}
