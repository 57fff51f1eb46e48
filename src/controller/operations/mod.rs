//! The leader's loop for stored operations. Each has a task, which performs the effects that its [`Driver`] requests.

mod drains;
mod effects;
pub(crate) mod standbys;

use crate::fault::Fault;
use crate::store::{Store, holds};
use nodectl_base::background;
use nodectl_base::rest;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_operations::{Driver, Leader, Reply, Request};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[tonic::async_trait]
pub trait Performer: Send + Sync + 'static {
    /// The id of this server's node.
    fn node_id(&self) -> Option<NodeId>;
    /// Performs an effect that needs more than the store, with the rights of the operation's author.
    async fn perform(&self, request: Box<Request>) -> Result<Reply, Fault>;
    /// Records the scheduled backups of projects' volumes as backups of the projects. Never returns.
    async fn record_project_backups(&self);
}

pub(crate) async fn run(store: Arc<dyn Store>, performer: Arc<dyn Performer>, term: u64) {
    let mut tasks: BTreeMap<String, AbortOnDropHandle<()>> = BTreeMap::new();
    let mut expired_at = Instant::now();
    let mut drains_idle_at = None;
    let recorder = performer.clone();
    let _recording =
        AbortOnDropHandle::new(background::spawn(async move { recorder.record_project_backups().await }));
    loop {
        drains::start_move(&*store, &mut drains_idle_at).await;
        tasks.retain(|_, task| !task.is_finished());
        let view = store.shared_view();
        for operation in Driver::due_operations(&view.state) {
            tasks.entry(operation.id.clone()).or_insert_with(|| {
                let task = drive(store.clone(), performer.clone(), operation.id.clone(), term);
                let task = holds::acting_for(operation.id, task);
                AbortOnDropHandle::new(background::spawn(task))
            });
        }
        drop(view);

        if expired_at.elapsed() > EXPIRY_INTERVAL {
            expired_at = Instant::now();
            expire(&*store).await;
        }
        rest::poll(POLL_INTERVAL).await;
    }
}

async fn expire(store: &dyn Store) {
    let state = store.view().state;
    let mut changes = state.expired_operations(store.now());
    changes.extend(state.forgotten_restore_points());
    if !crate::backups::is_reading_store(&state) {
        changes.extend(state.expired_project_backups(store.now().unix_ms));
    }
    if !changes.is_empty()
        && let Err(error) = store.propose("controller", Action::ChangeSettings(changes)).await
    {
        tracing::debug!(%error, "could not delete old operations");
    }
}

/// Advances one operation until it ends, is blocked or cannot be stored. The loop then starts again from its record.
async fn drive(store: Arc<dyn Store>, performer: Arc<dyn Performer>, id: String, term: u64) {
    let driven = async {
        let state = store.read().await?.state;
        let record = state.operation(&id).ok_or_else(|| Fault::NotFound("its record is gone".into()))?;
        let leader = Leader { node: performer.node_id(), term };
        let driver = Driver::for_operation(state, record, leader, store.now());
        effects::run(&*store, &*performer, driver, term).await
    };

    if let Err(error) = driven.await {
        tracing::warn!(operation = id, %error, "could not advance an operation; retrying");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
