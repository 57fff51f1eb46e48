//! Answers `History.TenantTotals` from the stored history of each app and volume.

use crate::{Api, Fault, auth};
use futures_util::future::join_all;
use nodectl_controller::history::totals::{Totals, VOLUME_LOOKBACK_MS, measured_ms};
use nodectl_controller::history::{Gauge, Query, RETENTION_MS, Resolution, Subject};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::ids::TenantName;
use nodectl_model::tenant::rights::Rights;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A month of one app takes about 2 MB while it is read.
const CONCURRENT_APPS: usize = 4;

impl Api {
    pub(super) async fn add_up_tenants(&self, window_ms: u64) -> Result<v1::TenantTotalsReply, Fault> {
        let state = self.store.view().state;
        let until_ms = self.store.now().unix_ms;
        let window_ms = if window_ms == 0 { RETENTION_MS } else { window_ms.min(RETENTION_MS) };
        let from_ms = until_ms.saturating_sub(window_ms);
        let resolution = Resolution::reaching(from_ms, until_ms);
        let range = v1::TimePeriod { from_ms: resolution.start_of(from_ms), until_ms };

        let mut tenants = Vec::new();
        for tenant in visible_tenants(&state) {
            let apps: Vec<&Arc<App>> =
                state.apps_of(&tenant).filter(|app| auth::sees_app(&app.key)).collect();
            let mut sum = Totals::default();
            for apps in apps.chunks(CONCURRENT_APPS) {
                let mut reads = Vec::new();
                for app in apps {
                    reads.push(self.add_up_app(&state, app, range, resolution));
                }
                for totals in join_all(reads).await {
                    sum.add(&totals?);
                }
            }
            tenants.push(sum.of_tenant(tenant.to_string()));
        }

        let cluster = self.read_history(&state, points(Subject::Cluster, range, resolution)).await?;
        Ok(v1::TenantTotalsReply { range: Some(range), measured_ms: measured_ms(&cluster), tenants })
    }

    async fn add_up_app(
        &self,
        state: &ClusterState,
        app: &App,
        range: v1::TimePeriod,
        resolution: Resolution,
    ) -> Result<Totals, Fault> {
        // Earlier steps would count as gaps, for which the other servers are asked.
        let from = |from_ms: u64| v1::TimePeriod {
            from_ms: from_ms.max(app.created_at.unix_ms).min(range.until_ms),
            until_ms: range.until_ms,
        };
        let own_range = from(range.from_ms);
        let volume_range = from(range.from_ms.saturating_sub(VOLUME_LOOKBACK_MS));

        let mut totals = Totals::default();
        totals.add_app(&self.read_history(state, points(Subject::of(app), own_range, resolution)).await?);

        let volumes: Vec<Subject> =
            state.volumes_of(&app.key).map(|it| Gauge::Volume(&it.key).of(app)).collect();
        for volume in volumes {
            let query = points(volume, volume_range, resolution);
            totals.add_volume(&self.read_gauge(state, query, resolution.step_ms()).await?, own_range);
        }
        Ok(totals)
    }
}

fn visible_tenants(state: &ClusterState) -> BTreeSet<TenantName> {
    let Some(call) = auth::current() else { return BTreeSet::new() };
    match &call.rights {
        Rights::Administrator => state.tenant_names().into_iter().collect(),
        Rights::Member(grants) => grants.iter().map(|grant| grant.tenant.clone()).collect(),
    }
}

fn points(subject: Subject, range: v1::TimePeriod, resolution: Resolution) -> Query {
    let v1::TimePeriod { from_ms, until_ms } = range;
    Query { subject, from_ms, until_ms, resolution: Some(resolution), has_entries: false }
}
