//! The replies and streams of `Apps/List`, `Apps/Status` and `Apps/WatchDeployment`.

use super::findings::Findings;
use super::{show, why};
use crate::host::Host;
use crate::public::workloads::configuration::passwords;
use crate::public::workloads::rollout::refusals::exposed_routes;
use crate::public::workloads::rollout::reports::{kills, restore_points};
use crate::public::workloads::{redact, target};
use crate::stream::stopped;
use crate::{Api, Fault, View, Watch, auth};
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, DeploymentId, NodeId};
use nodectl_model::syntax::target::Target;
use nodectl_proto::{difference, v1};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Requests begin and cease to fail without a change of the state.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The nodes that the instances are on.
fn nodes_of<'a>(
    state: &ClusterState,
    instances: impl IntoIterator<Item = &'a v1::Instance>,
) -> Vec<v1::Node> {
    let on: BTreeSet<NodeId> =
        instances.into_iter().filter_map(|instance| instance.node_id.parse().ok()).collect();
    on.iter().filter_map(|id| state.nodes.get(id)).map(|node| redact::node(node)).collect()
}

/// The selection of a status call.
pub(in crate::public::workloads) struct Query {
    pub tenant: nodectl_model::ids::TenantName,
    pub only: Option<Target>,
    pub api: Api,
}

impl Query {
    /// Warns of data outside volumes, a published PHP project and an outdated stack. Only for a single app, since it
    /// reads the image and asks nodes.
    pub(in crate::public::workloads) async fn add_warnings(
        &self,
        host: &dyn Host,
        view: &View,
        reply: &mut v1::StatusReply,
    ) {
        /// The image may be on an unreachable node, and status has to answer in an outage.
        const TIMEOUT: Duration = Duration::from_millis(500);
        let app = self.only.as_ref().and_then(|only| target::app(&view.state, &self.tenant, &only.app).ok());
        if let Some(release) = app.and_then(|app| target::release_of(&view.state, app))
            && let Some(status) = reply.apps.first_mut()
            && let Ok(Ok(image)) = tokio::time::timeout(TIMEOUT, host.image(&release.image)).await
        {
            status.warnings.extend(self.api.site_files_warning(&release.image, &image).await);
            status.warnings.extend(super::exposure::warning(host, release, image.working_dir).await);
        }
        if let Some((app, status)) = app.zip(reply.apps.first_mut()) {
            if let Some(release) = target::release_of(&view.state, app) {
                status.warnings.extend(passwords::warning(&release.spec));
                status.warnings.extend(exposed_routes::describe(&view.state, &app.key, &release.spec));
            }
            status.warnings.extend(self.api.layer_warnings(&view.state, app).await);
            let last = view.state.deployments_of(&app.key).last();
            status
                .warnings
                .extend(last.and_then(|deployment| kills::warning(view, &app.key, deployment.started_at)));
            status.warnings.extend(view.state.environment_warning(app));
            status.warnings.extend(view.state.confinement_warning(app));
            status.warnings.extend(view.state.rehearsal_warning(app));
            status.warnings.extend(super::callers::warning(&view.state, app, self.api.store.now()));
            status.warnings.extend(crate::public::workloads::rollout::redeploy::outdated_secrets_warning(
                &view.state,
                &app.key,
            ));
            status.warnings.extend(view.state.explain_stacks(app));
            status.warnings.extend(nodectl_scheduler::split::warning(&view.state, &app.key));
            let subject = nodectl_scheduler::explain::Subject::App(app.key.clone());
            status.warnings.extend(crate::public::operations::show::explain(&view.state, &subject));
        }
    }

    pub(in crate::public::workloads) fn answer(&self, view: &View) -> Result<v1::StatusReply, Fault> {
        let state = &view.state;
        let ingress = self.api.ingress_report(state);
        let findings = Findings::new(&self.api, state);
        let mut reply = v1::StatusReply {
            index: state.index,
            is_trial: state.is_trial(),
            has_host_processes: state.host_directory().is_some(),
            ..v1::StatusReply::default()
        };
        match &self.only {
            None => {
                let own = target::visible_apps(state, &self.tenant);
                reply.apps = show::listing(
                    own.map(|app| show::app_status(state, app, &ingress, findings.of(app), |_| true)),
                );
                reply.nodes = if auth::is_administrator() {
                    state.nodes.values().map(|node| v1::Node::from(&**node)).collect()
                } else {
                    nodes_of(state, reply.apps.iter().flat_map(|app| &app.instances))
                };
            }
            Some(only) => {
                let app = target::app(state, &self.tenant, &only.app)?;
                // Fails if the process or slot does not exist.
                target::instances(state, &self.tenant, only)?;
                let wanted = |instance: &nodectl_model::instance::Instance| target::matches(only, instance);
                let mut status = show::app_status(state, app, &ingress, findings.of(app), wanted);
                if let Some(process) = &only.process {
                    status.processes.retain(|p| p.process == process.as_str());
                    status.update_state();
                }
                reply.nodes = nodes_of(state, &status.instances);
                reply.apps.push(status);
            }
        }

        show::fit(reply, |reply| {
            for app in &mut reply.apps {
                app.omitted_fields.push("instances.observed.log_tail".into());
            }
            reply.apps.iter_mut().flat_map(|app| &mut app.instances).collect()
        })
    }
}

/// `status --follow`: sends a message whenever the status changes.
pub(in crate::public::workloads) struct StatusWatch {
    pub query: Query,
    pub host: Arc<dyn Host>,
    pub watch: Box<dyn Watch>,
    pub last: Option<v1::StatusReply>,
    pub changes_only: bool,
}

impl StatusWatch {
    pub(in crate::public::workloads) async fn step(
        this: Option<Self>,
    ) -> Option<(Result<v1::StatusReply, Fault>, Option<Self>)> {
        let mut this = this?;
        loop {
            let view = match tokio::time::timeout(REFRESH_INTERVAL, this.watch.changed()).await {
                Ok(Some(view)) => view,
                Ok(None) => return Some((Err(stopped()), None)),
                Err(_) => this.query.api.store.view(),
            };
            let mut reply = match this.query.answer(&view) {
                Ok(reply) => reply,
                // The app, process or slot is gone: report that and end the watch.
                Err(fault) => return Some((Err(fault), None)),
            };
            this.query.add_warnings(&*this.host, &view, &mut reply).await;

            let same = |last: &v1::StatusReply| last.apps == reply.apps && last.nodes == reply.nodes;
            if !this.last.as_ref().is_some_and(same) {
                let previous = this.last.replace(reply.clone());
                if let Some(previous) = previous.filter(|_| this.changes_only) {
                    difference::status::omit_unchanged(&previous, &mut reply);
                }
                return Some((Ok(reply), Some(this)));
            }
        }
    }
}

/// Watches one deployment until it ends.
pub(in crate::public::workloads) struct Progress {
    pub key: AppKey,
    pub id: DeploymentId,
    pub api: Api,
    pub watch: Box<dyn Watch>,
    pub last: Option<v1::DeploymentProgress>,
}

impl Progress {
    pub(in crate::public::workloads) async fn step(
        this: Option<Self>,
    ) -> Option<(Result<v1::DeploymentProgress, Fault>, Option<Self>)> {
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
            let Some(mut progress) = progress else {
                // The local view can be older than the one that showed the deployment.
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

            if progress.over {
                this.api.host.wait_for_routes(progress.index).await;
                if let Some(deployment) = view.state.deployments.get(&(this.key.clone(), this.id)) {
                    progress.command_output = this.api.command_output(&view.state, deployment).await;
                    progress.file_conflicts = this.api.file_conflicts(&view.state, deployment).await;
                    let kill = kills::warning(&view, &this.key, deployment.started_at)
                        .filter(|_| deployment.warning.is_empty());
                    if let Some(warning) = this.api.first_page_warning(&view.state, deployment).await.or(kill)
                    {
                        let shown = progress.deployment.get_or_insert_default();
                        shown.warning = warning;
                        shown.stated_warning_reasons = None;
                    }
                }
            }
            let next = (!progress.over).then_some(this);
            return Some((Ok(progress), next));
        }
    }

    fn read(&self, view: &View) -> Option<v1::DeploymentProgress> {
        let state = &view.state;
        let deployment = state.deployments.get(&(self.key.clone(), self.id))?;
        let over = deployment.status.is_over();
        let warning = over.then(|| restore_points::warning(state, deployment)).flatten();
        let instances: Vec<_> = state.instances_of(&self.key).map(|i| show::instance(state, i)).collect();

        Some(v1::DeploymentProgress {
            deployment: Some(v1::Deployment::from(&**deployment)),
            nodes: nodes_of(state, &instances),
            instances,
            waiting_for: if over { String::new() } else { why::waiting_for(state, deployment) },
            over,
            index: state.index,
            command_output: Vec::new(),
            file_conflicts: Vec::new(),
            restore_point_warning: warning.unwrap_or_default(),
            is_finding_port: nodectl_controller::ports::is_finding_port(state, &self.key),
            watch_interrupted_by: state.watch_interrupted_by(deployment).map(|release| release.0),
        })
    }
}
