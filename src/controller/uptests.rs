//! The leader's loop that repeats uptests. Due times follow from the recorded results, so a new
//! leader keeps the schedule.

use crate::EffectError;
use crate::store::Store;
use nodectl_base::clock;
use nodectl_base::fair_queue::{Limits, Owner};
use nodectl_model::app::uptest::UptestRun;
use nodectl_model::command::Action;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::Instance;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Instances that one request, or the leader for one tenant, tests at a time.
pub const CONCURRENT_RUNS: usize = 8;
const RUNS: Limits = Limits { per_tenant: CONCURRENT_RUNS, total: 32, reserve: 0 };
/// Also the delay before an unreachable node is tried again.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Keeps a log entry near one megabyte at worst.
const RECORDS_PER_COMMAND: usize = 16;
const REMOVALS_PER_COMMAND: usize = 1000;
const AUTHOR: &str = "controller";

pub type Tested = (Arc<Instance>, UptestRun);

/// Runs the uptests of an instance on its node.
#[tonic::async_trait]
pub trait Tester: Send + Sync + 'static {
    /// Fails if the tests could not be run, or did not end in time.
    async fn test(&self, instance: Arc<Instance>) -> Result<UptestRun, EffectError>;
}

/// Stores results. Best effort, so that a caller gets them even without a quorum.
pub async fn record(store: &dyn Store, by: &str, runs: &[Tested], is_requested: bool) {
    for runs in runs.chunks(RECORDS_PER_COMMAND) {
        let state = store.view().state;
        let records = runs.iter().map(|(i, run)| state.plan_uptest_record(i, run, is_requested));
        let (changes, notices): (Vec<_>, Vec<_>) = records.unzip();
        let action = Action::Record { changes, notices: notices.into_iter().flatten().collect() };
        if let Err(error) = store.propose(by, action).await {
            return tracing::warn!(%error, "could not record uptest results");
        }
    }
}

/// Never returns; dropping it cancels the tests in progress.
pub(crate) async fn run(store: Arc<dyn Store>, tester: Arc<dyn Tester>) {
    let (mut queue, mut running) = (Vec::new(), BTreeMap::<InstanceId, Owner>::new());
    let mut runs: JoinSet<InstanceId> = JoinSet::new();
    loop {
        tokio::select! {
            () = clock::tick(POLL_INTERVAL) => {
                queue = find_due(&*store).await;
                queue.retain(|instance| !running.contains_key(instance));
            }
            Some(result) = runs.join_next() => match result.map_err(|error| error.try_into_panic()) {
                Ok(instance) => {
                    running.remove(&instance);
                }
                // Its instance would otherwise never be tested again.
                Err(Ok(panic)) => std::panic::resume_unwind(panic),
                // The runtime is shutting down.
                Err(Err(_)) => {}
            },
        }

        // The most overdue is last.
        let state = store.view().state;
        for id in std::mem::take(&mut queue).into_iter().rev() {
            let Some(owner) = state.instance(id).map(|it| Owner::from(&it.app.tenant)) else { continue };
            if RUNS.admit(&owner, running.values()).is_ok() {
                running.insert(id, owner);
                runs.spawn(repeat(store.clone(), tester.clone(), id));
            } else {
                queue.push(id);
            }
        }
        queue.reverse();
    }
}

/// Also drops the records of stopped instances.
async fn find_due(store: &dyn Store) -> Vec<InstanceId> {
    let state = store.view().state;
    let mut removals = state.plan_uptest_cleanup();
    removals.truncate(REMOVALS_PER_COMMAND);
    if !removals.is_empty()
        && let Err(error) = store.propose(AUTHOR, Action::ChangeSettings(removals)).await
    {
        tracing::debug!(%error, "could not drop old uptest results");
    }

    state.due_uptests(store.now())
}

async fn repeat(store: Arc<dyn Store>, tester: Arc<dyn Tester>, id: InstanceId) -> InstanceId {
    let Some(instance) = store.view().state.instance(id).cloned() else { return id };
    match tester.test(instance.clone()).await {
        Ok(run) => record(&*store, AUTHOR, &[(instance, run)], false).await,
        Err(error) => tracing::debug!(%error, instance = instance.name(), "could not repeat uptests"),
    }
    id
}
