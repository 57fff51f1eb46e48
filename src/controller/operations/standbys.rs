//! The leader's loop for standbys. `operations::standby` decides, and the [`Performer`] reaches the nodes.

use super::{Performer, effects};
use crate::fault::Fault;
use crate::store::Store;
use nodectl_base::{background, clock};
use nodectl_model::ClusterState;
use nodectl_operations::Driver;
use nodectl_operations::standby::{self, Due};
use nodectl_operations::start::CONTROLLER;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

struct Task {
    is_round: bool,
    handle: AbortOnDropHandle<()>,
}

pub(crate) async fn run(store: Arc<dyn Store>, performer: Arc<dyn Performer>) {
    let mut tasks: BTreeMap<u64, Task> = BTreeMap::new();
    let mut planned_index = 0;
    loop {
        clock::tick(POLL_INTERVAL).await;
        tasks.retain(|_, task| !task.handle.is_finished());
        let view = store.shared_view();

        for standby in view.state.volume_standbys() {
            let step = standby::due(&view.state, &standby, store.now());
            let is_round = step == Some(Due::Round);
            // A round that waits for a dead node must not delay the failover.
            if !is_round && tasks.get(&standby.id).is_some_and(|task| task.is_round) {
                tasks.remove(&standby.id);
            }
            if step.is_some() {
                tasks.entry(standby.id).or_insert_with(|| {
                    let work = drive(store.clone(), performer.clone(), standby.id);
                    Task { is_round, handle: AbortOnDropHandle::new(background::spawn(work)) }
                });
            }
        }

        if view.state.index != planned_index {
            match create(&*store, &view.state).await {
                Ok(()) => planned_index = view.state.index,
                Err(error) => tracing::warn!(%error, "could not create a standby; retrying"),
            }
        }
    }
}

async fn create(store: &dyn Store, state: &ClusterState) -> Result<(), Fault> {
    let id = clock::random_u64();
    let Some(action) = standby::create(state, id) else { return Ok(()) };
    tracing::info!(standby = id, "creating a standby");
    store.propose(CONTROLLER, action).await?;
    Ok(())
}

async fn drive(store: Arc<dyn Store>, performer: Arc<dyn Performer>, id: u64) {
    if let Err(error) = take_step(&*store, &*performer, id).await {
        tracing::warn!(standby = id, %error, "could not advance a standby; retrying");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn take_step(store: &dyn Store, performer: &dyn Performer, id: u64) -> Result<(), Fault> {
    let state = store.read().await?.state;
    let driver = Driver::for_standby(state, id, store.now());
    effects::run(store, performer, driver, store.leader().term).await
}
