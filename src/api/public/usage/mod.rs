//! The Usage service, and the calls by which nodes report usage and wake sleeping processes.

mod explain;

use super::scope::Scope;
use super::workloads::target;
use crate::{Api, Fault, auth, tenant};
use nodectl_controller::usage::{History, Query, RETENTION};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, NodeId, ProcessKey, ProcessName};
use nodectl_proto::v1;
use nodectl_scheduler::explain::wanted;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Limits of a history of all apps, which keep the reply under a megabyte.
const OVERVIEW_APPS_MAX: usize = 200;
const OVERVIEW_STEPS_MERGED: u32 = 4;

// Both methods read this server's own state, so that they work without a quorum.
#[nodectl_macros::async_impl]
impl v1::usage_server::Usage for Api {
    async fn current(
        &self,
        request: Request<v1::CurrentUsageRequest>,
    ) -> Result<Response<v1::CurrentUsageReply>, Status> {
        let (request, state) = (request.into_inner(), self.store.view().state);
        let scope = Scope::of(&request.tenant)?;
        let apps = if request.all_tenants && request.app.is_empty() && scope.is_cluster() {
            state.apps.values().map(|app| &**app).collect()
        } else {
            select(&state, &request.tenant, &request.app)?
        };
        let query = Query {
            apps,
            with_releases: !request.app.is_empty(),
            wanted: &|app: &App, process: &ProcessName| wanted(&state, app, process),
        };
        let mut reply = self.host.usage().current(&state, &query);
        for (usage, app) in reply.apps.iter_mut().zip(&query.apps) {
            if app.key.tenant != scope.tenant {
                usage.other_tenant = app.key.tenant.to_string();
            }
        }
        if !auth::is_administrator() {
            reply.nodes.retain(|node| node.instances > 0);
        }

        Ok(Response::new(reply))
    }

    async fn history(
        &self,
        request: Request<v1::UsageHistoryRequest>,
    ) -> Result<Response<v1::UsageHistoryReply>, Status> {
        let (request, state) = (request.into_inner(), self.store.view().state);
        let window =
            if request.window_ms == 0 { RETENTION } else { Duration::from_millis(request.window_ms) };
        let window_ms = window.as_millis() as u64;
        let mut apps = select(&state, &request.tenant, &request.app)?;
        let omitted = apps.len().saturating_sub(OVERVIEW_APPS_MAX) as u32;
        apps.truncate(OVERVIEW_APPS_MAX);

        let history = self.host.usage();
        // On a full disk, the last hour is only in memory.
        let is_stored = history.store().is_some_and(|store| !store.is_failing() || window > RETENTION);
        let reply = if !request.node.is_empty() {
            self.node_chart(&state, &request, window_ms).await?
        } else if !is_stored {
            let merged = if request.app.is_empty() { OVERVIEW_STEPS_MERGED } else { 1 };
            chart_from_memory(&history, &apps, window, merged)
        } else if request.app.is_empty() {
            self.overview_chart(&apps, window_ms).await?
        } else {
            self.app_chart(&state, apps[0], &request, window_ms).await?
        };
        Ok(Response::new(v1::UsageHistoryReply { omitted, ..reply }))
    }
}

fn chart_from_memory(
    history: &History,
    apps: &[&App],
    window: Duration,
    merged: u32,
) -> v1::UsageHistoryReply {
    let series = apps.iter().map(|app| v1::UsageSeries {
        app: app.key.app.to_string(),
        points: history.points(&app.key, window, merged),
    });
    let step_ms = History::step(merged).as_millis() as u64;
    v1::UsageHistoryReply { step_ms, series: series.collect(), ..Default::default() }
}

/// The named app, or all apps of the tenant that the caller may see.
fn select<'a>(state: &'a ClusterState, tenant_name: &str, app: &str) -> Result<Vec<&'a App>, Fault> {
    let scope = Scope::of(tenant_name)?;
    if app.is_empty() {
        return Ok(state
            .apps_of(&scope.tenant)
            .map(|app| &**app)
            .filter(|app| scope.shows(&app.key))
            .collect());
    }
    Ok(vec![&**scope.app(state, app)?])
}

impl Api {
    /// Answers `nodectl scale PROCESS=auto`.
    pub(crate) async fn resume_autoscaling(
        &self,
        request: v1::ScaleRequest,
    ) -> Result<Response<v1::ChangeReply>, Status> {
        if !request.counts.is_empty() {
            return Err(
                Fault::Invalid("use separate commands for PROCESS=auto and PROCESS=COUNT".into()).into()
            );
        }
        let app = AppKey { tenant: tenant(&request.tenant)?, app: target::app_name(&request.app)? };
        auth::check_app(&app)?;

        let processes = request.autoscale.iter().map(|name| target::process_name(name));
        let processes = processes.collect::<Result<_, Fault>>()?;
        self.change(Action::ResumeAutoscaling { app, processes }).await
    }

    pub(crate) fn record_usage(&self, node: NodeId, report: v1::UsageReport) {
        self.host.usage().record(&self.store.view().state, node, report);
    }

    /// Starts a process if it is asleep, and does nothing otherwise.
    pub(crate) async fn wake_process(&self, request: v1::WakeRequest) -> Result<(), Fault> {
        let app = AppKey::try_from(request.app.unwrap_or_default());
        let app = app.map_err(|error| Fault::Invalid(error.to_string()))?;
        let key = ProcessKey { app, process: target::process_name(&request.process)? };
        let decision = self.store.view().state.plan_wake(&key);
        if let Some(decision) = decision {
            self.store.propose("autoscaler", Action::Autoscale(vec![decision])).await?;
        }
        Ok(())
    }
}
