//! Refuses changes to the apps of a project that is stopped for a restore or a backup. The restore would overwrite
//! them, and an app that starts would write to volumes that are being copied.
//!
//! Every proposal of the API passes through [`GuardedStore`].

use super::{holds_its_subject, show};
use crate::{Leader, Store, StoreError, Watch};
use nodectl_model::ClusterState;
use nodectl_model::command::{Action, Rejection, Reply};
use nodectl_model::ids::{AppKey, RaftId};
use nodectl_model::operation::{Operation, Plan, Step};
use nodectl_model::time::Timestamp;
use nodectl_raft::View;
use std::sync::Arc;

pub(crate) struct GuardedStore(pub Arc<dyn Store>);

pub(crate) fn check_action(state: &ClusterState, action: &Action) -> Result<(), Rejection> {
    match action {
        Action::Deploy { app, .. }
        | Action::Rollback { app, .. }
        | Action::Scale { app, .. }
        | Action::ResumeAutoscaling { app, .. }
        | Action::SetStopped { app, stopped: false }
        | Action::RemoveApp { app, .. }
        | Action::RenameApp { app, .. }
        | Action::SetTraffic { app, .. }
        | Action::GiveSecret { app, .. } => check_app(state, app),
        Action::SetConfig { key, .. } => key.app().map_or(Ok(()), |app| check_app(state, &app)),
        Action::Transaction { steps, .. } | Action::ChangeDatabase { steps, .. } => {
            steps.iter().try_for_each(|step| check_action(state, step))
        }
        _ => Ok(()),
    }
}

pub(crate) fn check_app(state: &ClusterState, app: &AppKey) -> Result<(), Rejection> {
    match state.operation_on_app(app).filter(needs_apps_stopped).filter(holds_its_subject) {
        Some(operation) => {
            Err(Rejection::Conflict(format!("nothing was changed, because {}", show::sentence(&operation))))
        }
        None => Ok(()),
    }
}

/// Once the services start, the data is complete, and one of them may need a fix.
fn needs_apps_stopped(operation: &Operation) -> bool {
    let Plan::ProjectData(plan) = &operation.plan else { return false };
    let is_starting = matches!(operation.step(), Some(Step::StartServices | Step::DeployServices));
    (plan.is_restore || !plan.stopped.is_empty()) && !is_starting
}

#[tonic::async_trait]
impl Store for GuardedStore {
    async fn propose(&self, by: &str, action: Action) -> Result<Reply, StoreError> {
        check_action(&self.0.shared_view().state, &action)?;
        self.0.propose(by, action).await
    }

    fn view(&self) -> View {
        self.0.view()
    }

    fn shared_view(&self) -> Arc<View> {
        self.0.shared_view()
    }

    async fn read(&self) -> Result<View, StoreError> {
        self.0.read().await
    }

    fn watch(&self) -> Box<dyn Watch> {
        self.0.watch()
    }

    fn leader(&self) -> Leader {
        self.0.leader()
    }

    fn voters(&self) -> Vec<RaftId> {
        self.0.voters()
    }

    fn awaits_vote(&self) -> bool {
        self.0.awaits_vote()
    }

    async fn lost_quorum(&self) -> Option<Vec<RaftId>> {
        self.0.lost_quorum().await
    }

    fn now(&self) -> Timestamp {
        self.0.now()
    }
}
