//! The leader's loop that runs the periodic restore drills, one at a time. `model::app::drill` has the
//! schedule.

use crate::store::Store;
use nodectl_model::app::drill::{Drill, DrillTarget};
use nodectl_model::command::Action;
use std::sync::Arc;
use std::time::Duration;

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

/// Never returns; dropping it cancels the drill in progress.
pub(crate) async fn run(store: Arc<dyn Store>, driller: Arc<dyn Driller>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        drop_stale_records(&*store).await;

        let due = store.view().state.due_drills(store.now());
        if let Some(target) = due.first() {
            let drill = driller.drill(target).await;
            record(&*store, AUTHOR, target, &drill).await;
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
