//! Records the sizes of volumes. It measures those of tenants with a quota on their size itself, and gets the others
//! from `gauges`, which skips a volume without a sign of change.

use crate::store::Store;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, Command};
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::resources::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(30);
/// A measurement visits every file, so the loop rests for this many times as long as its last round took.
const REST_FACTOR: u32 = 20;
const REST_MAX: Duration = Duration::from_secs(3600);
const TIMEOUT: Duration = Duration::from_secs(120);
const REMOVALS_PER_COMMAND: usize = 500;
const AUTHOR: &str = "quotas";

/// Asks a volume's node for its size.
#[tonic::async_trait]
pub trait VolumeMeter: Send + Sync + 'static {
    /// The bytes that it takes on disk; `None` if the node does not tell.
    async fn measure_volume(&self, record: &VolumeRecord) -> Option<u64>;
}

/// Never returns.
pub(crate) async fn run(store: Arc<dyn Store>, meter: Arc<dyn VolumeMeter>) {
    let mut rest = INTERVAL;
    loop {
        tokio::time::sleep(rest).await;
        let (state, started) = (store.view().state, Instant::now());

        let mut removals = state.plan_measurement_removals();
        removals.truncate(REMOVALS_PER_COMMAND);
        if !removals.is_empty() {
            propose(&*store, Action::ChangeSettings(removals)).await;
        }

        for record in state.volumes_to_measure() {
            if state.nodes.get(&record.node).is_none_or(|node| node.status != NodeStatus::Up) {
                continue;
            }
            let Ok(Some(bytes)) = tokio::time::timeout(TIMEOUT, meter.measure_volume(record)).await else {
                tracing::warn!(
                    app = record.key.app.qualified(),
                    volume = record.key.name,
                    "could not measure a volume"
                );
                continue;
            };
            store_size(&*store, record, bytes).await;
        }

        rest = (started.elapsed() * REST_FACTOR).clamp(INTERVAL, REST_MAX);
    }
}

/// Stores a measurement, unless the stored one is close enough.
pub(crate) async fn store_size(store: &dyn Store, record: &VolumeRecord, bytes: u64) {
    let action = plan(&store.view().state, record, bytes);
    if let Some(action) = action {
        propose(store, action).await;
    }
}

/// The command that records a measurement, with an event if it takes the tenant over its quota.
fn plan(state: &ClusterState, record: &VolumeRecord, bytes: u64) -> Option<Action> {
    let (key, tenant) = (&record.key, &record.key.app.tenant);
    let changes = vec![state.plan_measurement(record, bytes)?];
    let Some(limit) = state.tenant(tenant).quota.volume_bytes else {
        return Some(Action::Record { changes, notices: Vec::new() });
    };

    let mut after = state.clone();
    let command = Command::new(state.now, AUTHOR, Action::ChangeSettings(changes.clone()));
    after.apply(state.index + 1, &command);
    let is_over = |state: &ClusterState| state.tenant_usage(tenant).volume_bytes > limit;

    let message = format!(
        "volume {key} holds {}, which takes tenant {tenant} over its volume size quota of {}: it gets no new or \
         larger volumes until data is deleted",
        Bytes(bytes),
        Bytes(limit)
    );
    let (kind, app) = (EventKind::VolumeChanged, Some(key.app.clone()));
    let notice = Notice { kind, app, target: key.to_string(), node: None, message, fact: None };
    let notices = Vec::from_iter((is_over(&after) && !is_over(state)).then_some(notice));

    Some(Action::Record { changes, notices })
}

async fn propose(store: &dyn Store, action: Action) {
    if let Err(error) = store.propose(AUTHOR, action).await {
        tracing::debug!(%error, "could not record the sizes of volumes");
    }
}
