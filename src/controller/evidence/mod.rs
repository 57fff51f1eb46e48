//! The leader's loops that sample the activity of databases and the errors of workers.
//!
//! The latest [`Findings`] stay in memory, for the alerts. Those of databases also go into the leader's history.

mod pace;

use crate::gauges::Meter;
use crate::history::log_errors::LogErrors;
use crate::history::{self, Subject};
use crate::store::Store;
use futures_util::future::join_all;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::database::activity::Activity;
use nodectl_model::database::usage::Resource;
use nodectl_model::database::{Database, Engine};
use nodectl_model::ids::AppKey;
use pace::{Pace, Reading};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const DATABASES_INTERVAL: Duration = Duration::from_secs(2);
/// A sample starts a client in the member, so a database without a long transaction gets one only every so many rounds,
/// and only if its [`Pace`] shows a change.
const QUIET_ROUNDS: u64 = 7;
const CONCURRENT_DATABASES: usize = 16;
const WORKERS_INTERVAL: Duration = Duration::from_secs(30);
/// Logs may be large, so the loop rests for this many times as long as its last round took.
const REST_FACTOR: u32 = 20;
const REST_MAX: Duration = Duration::from_secs(600);

/// A shared handle to the latest samples. Only the leader has any.
#[derive(Clone, Debug, Default)]
pub struct Findings(Arc<Mutex<Latest>>);

#[derive(Debug, Default)]
pub(crate) struct Latest {
    pub databases: BTreeMap<AppKey, Activity>,
    /// The current errors of processes without a port.
    pub workers: BTreeMap<AppKey, Vec<LogErrors>>,
}

impl Latest {
    /// Whether the database has a sample, and no shortage whose end an alert waits for.
    fn is_settled(&self, key: &AppKey) -> bool {
        let activity = self.databases.get(key);
        activity.is_some_and(|activity| activity.memory.is_none_or(|memory| !memory.is_short(true)))
    }
}

impl Findings {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Latest> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Never returns.
pub(crate) async fn run(
    store: Arc<dyn Store>,
    meter: Arc<dyn Meter>,
    history: Arc<history::Store>,
    findings: Findings,
) {
    *findings.lock() = Latest::default();
    tokio::join!(
        sample_databases(&*store, &*meter, &history, &findings),
        search_logs(&*store, &*meter, &findings)
    );
}

async fn sample_databases(
    store: &dyn Store,
    meter: &dyn Meter,
    history: &history::Store,
    findings: &Findings,
) {
    let mut paces = BTreeMap::<AppKey, Pace>::new();
    for round in 0..=u64::MAX {
        clock::tick(DATABASES_INTERVAL).await;
        let state = store.view().state;
        let mut databases: Vec<(&Database, bool)> = Vec::new();
        for database in state.databases.values() {
            let is_due = round.is_multiple_of(QUIET_ROUNDS) && {
                let reading = reading_of(history, &state, database, store.now().unix_ms);
                let may_have_changed = paces.entry(database.key.clone()).or_default().is_due(reading);
                may_have_changed || !findings.lock().is_settled(&database.key)
            };
            if is_due || database.engine == Engine::Postgres {
                databases.push((&**database, is_due));
            }
        }

        for databases in databases.chunks(CONCURRENT_DATABASES) {
            let mut samples = Vec::new();
            for (database, is_due) in databases {
                samples.push(sample(meter, history, &state, database, *is_due));
            }
            let samples = join_all(samples).await;
            for ((database, _), activity) in databases.iter().zip(samples) {
                match activity {
                    Some(activity) => findings.lock().databases.insert(database.key.clone(), activity),
                    None => findings.lock().databases.remove(&database.key),
                };
            }
        }
        findings.lock().databases.retain(|key, _| state.database(key).is_some());
        paces.retain(|key, _| state.database(key).is_some());
    }
}

/// `None` if the primary is not ready, or if its node has not reported lately.
fn reading_of(
    history: &history::Store,
    state: &ClusterState,
    database: &Database,
    at_ms: u64,
) -> Option<Reading> {
    let primary = state.primary_instance(database)?;
    Some(Reading { at_ms, counters: history.latest_sample(primary.id)? })
}

/// `None` if the database does not answer.
async fn sample(
    meter: &dyn Meter,
    history: &history::Store,
    state: &ClusterState,
    database: &Database,
    is_due: bool,
) -> Option<Activity> {
    let app = state.app(&database.key).filter(|app| !app.stopped && !app.removing)?;
    let mut connections = None;
    if database.engine == Engine::Postgres {
        let usage = meter.measure_database(state, database).await?;
        connections = usage.is_short_of(Resource::Connections, false).then_some(usage.connections);
        let is_quiet = usage.longest_transaction_seconds == 0 && connections.is_none();
        if usage.connections == 0 || (is_quiet && !is_due) {
            return Some(Activity::default());
        }
    }

    let activity = meter.sample_activity(state, database).await?;
    history.record_activity(Subject::of(app), &activity, connections);
    Some(activity)
}

async fn search_logs(store: &dyn Store, meter: &dyn Meter, findings: &Findings) {
    let mut rest = WORKERS_INTERVAL;
    loop {
        sleep(rest).await;
        let state = store.view().state;
        let started = Instant::now();

        let apps: Vec<&App> =
            state.apps.values().map(|app| &**app).filter(|app| has_worker(&state, app)).collect();
        let found = meter.find_worker_errors(&state, &apps).await;
        findings.lock().workers.retain(|key, _| state.app(key).is_some_and(|app| has_worker(&state, app)));
        findings.lock().workers.extend(found);

        rest = (started.elapsed() * REST_FACTOR).clamp(WORKERS_INTERVAL, REST_MAX);
    }
}

fn has_worker(state: &ClusterState, app: &App) -> bool {
    let mut processes = state.current_releases(app).flat_map(|release| release.spec.processes.values());
    !app.stopped && !app.removing && processes.any(|process| process.is_worker())
}
