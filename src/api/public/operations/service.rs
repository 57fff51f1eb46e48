//! The Operations service.

use super::show;
use crate::public::dry_runs::forecast;
use crate::public::scope::Scope;
use crate::stream::{Reply, stopped};
use crate::{Api, Fault, Watch, auth};
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::operation::{ACTIVE, Cancellation, Operation, Plan};
use nodectl_operations::transitions;
use nodectl_proto::v1;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Lets a client tell a long step from a server that has lost power.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);

#[nodectl_macros::async_impl]
impl v1::operations_server::Operations for Api {
    type WatchStream = Reply<v1::Operation>;

    async fn list(
        &self,
        request: Request<v1::ListOperationsRequest>,
    ) -> Result<Response<v1::ListOperationsReply>, Status> {
        let request = request.into_inner();
        let scope = Scope::of(&request.tenant)?;
        let all = self.view(request.stale).await?.state.operations();
        let operations =
            all.iter().filter(|operation| is_visible(&scope, operation)).map(show::summary).collect();
        Ok(Response::new(v1::ListOperationsReply { operations, tenant: scope.tenant.to_string() }))
    }

    async fn get(&self, request: Request<v1::OperationRequest>) -> Result<Response<v1::Operation>, Status> {
        let request = request.into_inner();
        let scope = Scope::of(&request.tenant)?;
        let state = self.view(false).await?.state;
        Ok(Response::new(self.operation_to_wire(&state, &find(&state, &scope, &request.id)?)))
    }

    async fn watch(
        &self,
        request: Request<v1::OperationRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        let scope = Scope::of(&request.tenant)?;
        let operation = find(&self.view(false).await?.state, &scope, &request.id)?;
        let watcher = Watcher { api: self.clone(), changes: self.store.watch(), operation, has_sent: false };
        Ok(Response::new(self.until_stopped(futures_util::stream::try_unfold(watcher, Watcher::next))))
    }

    async fn cancel(
        &self,
        request: Request<v1::CancelOperationRequest>,
    ) -> Result<Response<v1::Operation>, Status> {
        let request = request.into_inner();
        let (state, mut operation) = self.operation_to_change(&request.tenant, &request.id).await?;
        let cancellation = Cancellation { by: self.by(), abandons: request.abandon };
        let changes = transitions::cancel(&state, &mut operation, cancellation, self.store.now())
            .map_err(Fault::from)?;

        let Operation { id, plan, .. } = &operation;
        let effect = match request.abandon {
            true => "ends as it is, and nothing is undone",
            false => "is undone; rollouts and restarts that have started still finish",
        };
        forecast::add_effects([format!("Operation {id} ({} of {}) {effect}.", plan.kind(), plan.subject())]);

        self.store.propose(&self.by(), Action::ChangeSettings(changes)).await.map_err(Fault::from)?;
        Ok(Response::new(self.operation_to_wire(&state, &operation)))
    }

    async fn resume(
        &self,
        request: Request<v1::OperationRequest>,
    ) -> Result<Response<v1::Operation>, Status> {
        let request = request.into_inner();
        let (state, operation) = self.operation_to_change(&request.tenant, &request.id).await?;
        Ok(Response::new(self.resume_operation(&state, operation).await?))
    }
}

impl Api {
    pub(super) async fn operation_to_change(
        &self,
        tenant: &str,
        id: &str,
    ) -> Result<(ClusterState, Operation), Fault> {
        let scope = Scope::of(tenant)?;
        let state = self.view(false).await?.state;
        let operation = find(&state, &scope, id)?;
        if !auth::current().is_some_and(|call| operation.is_allowed_for(&state, &call.rights)) {
            let role = match operation.plan {
                Plan::VolumeMove(_) => "an administrator",
                _ => "the role deployer for the whole tenant",
            };
            return Err(Fault::Denied(format!("operation {id} needs {role}")));
        }
        if operation.finished_at.is_some() {
            return Err(Fault::Conflict(format!(
                "operation {id} has ended: it is {}",
                operation.state_name()
            )));
        }
        Ok((state, operation))
    }
}

struct Watcher {
    api: Api,
    changes: Box<dyn Watch>,
    operation: Operation,
    has_sent: bool,
}

impl Watcher {
    async fn next(mut self) -> Result<Option<(v1::Operation, Self)>, Fault> {
        if self.has_sent && !self.operation.is_advancing() {
            return Ok(None);
        }
        if self.has_sent {
            tokio::time::timeout(REPEAT_INTERVAL, self.changed()).await.unwrap_or(Ok(()))?;
        }

        let state = self.api.store.view().state;
        self.operation = state.operation(&self.operation.id).ok_or_else(|| not_found(&self.operation.id))?;
        self.has_sent = true;
        Ok(Some((self.api.operation_to_wire(&state, &self.operation), self)))
    }

    async fn changed(&mut self) -> Result<(), Fault> {
        let key = self.operation.key(ACTIVE);
        loop {
            let view = self.changes.changed().await.ok_or_else(stopped)?;
            if view.state.setting_version(&key) != self.operation.version {
                return Ok(());
            }
        }
    }
}

fn find(state: &ClusterState, scope: &Scope, id: &str) -> Result<Operation, Fault> {
    state.operation(id).filter(|operation| is_visible(scope, operation)).ok_or_else(|| not_found(id))
}

fn not_found(id: &str) -> Fault {
    Fault::NotFound(format!("there is no operation {id:?}: see `nodectl operation ls`"))
}

fn is_visible(scope: &Scope, operation: &Operation) -> bool {
    match (&operation.tenant, operation.changed_database()) {
        (None, _) => auth::is_administrator(),
        (Some(_), Some(database)) => scope.shows(&database),
        (Some(_), None) => operation.apps().iter().all(|app| scope.shows(app)),
    }
}
