//! Takes the leader's samples of databases and workers, and reads the gauges of connections and volumes.

use crate::public::logs::ErrorSearch;
use crate::{Api, Fault};
use futures_util::future::join_all;
use nodectl_controller::gauges::Meter;
use nodectl_controller::history::log_errors::LogErrors;
use nodectl_controller::history::{Gauge, Query};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::database::Database;
use nodectl_model::database::activity::Activity;
use nodectl_model::database::usage::Usage;
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::time::Duration;

const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Each is a chart, and a read on every server.
const VOLUMES_MAX: usize = 12;

#[nodectl_macros::async_impl]
impl Meter for Api {
    async fn measure_database(&self, state: &ClusterState, database: &Database) -> Option<Usage> {
        let primary = database.roles.primary?;
        self.member_reports_within(state, database, REPORT_TIMEOUT).await.remove(&primary.slot)?.usage
    }

    async fn sample_activity(&self, state: &ClusterState, database: &Database) -> Option<Activity> {
        let sampled = self.database_activity(state, database).await;
        let activity = sampled
            .inspect_err(
                |error| tracing::debug!(database = %database.key, %error, "could not sample a database"),
            )
            .ok()?;

        if let Some(memory) = activity.memory
            && let Err(error) = Box::pin(self.lower_valkey_limit(state, database, memory)).await
        {
            tracing::warn!(database = %database.key, %error, "could not lower Valkey's maxmemory");
        }
        Some(activity)
    }

    async fn find_worker_errors(&self, state: &ClusterState, apps: &[&App]) -> Vec<(AppKey, Vec<LogErrors>)> {
        let search = ErrorSearch::new(self, state);
        let mut found = Vec::new();
        for app in apps {
            match self.current_errors_in(&search, state, app).await {
                Ok(mut errors) => {
                    errors.retain(|errors| is_worker(state, app, &errors.process));
                    found.push((app.key.clone(), errors));
                }
                Err(error) => tracing::debug!(app = %app.key, %error, "could not search a log for errors"),
            }
        }
        found
    }
}

fn is_worker(state: &ClusterState, app: &App, name: &str) -> bool {
    let mut processes = state.current_releases(app).flat_map(|release| &release.spec.processes);
    processes.any(|(own, process)| own.as_str() == name && process.is_worker())
}

impl Api {
    /// The gauges of `app` in the range of `query`, at a multiple of its step.
    pub(super) async fn read_gauges(
        &self,
        state: &ClusterState,
        app: &App,
        query: Query,
        step_ms: u64,
    ) -> Result<Vec<v1::GaugeSeries>, Fault> {
        let query_of = |gauge: Gauge<'_>| Query { subject: gauge.of(app), has_entries: false, ..query };
        let mut gauges = Vec::new();
        if state.postgres(&app.key).is_some() {
            let (values, limits) = tokio::try_join!(
                self.read_gauge(state, query_of(Gauge::Connections), step_ms),
                self.read_gauge(state, query_of(Gauge::ConnectionLimit), step_ms)
            )?;
            let limit = limits.into_values().next_back().unwrap_or(0);
            gauges.push(v1::GaugeSeries { kind: "connections".into(), name: String::new(), values, limit });
        }

        let mut names = Vec::new();
        let mut reads = Vec::new();
        for record in state.volumes_of(&app.key).take(VOLUMES_MAX) {
            names.push(format!("{}.{}", record.key.name, record.key.slot));
            reads.push(self.read_gauge(state, query_of(Gauge::Volume(&record.key)), step_ms));
        }
        for (name, values) in names.into_iter().zip(join_all(reads).await) {
            gauges.push(v1::GaugeSeries { kind: "volume".into(), name, values: values?, limit: 0 });
        }
        Ok(gauges)
    }

    pub(super) async fn read_gauge(
        &self,
        state: &ClusterState,
        query: Query,
        step_ms: u64,
    ) -> Result<BTreeMap<u64, u64>, Fault> {
        Ok(self.read_history(state, query).await?.gauge_values(step_ms))
    }
}
