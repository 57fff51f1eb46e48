//! Answers `Usage.History` from the stored history.

use crate::public::cluster::nodes;
use crate::{Api, Fault, auth};
use nodectl_controller::history::{Query, RETENTION_MS, Resolution, Subject};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_proto::v1;
use std::collections::BTreeSet;

const POINTS_MAX: u64 = 360;
/// For each of many apps.
const OVERVIEW_POINTS_MAX: u64 = 60;
const OVERVIEW_STEP_MS_MIN: u64 = 60_000;
/// A chart is too narrow for more marks of one kind.
const MARKS_OF_A_KIND_MAX: u64 = 60;

/// The time axis of a reply.
struct Axis {
    from_ms: u64,
    until_ms: u64,
    resolution: Resolution,
    step_ms: u64,
}

impl Api {
    pub(crate) async fn app_chart(
        &self,
        state: &ClusterState,
        app: &App,
        window_ms: u64,
    ) -> Result<v1::UsageHistoryReply, Fault> {
        let axis = Axis::new(self.store.now().unix_ms, window_ms, POINTS_MAX);
        let from_ms = axis.from_ms.max(app.created_at.unix_ms).min(axis.until_ms);
        let query = Query { from_ms, has_entries: true, ..axis.query(Subject::of(app)) };
        let excerpt = self.read_history(state, query).await?;

        let mut marks = self.history_marks(state, app, query, &excerpt).await?;
        let spacing_ms = ((axis.until_ms - axis.from_ms) / MARKS_OF_A_KIND_MAX).max(1);
        let mut taken = BTreeSet::new();
        marks.retain(|mark| taken.insert((mark.kind, mark.at_ms / spacing_ms)));

        Ok(v1::UsageHistoryReply {
            omitted: 0,
            step_ms: axis.step_ms,
            series: vec![v1::UsageSeries {
                app: app.key.app.to_string(),
                points: excerpt.chart(axis.step_ms),
            }],
            marks: marks.into_iter().map(Into::into).collect(),
        })
    }

    /// Reads only this server's files.
    pub(crate) async fn overview_chart(
        &self,
        apps: &[&App],
        window_ms: u64,
    ) -> Result<v1::UsageHistoryReply, Fault> {
        let axis = Axis::new(self.store.now().unix_ms, window_ms, OVERVIEW_POINTS_MAX);
        let step_ms = axis.step_ms.max(OVERVIEW_STEP_MS_MIN);

        let mut series = Vec::new();
        for app in apps {
            let excerpt = self.read_own_history(axis.query(Subject::of(app))).await?;
            series.push(v1::UsageSeries { app: app.key.app.to_string(), points: excerpt.chart(step_ms) });
        }
        Ok(v1::UsageHistoryReply { omitted: 0, step_ms, series, marks: Vec::new() })
    }

    pub(crate) async fn node_chart(
        &self,
        state: &ClusterState,
        name: &str,
        window_ms: u64,
    ) -> Result<v1::UsageHistoryReply, Fault> {
        if !auth::is_administrator() {
            return Err(Fault::Denied("only cluster administrators see the usage of a node".into()));
        }

        let axis = Axis::new(self.store.now().unix_ms, window_ms, POINTS_MAX);
        let subject = Subject::Node(nodes::find(state, name)?.id.0);
        let mut points = self.read_history(state, axis.query(subject)).await?.chart(axis.step_ms);
        for metrics in points.iter_mut().filter_map(|point| point.figures.as_mut()) {
            let v1::UsageFigures { cpu_milli, memory_bytes, disk_bytes, .. } = *metrics;
            *metrics = v1::UsageFigures { cpu_milli, memory_bytes, disk_bytes, ..Default::default() };
        }

        let series = vec![v1::UsageSeries { app: String::new(), points }];
        Ok(v1::UsageHistoryReply { omitted: 0, step_ms: axis.step_ms, series, marks: Vec::new() })
    }
}

impl Axis {
    fn new(now_ms: u64, window_ms: u64, points_max: u64) -> Self {
        let window_ms = window_ms.clamp(1, RETENTION_MS);
        let from_ms = now_ms.saturating_sub(window_ms);
        let resolution = Resolution::reaching(from_ms, now_ms);
        let step_ms = window_ms.div_ceil(points_max).next_multiple_of(resolution.step_ms());
        Self { from_ms, until_ms: now_ms, resolution, step_ms }
    }

    fn query(&self, subject: Subject) -> Query {
        let Self { from_ms, until_ms, resolution, .. } = *self;
        Query { subject, from_ms, until_ms, resolution: Some(resolution), has_entries: false }
    }
}
