//! The replies and streams of `Apps/List`, `Apps/Status` and `Apps/WatchDeployment`.

use super::checks::{Case, Inspection, Reader};
use super::findings::Findings;
use super::{show, why};
use crate::public::workloads::rollout::reports::{kills, restore_points};
use crate::public::workloads::{redact, target};
use crate::stream::stopped;
use crate::{Api, Fault, View, Watch, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::ids::{AppKey, DeploymentId, NodeId};
use nodectl_model::syntax::target::Target;
use nodectl_proto::{difference, v1};
use std::collections::BTreeSet;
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
    /// Set only for an administrator, and without `only`.
    pub has_all_tenants: bool,
    pub api: Api,
}

impl Query {
    pub(in crate::public::workloads) async fn answer(&self, view: &View) -> Result<v1::StatusReply, Fault> {
        let mut inspection = Inspection::default();
        if let Some(only) = &self.only {
            let app = target::app(&view.state, &self.tenant, &only.app)?;
            // Fails if the process or slot does not exist.
            target::instances(&view.state, &self.tenant, only)?;
            inspection = Box::pin(Inspection::of(&self.api, &view.state, app)).await;
        }
        self.describe(view, &inspection)
    }

    fn describe(&self, view: &View, inspection: &Inspection) -> Result<v1::StatusReply, Fault> {
        let state = &view.state;
        let now = self.api.store.now();
        let ingress = self.api.ingress_report(state);
        let findings = Findings::new(&self.api, state);
        let status_of = |app: &App, reader: Reader| {
            let mut instances: Vec<_> = state.instances_of(&app.key).map(|instance| &**instance).collect();
            if let Some(only) = &self.only {
                instances.retain(|instance| target::matches(only, instance));
            }
            let case = Case { view, state, app, instances, ingress: &ingress, inspection, now };
            show::app_status(&case, reader, findings.of(app))
        };

        let mut reply = v1::StatusReply {
            index: state.index,
            is_trial: state.is_trial(),
            has_all_tenants: self.has_all_tenants,
            has_host_processes: state.host_directory().is_some(),
            ..v1::StatusReply::default()
        };
        match &self.only {
            None => {
                let mut apps: Vec<_> = target::visible_apps(state, &self.tenant).collect();
                if self.has_all_tenants {
                    apps.extend(state.apps.values().filter(|app| app.key.tenant != self.tenant));
                }
                reply.apps = show::listing(apps.into_iter().map(|app| status_of(app, Reader::List)));
                reply.nodes = if auth::is_administrator() {
                    state.nodes.values().map(|node| v1::Node::from(&**node)).collect()
                } else {
                    nodes_of(state, reply.apps.iter().flat_map(|app| &app.instances))
                };
            }
            Some(only) => {
                let app = target::app(state, &self.tenant, &only.app)?;
                let mut status = status_of(app, Reader::Status);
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
            let mut reply = match this.query.answer(&view).await {
                Ok(reply) => reply,
                // The app, process or slot is gone: report that and end the watch.
                Err(fault) => return Some((Err(fault), None)),
            };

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
        let warning = restore_points::warning(state, deployment);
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
