//! The leader's loop that runs the periodic restore drills. `model::app::drill` has the schedule.

use crate::store::Store;
use nodectl_base::background;
use nodectl_base::fair_queue::{Limits, Owner};
use nodectl_model::app::backup::drill::{Drill, DrillTarget};
use nodectl_model::command::Action;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// For the leader's drills, and for all those of a node. Few, since each restores whole volumes.
pub const DRILLS: Limits = Limits { per_tenant: 1, total: 4, reserve: 0 };
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const REMOVALS_PER_COMMAND: usize = 1000;
const AUTHOR: &str = "controller";

/// Runs a drill on some node.
#[tonic::async_trait]
pub trait Driller: Send + Sync + 'static {
    /// Dropping the future ends the drill, and its node cleans up.
    async fn drill(&self, target: &DrillTarget) -> Drill;
}

/// Stores a result. Best effort, so that a caller gets it even without a quorum.
pub async fn record(store: &dyn Store, by: &str, target: &DrillTarget, drill: &Drill) {
    let (change, notice) = store.view().state.plan_drill_record(target, drill);
    let action = Action::Record { changes: vec![change], notices: vec![notice] };
    if let Err(error) = store.propose(by, action).await {
        tracing::warn!(%error, instance = target.name(), "could not record a restore drill");
    }
}

/// Never returns; dropping it cancels the drills in progress.
pub(crate) async fn run(store: Arc<dyn Store>, driller: Arc<dyn Driller>) {
    let mut running: Vec<(Owner, AbortOnDropHandle<()>)> = Vec::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        drop_stale_records(&*store).await;

        // Before reading the state, so that it has the result of every finished drill.
        running.retain(|(_, task)| !task.is_finished());
        for target in store.view().state.due_drills(store.now()) {
            let owner = Owner::from(&target.release.app.tenant);
            if DRILLS.admit(&owner, running.iter().map(|(owner, _)| owner)).is_ok() {
                let (store, driller) = (store.clone(), driller.clone());
                let task = background::spawn(async move {
                    let drill = driller.drill(&target).await;
                    record(&*store, AUTHOR, &target, &drill).await;
                });
                running.push((owner, AbortOnDropHandle::new(task)));
            }
        }
    }
}

async fn drop_stale_records(store: &dyn Store) {
    let mut removals = store.view().state.plan_drill_cleanup();
    removals.truncate(REMOVALS_PER_COMMAND);
    if !removals.is_empty()
        && let Err(error) = store.propose(AUTHOR, Action::ChangeSettings(removals)).await
    {
        tracing::debug!(%error, "could not drop the results of old drills");
    }
}
