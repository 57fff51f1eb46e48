//! The Usage service, and the calls by which nodes report usage and wake sleeping processes.

mod explain;

use super::workloads::target;
use crate::api::{Api, Fault, tenant};
use crate::model::ClusterState;
use crate::model::app::App;
use crate::model::ids::ProcessName;
use crate::proto::v1;
use crate::scheduler::explain::wanted;
use crate::usage::{History, Query, RETENTION};
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Limits of a history of all apps, which keep the reply under a megabyte.
const OVERVIEW_APPS_MAX: usize = 200;
const OVERVIEW_STEPS_MERGED: u32 = 4;

// Both methods read this server's own state, so that they work without a quorum.
#[tonic::async_trait]
impl v1::usage_server::Usage for Api {
    async fn current(
        &self,
        request: Request<v1::CurrentUsageRequest>,
    ) -> Result<Response<v1::CurrentUsageReply>, Status> {
        let (request, state) = (request.into_inner(), self.store.view().state);
        let query = Query {
            apps: select(&state, &request.tenant, &request.app)?,
            with_releases: !request.app.is_empty(),
            wanted: &|app: &App, process: &ProcessName| wanted(&state, app, process),
        };
        Ok(Response::new(History::default().current(&state, &query)))
    }

    async fn history(
        &self,
        request: Request<v1::UsageHistoryRequest>,
    ) -> Result<Response<v1::UsageHistoryReply>, Status> {
        let (request, state) = (request.into_inner(), self.store.view().state);
        let window =
            if request.window_ms == 0 { RETENTION } else { Duration::from_millis(request.window_ms) };
        let merged = if request.app.is_empty() { OVERVIEW_STEPS_MERGED } else { 1 };
        let history = History::default();
        let apps = select(&state, &request.tenant, &request.app)?.into_iter().take(OVERVIEW_APPS_MAX);
        let series = apps.map(|app| v1::UsageSeries {
            app: app.key.app.to_string(),
            points: history.points(&app.key, window, merged),
        });
        let step_ms = History::step(merged).as_millis() as u64;
        Ok(Response::new(v1::UsageHistoryReply { step_ms, series: series.collect() }))
    }
}

/// The named app, or all apps of the tenant.
fn select<'a>(state: &'a ClusterState, tenant_name: &str, app: &str) -> Result<Vec<&'a App>, Fault> {
    let tenant = tenant(tenant_name)?;
    if app.is_empty() {
        return Ok(state.apps.values().map(|app| &**app).filter(|app| app.key.tenant == tenant).collect());
    }
    Ok(vec![&**target::app(state, &tenant, &target::app_name(app)?)?])
}
