//! The Apps service: deploy, scale, restart, stop, start, remove and status watches.

use super::{capacity, show, target, why};
use crate::api::host::Host;
use crate::api::stream::{Reply, stopped};
use crate::api::{Api, Fault, View, Watch, tenant};
use crate::model::ClusterState;
use crate::model::command::{self, Action};
use crate::model::ids::{AppKey, DeploymentId, ReleaseNumber};
use crate::model::manifest::{COUNT_MAX, volume_warnings};
use crate::model::syntax::target::Target;
use crate::proto::v1;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl v1::apps_server::Apps for Api {
    type WatchDeploymentStream = Reply<v1::DeploymentProgress>;
    type StatusStream = Reply<v1::StatusReply>;

    async fn deploy(&self, request: Request<v1::DeployRequest>) -> Result<Response<v1::DeployReply>, Status> {
        Ok(Response::new(self.deploy_app(request.into_inner()).await?))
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
        let watch = Progress { key, id, watch: self.store.watch(), last: None };
        Ok(Response::new(self.until_stopped(futures_util::stream::unfold(Some(watch), Progress::step))))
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
        let weights = weights.into_iter().map(|(release, weight)| (ReleaseNumber(release), weight)).collect();
        let request = Request::new(v1::AppRequest { tenant, app, volumes: false });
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
        let query = Query { tenant: tenant(&request.tenant)?, only: None, api: self.clone() };
        let view = self.view(request.stale).await?;
        let reply = query.answer(&view)?;
        Ok(Response::new(v1::ListAppsReply { apps: reply.apps, index: reply.index, nodes: reply.nodes }))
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
        let query = Query { tenant: tenant(&request.tenant)?, only, api: self.clone() };
        let view = self.view(request.stale).await?;
        let mut first = query.answer(&view)?;
        if !request.follow {
            query.add_warnings(&*self.host, &view, &mut first).await;
            return Ok(Response::new(self.until_stopped(futures_util::stream::iter([Ok(first)]))));
        }
        let watch = StatusWatch { query, host: self.host.clone(), watch: self.store.watch(), last: None };
        Ok(Response::new(self.until_stopped(futures_util::stream::unfold(Some(watch), StatusWatch::step))))
    }

    async fn scale(&self, request: Request<v1::ScaleRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        if !request.autoscale.is_empty() {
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
        let look = |view: &View| {
            let app = target::app(&view.state, &tenant, &name)?;
            counts.keys().try_for_each(|process| target::process(&view.state, app, process))?;
            let release = app.target.and_then(|number| view.state.release(&app.key, number));
            let mut notes = Vec::new();
            for (name, count) in &counts {
                if let Some(process) = release.and_then(|release| release.spec.processes.get(name)) {
                    capacity::check_count(&view.state, &app.key, name, process, *count)?;
                    notes.extend(show::separate_data(name, process, *count));
                    if process.autoscale.is_some() {
                        notes.push(format!(
                            "{name}: autoscaling is suspended until `nodectl scale {name}=auto`"
                        ));
                    }
                }
            }
            Ok((app.key.clone(), notes))
        };
        let (app, notes) = self.find(look).await?;
        let action = Action::Scale { app: app.clone(), counts };
        if !request.waits {
            let state = self.view(false).await?.state;
            capacity::check_room(
                &state,
                &app,
                &action,
                "use --yes to leave them pending until there is capacity",
            )
            .await?;
        }
        Ok(self.change(action).await?.map(|reply| v1::ChangeReply { notes, ..reply }))
    }

    async fn restart(
        &self,
        request: Request<v1::RestartRequest>,
    ) -> Result<Response<v1::ChangeReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let target = target::parse(&request.target)?;
        let look = |view: &View| {
            if target.process.is_some() {
                target::instances(&view.state, &tenant, &target)?;
            }
            Ok(target::app(&view.state, &tenant, &target.app)?.key.clone())
        };
        let app = self.find(look).await?;
        self.change(Action::Restart { app, process: target.process, slot: target.slot }).await
    }

    async fn stop(&self, request: Request<v1::AppRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        self.change_app(request, |app| Action::SetStopped { app, stopped: true }).await
    }

    async fn start(&self, request: Request<v1::AppRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        self.change_app(request, |app| Action::SetStopped { app, stopped: false }).await
    }

    async fn remove(&self, request: Request<v1::AppRequest>) -> Result<Response<v1::ChangeReply>, Status> {
        let (tenant, app) = (tenant(&request.get_ref().tenant)?, target::app_name(&request.get_ref().app)?);
        let view = self.view(false).await?;
        // Said twice is no fault: whoever says it again waits for the same end.
        if target::app(&view.state, &tenant, &app)?.removing {
            return Ok(Response::new(v1::ChangeReply {
                changed: false,
                index: view.state.index,
                notes: Vec::new(),
            }));
        }
        let volumes = request.get_ref().volumes;
        self.change_app(request, |app| Action::RemoveApp { app, volumes }).await
    }

    async fn why(&self, request: Request<v1::WhyRequest>) -> Result<Response<v1::WhyReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let view = self.view(request.stale).await?;
        let lines = self.explain(&view, &tenant, &request.target)?;
        Ok(Response::new(v1::WhyReply { lines }))
    }
}

impl Api {
    /// A change of a whole app, that must be there.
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

    pub(in crate::api) async fn change(&self, action: Action) -> Result<Response<v1::ChangeReply>, Status> {
        let reply = self.store.propose(&self.by(), action).await.map_err(Fault::from)?;
        let index = self.store.view().state.index;
        Ok(Response::new(v1::ChangeReply {
            changed: reply != command::Reply::Unchanged,
            index,
            notes: Vec::new(),
        }))
    }
}

/// The nodes that the instances are on.
fn nodes_of(state: &ClusterState, instances: &[v1::Instance]) -> Vec<v1::Node> {
    let on: BTreeSet<&str> = instances.iter().map(|instance| instance.node_id.as_str()).collect();
    let nodes = state.nodes.values().map(|node| v1::Node::from(&**node));
    nodes.filter(|node| on.contains(node.id.as_str())).collect()
}

/// What a status call asks.
struct Query {
    tenant: crate::model::ids::TenantName,
    only: Option<Target>,
    api: Api,
}

impl Query {
    /// Warns of image volumes without a mount. Only for a single app, since it reads the image.
    async fn add_warnings(&self, host: &dyn Host, view: &View, reply: &mut v1::StatusReply) {
        /// The image may be on an unreachable node, and status has to answer in an outage.
        const TIMEOUT: Duration = Duration::from_millis(500);
        let app = self.only.as_ref().and_then(|only| target::app(&view.state, &self.tenant, &only.app).ok());
        if let Some(release) = app.and_then(|app| target::release_of(&view.state, app))
            && let Some(status) = reply.apps.first_mut()
            && let Ok(Ok(image)) = tokio::time::timeout(TIMEOUT, host.image(&release.image)).await
        {
            status.warnings = volume_warnings(&release.spec, &image.facts().volumes);
        }
    }

    fn answer(&self, view: &View) -> Result<v1::StatusReply, Fault> {
        let state = &view.state;
        let ingress = self.api.ingress_report(state);
        let mut reply = v1::StatusReply { index: state.index, ..v1::StatusReply::default() };
        match &self.only {
            None => {
                let own = state.apps.values().filter(|app| app.key.tenant == self.tenant);
                reply.apps = show::listing(own.map(|app| show::app_status(state, app, &ingress, |_| true)));
                reply.nodes = state.nodes.values().map(|node| v1::Node::from(&**node)).collect();
            }
            Some(only) => {
                let app = target::app(state, &self.tenant, &only.app)?;
                // An error for a process or a slot that is not there.
                target::instances(state, &self.tenant, only)?;
                let wanted = |instance: &crate::model::instance::Instance| target::matches(only, instance);
                let mut status = show::app_status(state, app, &ingress, wanted);
                if let Some(process) = &only.process {
                    status.processes.retain(|p| p.process == process.as_str());
                }
                reply.nodes = nodes_of(state, &status.instances);
                reply.apps.push(status);
            }
        }
        show::fit(reply, |reply| reply.apps.iter_mut().flat_map(|app| &mut app.instances).collect())
    }
}

/// `status --follow`: a message for each view that shows something else.
struct StatusWatch {
    query: Query,
    host: Arc<dyn Host>,
    watch: Box<dyn Watch>,
    last: Option<v1::StatusReply>,
}

impl StatusWatch {
    async fn step(this: Option<Self>) -> Option<(Result<v1::StatusReply, Fault>, Option<Self>)> {
        let mut this = this?;
        loop {
            let Some(view) = this.watch.changed().await else { return Some((Err(stopped()), None)) };
            let mut reply = match this.query.answer(&view) {
                Ok(reply) => reply,
                // What was watched is gone (or its process, or its slot): the watch says so and ends.
                Err(fault) => return Some((Err(fault), None)),
            };
            this.query.add_warnings(&*this.host, &view, &mut reply).await;
            let same = |last: &v1::StatusReply| last.apps == reply.apps && last.nodes == reply.nodes;
            if !this.last.as_ref().is_some_and(same) {
                this.last = Some(reply.clone());
                return Some((Ok(reply), Some(this)));
            }
        }
    }
}

/// One deployment, until it is over.
struct Progress {
    key: AppKey,
    id: DeploymentId,
    watch: Box<dyn Watch>,
    last: Option<v1::DeploymentProgress>,
}

impl Progress {
    async fn step(this: Option<Self>) -> Option<(Result<v1::DeploymentProgress, Fault>, Option<Self>)> {
        let mut this = this?;
        loop {
            let Some(view) = this.watch.changed().await else { return Some((Err(stopped()), None)) };
            let progress = this
                .read(&view)
                .map(|progress| show::fit(progress, |progress| progress.instances.iter_mut().collect()));
            let progress = match progress.transpose() {
                Ok(progress) => progress,
                Err(fault) => return Some((Err(fault), None)),
            };
            let Some(progress) = progress else {
                // A view of this node can be older than the one that showed the deployment.
                if this.last.is_none() && view.state.app(&this.key).is_none_or(|app| !app.removing) {
                    continue;
                }
                let gone = format!("app {} was removed while it was being deployed", this.key);
                return Some((Err(Fault::NotFound(gone)), None));
            };
            let is_same = this.last.as_ref().is_some_and(|last| {
                (&last.deployment, &last.instances, &last.waiting_for)
                    == (&progress.deployment, &progress.instances, &progress.waiting_for)
            });
            if is_same {
                continue;
            }
            this.last = Some(progress.clone());
            let next = (!progress.over).then_some(this);
            return Some((Ok(progress), next));
        }
    }

    fn read(&self, view: &View) -> Option<v1::DeploymentProgress> {
        let state = &view.state;
        let deployment = state.deployments.get(&(self.key.clone(), self.id))?;
        let over = deployment.status.is_over();
        let instances: Vec<_> = state.instances_of(&self.key).map(|i| v1::Instance::from(&**i)).collect();
        Some(v1::DeploymentProgress {
            deployment: Some(v1::Deployment::from(&**deployment)),
            nodes: nodes_of(state, &instances),
            instances,
            waiting_for: if over { String::new() } else { why::waiting_for(state, deployment) },
            over,
            index: state.index,
        })
    }
}
