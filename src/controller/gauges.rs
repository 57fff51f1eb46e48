//! The leader's loop that measures the connections of databases and the sizes of volumes, for their charts.
//!
//! Only the leader's history gets the values. Other servers read them from there. A volume's size is also stored for
//! its tenant's usage.

use crate::history::log_errors::LogErrors;
use crate::history::{self, Gauge};
use crate::store::Store;
use crate::volume_sizes::{VolumeMeter, store_size};
use futures_util::future::join_all;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::database::activity::Activity;
use nodectl_model::database::usage::Usage;
use nodectl_model::database::{Database, Engine};
use nodectl_model::ids::AppKey;
use nodectl_model::ids::InstanceId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Shorter than a step of the history, so that each step has a value.
const CONNECTIONS_INTERVAL: Duration = Duration::from_secs(10);
const CONCURRENT_DATABASES: usize = 16;
const VOLUMES_INTERVAL: Duration = Duration::from_secs(30);
/// A volume without a sign of change is measured this often, since jobs and restores write too.
const UNCHANGED_FOR: Duration = Duration::from_secs(3600);
/// A measurement visits every file, so the loop rests for this many times as long as its last round took.
const REST_FACTOR: u32 = 50;
const REST_MAX: Duration = Duration::from_secs(6 * 3600);
const VOLUME_TIMEOUT: Duration = Duration::from_secs(120);

/// Asks the nodes for the values.
#[tonic::async_trait]
pub trait Meter: VolumeMeter {
    /// The usage of the primary; `None` if it does not answer within a few seconds.
    async fn measure_database(&self, state: &ClusterState, database: &Database) -> Option<Usage>;
    /// `None` if the database does not answer within a few seconds. It also lowers a Valkey's limit that is too high.
    async fn sample_activity(&self, state: &ClusterState, database: &Database) -> Option<Activity>;
    /// The current errors of each app's workers. It leaves out an app whose log could not be searched.
    async fn find_worker_errors(&self, state: &ClusterState, apps: &[&App]) -> Vec<(AppKey, Vec<LogErrors>)>;
}

/// Never returns.
pub(crate) async fn run(store: Arc<dyn Store>, meter: Arc<dyn Meter>, history: Arc<history::Store>) {
    tokio::join!(count_connections(&*store, &*meter, &history), measure_volumes(&*store, &*meter, &history));
}

async fn count_connections(store: &dyn Store, meter: &dyn Meter, history: &history::Store) {
    loop {
        nodectl_base::clock::tick(CONNECTIONS_INTERVAL).await;
        let state = store.view().state;
        let mut databases: Vec<&Arc<Database>> = state.databases.values().collect();
        databases.retain(|database| database.engine == Engine::Postgres);

        for databases in databases.chunks(CONCURRENT_DATABASES) {
            let mut measurements = Vec::new();
            for database in databases {
                measurements.push(meter.measure_database(&state, database));
            }
            let usages = join_all(measurements).await;
            for (database, usage) in databases.iter().zip(usages) {
                let Some((app, usage)) = state.app(&database.key).zip(usage) else { continue };
                history.record_gauge(Gauge::Connections.of(app), usage.connections.into());
                history.record_gauge(Gauge::ConnectionLimit.of(app), usage.connection_limit.into());
            }
        }
    }
}

/// A volume's size, and the signs by which a change would show.
struct Measurement {
    bytes: u64,
    at: Instant,
    /// The disk space of each instance of its app, which their nodes follow anyway.
    usage: Vec<(InstanceId, Option<u64>)>,
}

async fn measure_volumes(store: &dyn Store, meter: &dyn Meter, history: &history::Store) {
    let mut rest = VOLUMES_INTERVAL;
    let mut measurements: BTreeMap<VolumeKey, Measurement> = BTreeMap::new();
    loop {
        sleep(rest).await;
        let state = store.view().state;
        let started = Instant::now();
        measurements
            .retain(|key, known| state.volumes.contains_key(key) && known.at.elapsed() < UNCHANGED_FOR);

        let records: Vec<_> = state.volumes.values().collect();
        for record in records {
            let is_up = state.nodes.get(&record.node).is_some_and(|node| node.status == NodeStatus::Up);
            let Some(app) = state.app(&record.key.app).filter(|_| is_up) else { continue };
            let subject = Gauge::Volume(&record.key).of(app);

            let usage: Vec<_> =
                state.instances_of(&app.key).map(|it| (it.id, history.disk_bytes(it.id))).collect();
            let is_followed = usage.iter().all(|(_, bytes)| bytes.is_some());
            if let Some(known) = measurements.get(&record.key).filter(|it| is_followed && it.usage == usage) {
                if !usage.is_empty() {
                    history.record_gauge(subject, known.bytes);
                }
                continue;
            }

            match timeout(VOLUME_TIMEOUT, meter.measure_volume(record)).await {
                Ok(Some(bytes)) => {
                    history.record_gauge(subject, bytes);
                    store_size(store, record, bytes).await;
                    measurements.insert(record.key.clone(), Measurement { bytes, at: Instant::now(), usage });
                }
                _ => tracing::debug!(volume = %record.key, "could not measure a volume for its chart"),
            }
        }
        rest = (started.elapsed() * REST_FACTOR).clamp(VOLUMES_INTERVAL, REST_MAX);
    }
}
