//! The Projects service: deploys a template of `catalogs.rs`, or the text of a Compose file, through `run.rs`.

mod catalogs;
mod compare;
mod passwords;
mod prepare;
pub(crate) mod record;
mod removal;
mod run;

use super::git::PushGate;
use crate::git::Push;
use crate::{Api, Fault, auth};
use nodectl_base::fair_queue::{FairQueue, Limits, Owner};
use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use nodectl_model::operation::{Operation, Plan};
use nodectl_project::compose::template;
use nodectl_proto::raw::PLAN_KEY;
use nodectl_proto::v1;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A Compose file may expand to 64 MiB while it is read.
static READERS: LazyLock<FairQueue> =
    LazyLock::new(|| FairQueue::new(Limits { per_tenant: 1, total: 2, reserve: 0 }));

/// A request, with what the cluster knows about its project.
struct Prepared {
    key: AppKey,
    request: template::Request,
    summary: v1::ProjectSummary,
    /// The record has a new seed.
    is_new: bool,
    state: ClusterState,
}

#[nodectl_macros::async_impl]
impl v1::projects_server::Projects for PushGate {
    type DeployStream = ReceiverStream<Result<v1::DeployProjectOutput, Status>>;

    async fn inspect(
        &self,
        request: Request<v1::DeployProjectRequest>,
    ) -> Result<Response<v1::ProjectSummary>, Status> {
        Ok(Response::new(self.api.prepare_project(request.get_ref()).await?.summary))
    }

    async fn deploy(
        &self,
        request: Request<v1::DeployProjectRequest>,
    ) -> Result<Response<Self::DeployStream>, Status> {
        let is_confirmed = request.metadata().contains_key(PLAN_KEY);
        let message = request.into_inner();
        let prepared = self.prepare(&message).await?;
        // The plan would no longer hold after the wait for it.
        if let Some(earlier) = prepared.running_deploy().filter(|_| is_confirmed && !message.force) {
            return Err(Fault::from(earlier.refusal()).into());
        }

        let slot = run::Slot::take(&prepared.key, run::Purpose::Deploy)?;
        let push = self.push_as_caller(&prepared.key)?;

        // A slow reader holds up the deploy's output, as in a push.
        let (output, chunks) = mpsc::channel(16);
        let api = self.api.clone();
        tokio::spawn(auth::inherit(async move {
            let project = push.app.qualified();
            tracing::info!(project, template = prepared.request.record.template, "deploying a project");
            let work = Box::pin(api.deploy_project(prepared, push, &message, &output));
            let stopped = Err(Fault::Unavailable("the server is stopping; deploy again to continue".into()));
            let result = api.stopping.run_until_cancelled(work).await.unwrap_or(stopped);

            drop(slot);
            tracing::info!(project, is_ok = result.is_ok(), "the deploy of a project has ended");
            if let Err(fault) = result {
                let _ = output.send(Err(fault.into())).await;
            }
        }));
        Ok(Response::new(ReceiverStream::new(chunks)))
    }
}

impl PushGate {
    /// Deploys a project from its record with the caller's rights, and discards the output.
    pub(crate) async fn deploy_record(&self, project: &AppKey) -> Result<(), Fault> {
        let message =
            v1::DeployProjectRequest { project: project.app.to_string(), yes: true, ..Default::default() };
        let prepared = self.prepare(&message).await?;
        let _slot = run::Slot::take(&prepared.key, run::Purpose::Deploy)?;
        let push = self.push_as_caller(&prepared.key)?;
        let (output, _) = mpsc::channel(1);
        self.api.deploy_project(prepared, push, &message, &output).await
    }

    /// Runs the deploy as far as its request to the leader, and returns the dry run of that.
    pub(crate) async fn dry_run(&self, message: &v1::DeployProjectRequest) -> Result<v1::DryRun, Fault> {
        let message = v1::DeployProjectRequest { dry_run: false, json: false, ..message.clone() };
        let Prepared { key, request, .. } = self.prepare(&message).await?;
        let _slot = run::Slot::take(&key, run::Purpose::DryRun)?;
        run::dry_run(self.push_as_caller(&key)?, request, &message).await
    }

    async fn prepare(&self, message: &v1::DeployProjectRequest) -> Result<Prepared, Fault> {
        self.api.prepare_project(message).await?.unless_refused()
    }

    fn push_as_caller(&self, project: &AppKey) -> Result<Push, Fault> {
        let call = auth::current().ok_or_else(|| Fault::Internal("the caller is unknown".into()))?;
        Ok(self.push_for(auth::Call::clone(&call), project.clone()))
    }
}

impl Api {
    async fn deploy_project(
        &self,
        mut prepared: Prepared,
        push: Push,
        message: &v1::DeployProjectRequest,
        output: &run::Output,
    ) -> Result<(), Fault> {
        // An earlier deploy replaces the record at its end, and this one must build on that.
        while let Some(earlier) = prepared.running_deploy().filter(|_| !message.dry_run && !message.force) {
            let id = earlier.id;
            let data =
                format!("waiting for operation {id}, an earlier deploy of {}\n", prepared.key.app).into();
            let _ = output
                .send(Ok(v1::DeployProjectOutput { data, is_diagnostic: true, warnings: Vec::new() }))
                .await;
            while self.view(false).await?.state.operation(&id).is_some_and(|it| it.is_advancing()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            prepared = self.prepare_project(message).await?.unless_refused()?;
        }

        let Prepared { key, mut request, is_new, state, .. } = prepared;
        if is_new && !message.dry_run {
            // This fails if another deploy has stored its own seed meanwhile.
            self.store_record(&state, &key, &request.record).await?;
            request.read_at_index = self.view(false).await?.state.index;
        }
        drop(state);
        run::deploy(push, request, message, output).await
    }
}

impl Prepared {
    fn unless_refused(self) -> Result<Self, Fault> {
        if self.summary.refusals.is_empty() {
            return Ok(self);
        }
        let reasons = self.summary.refusals.join("\n");
        Err(Fault::Invalid(format!("project {} cannot be deployed:\n{reasons}", self.key.app)))
    }

    fn running_deploy(&self) -> Option<Operation> {
        self.state.active_operations().find(|it| {
            matches!(&it.plan, Plan::ProjectRollout(plan) if plan.name == self.key.app.as_str())
                && it.tenant.as_ref() == Some(&self.key.tenant)
                && it.is_advancing()
        })
    }
}

fn to_json(value: &impl serde::Serialize) -> Result<Vec<u8>, Fault> {
    serde_json::to_vec(value).map_err(|error| Fault::Internal(error.to_string()))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Fault> {
    let owner = crate::auth::current().map_or_else(|| Owner::named(""), |call| (&call.tenant).into());
    let permit = READERS.acquire(owner).await;
    nodectl_base::background::blocking(move || Ok((work(), permit).0), Fault::Internal).await
}
