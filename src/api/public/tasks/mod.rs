//! The Tasks service. Any server accepts a call and forwards it to the server that runs the task.
//!
//! `prepare.rs` validates a request, and `start.rs` places, runs and records the task. Workers and
//! jobs use an executor instead: `delegate.rs` calls it, `machine.rs` serves it, and `executors.rs`
//! offers it to `controller::jobs`.
//!
//! The server that receives a call authorizes it. A forwarded call names its tenant and, if it is
//! not about an existing task, carries the caller's grant.

mod app_secrets;
mod buildpack;
mod delegate;
mod executors;
mod inputs;
pub mod machine;
mod plan_build;
mod prepare;
mod reservation;
mod revert_trial;
mod start;
mod volumes;

use crate::public::dry_runs::forecast;
use crate::public::images::ImageScope;
use crate::public::logs::Redactor;
use crate::public::workloads::target;
use crate::stream::Reply;
use crate::{Api, CALLER, Fault, tenant};
use futures_util::{Stream, StreamExt, stream};
use nodectl_agent::task::Runner;
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, AppName, NodeId, TenantName};
use nodectl_model::task::job::RunTask;
use nodectl_model::task::{Kind, State, Task};
use nodectl_model::tenant::rights::{self, Grant, Rights};
use nodectl_pki::Role;
use nodectl_pki::mesh::Caller;
use nodectl_proto::v1::tasks_client::TasksClient;
use nodectl_proto::v1::{self, task_event::Event};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

const LOG_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[nodectl_macros::async_impl]
impl v1::tasks_server::Tasks for Api {
    type StartStream = Reply<v1::TaskEvent>;
    type LogsStream = Reply<v1::TaskEvent>;

    async fn start(
        &self,
        request: Request<Streaming<v1::TaskInput>>,
    ) -> Result<Response<Self::StartStream>, Status> {
        self.start_task(request.into_inner().boxed()).await.map(Response::new)
    }

    async fn find_build(
        &self,
        request: Request<v1::FindBuildRequest>,
    ) -> Result<Response<v1::FindBuildReply>, Status> {
        let request = request.into_inner();
        let key = AppKey { tenant: tenant(&request.tenant)?, app: target::app_name(&request.app)? };
        crate::auth::check_app(&key)?;

        let state = self.view(false).await?.state;
        let mut plan_obstacle = None;
        if let Some(spec) = request.build.as_ref().filter(|spec| spec.is_plan) {
            plan_obstacle =
                Some(Box::pin(self.find_plan_obstacle(&state, &key, spec)).await?.unwrap_or_default());
        }
        let image = Box::pin(self.find_running_build(&state, key, request)).await?;
        let image = image.map(|it| it.to_string()).unwrap_or_default();
        Ok(Response::new(v1::FindBuildReply { image, plan_obstacle }))
    }

    async fn list(
        &self,
        request: Request<v1::ListTasksRequest>,
    ) -> Result<Response<v1::ListTasksReply>, Status> {
        let filter = request.into_inner();
        let scope = ImageScope::of_request(&filter.tenant)?;

        let state = self.view(false).await?.state;
        let matches = |task: &&Task| {
            is_within(task, &scope)
                && ["", task.kind.name()].contains(&filter.kind.as_str())
                && ["", &task.owner].contains(&filter.owner.as_str())
        };
        let tasks = state.tasks().iter().filter(matches).map(|task| view(&state, task)).collect();
        Ok(Response::new(v1::ListTasksReply { tasks }))
    }

    async fn logs(&self, request: Request<v1::TaskRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let request = request.into_inner();
        let task = self.find_task(&request).await?;
        let events = self.task_output(&task, request).await?;

        // The owner of a build may be no app.
        let app = TenantName::new(&task.tenant).ok().zip(AppName::new(&task.owner).ok());
        let redactor = app.and_then(|(tenant, app)| Redactor::for_viewer(self, &AppKey { tenant, app }));
        Ok(Response::new(match redactor {
            Some(redactor) => redactor.hide_in_task(events),
            None => events,
        }))
    }

    async fn cancel(
        &self,
        request: Request<v1::TaskRequest>,
    ) -> Result<Response<v1::CancelTaskReply>, Status> {
        let mut request = request.into_inner();
        let task = self.find_task(&request).await?;
        request.tenant.clone_from(&task.tenant);
        if task.state != State::Running {
            return Err(Fault::Conflict(format!(
                "task {} has already ended ({})",
                task.id,
                task.state.name()
            ))
            .into());
        }
        if task.kind == Kind::Job {
            let hint = format!("task {} belongs to a job; stop its run with `nodectl job stop`", task.id);
            return Err(Fault::Conflict(hint).into());
        }

        if self.is_dry_run {
            let Task { id, kind, owner, .. } = &task;
            forecast::add_effects([format!("Task {id}, a {} of {owner}, is cancelled.", kind.name())]);
        } else if task.is_delegated {
            self.sweep_node(
                task.node(),
                v1::SweepTasksRequest { cancel: vec![task.id], ..Default::default() },
            )
            .await?;
        } else if let Some(mut peer) = self.task_peer(task.node()) {
            peer.cancel(request).await.map_err(|status| self.peer_error(task.node(), &status))?;
        } else if let Some(session) = self.task_runner()?.session(&task.id) {
            session.cancel.cancel();
        }

        Ok(Response::new(v1::CancelTaskReply {}))
    }

    async fn prune_cache(
        &self,
        request: Request<v1::PruneCacheRequest>,
    ) -> Result<Response<v1::PruneCacheReply>, Status> {
        let mut request = request.into_inner();
        let v1::PruneCacheRequest { tenant, forwarded_grant, more_forwarded_grants } = &mut request;
        let scope = authorize_and_annotate(tenant, forwarded_grant, more_forwarded_grants)?;
        let state = self.store.view().state;
        let mut reply = v1::PruneCacheReply::default();
        for namespace in scope.prunable_namespaces(&state) {
            let pruned = self.task_runner()?.prune_cache(namespace).await;
            reply.freed_bytes += pruned.map_err(|error| Fault::Internal(error.0))?;
        }

        let servers: Vec<_> =
            state.nodes.values().filter(|node| node.raft_id.is_some()).map(|node| node.id).collect();
        for node in servers {
            let Some(mut peer) = self.task_peer(node) else { continue };
            match peer.prune_cache(request.clone()).await {
                Ok(pruned) => reply.freed_bytes += pruned.get_ref().freed_bytes,
                Err(status) => reply.missed.push(self.peer_error(node, &status).message().to_owned()),
            }
        }

        Ok(Response::new(reply))
    }
}

impl Api {
    async fn task_output(
        &self,
        task: &Task,
        mut request: v1::TaskRequest,
    ) -> Result<Reply<v1::TaskEvent>, Status> {
        request.tenant.clone_from(&task.tenant);
        if task.is_delegated {
            return self.delegated_log(task.node(), request).await;
        }
        if let Some(mut peer) = self.task_peer(task.node()) {
            let response =
                peer.logs(request).await.map_err(|status| self.peer_error(task.node(), &status))?;
            return Ok(response.into_inner().boxed());
        }

        let runner = self.task_runner()?;
        let file = open_log(runner.log_path(&task.id), &task.id).await?;
        let id = task.id.clone();
        let may_grow = move || request.follow && runner.session(&id).is_some();
        Ok(self.until_stopped(read_log(file, may_grow)))
    }

    pub(crate) fn task_runner(&self) -> Result<Arc<Runner>, Fault> {
        self.tasks.clone().ok_or_else(|| Fault::Conflict("this node cannot run tasks".into()))
    }

    async fn find_task(&self, request: &v1::TaskRequest) -> Result<Task, Fault> {
        let scope = ImageScope::of_request(&request.tenant)?;
        let state = self.view_of_here().await?.state;
        let of_job = || {
            let (job, task) = state.job_task(&request.id)?;
            let (tenant, RunTask { id, node, state, .. }) = (job.app.tenant.to_string(), task);
            let owner = job.app.app.to_string();
            Some(Task {
                id,
                tenant,
                owner,
                kind: Kind::Job,
                node,
                is_delegated: true,
                state,
                ..Task::default()
            })
        };

        let task = state.task(&request.id).or_else(of_job).filter(|task| is_within(task, &scope));
        task.ok_or_else(|| {
            Fault::NotFound(format!("task {:?} not found; see `nodectl job task ls`", request.id))
        })
    }

    /// A client for `node`, or `None` if the call is to be handled here. No call is forwarded twice.
    fn task_peer(&self, node: NodeId) -> Option<TasksClient<Channel>> {
        let dialer = self.dialer.as_ref().filter(|_| self.node != Some(node) && !is_forwarded())?;
        Some(TasksClient::new(dialer.channel(node)))
    }

    fn peer_error(&self, node: NodeId, status: &Status) -> Status {
        let name = node_name(&self.store.view().state, node);
        match std::error::Error::source(status) {
            Some(_) => Status::unavailable(format!("node {name} is unreachable: {}", status.message())),
            None => Status::new(status.code(), format!("node {name}: {}", status.message())),
        }
    }
}

fn is_within(task: &Task, scope: &ImageScope) -> bool {
    task.tenant == scope.tenant.as_str() && scope.owns(&task.owner)
}

/// Returns the scope of the original caller, and sets the fields of its request for forwarding.
fn authorize_and_annotate(
    name: &mut String,
    grant: &mut Option<v1::Grant>,
    more_grants: &mut Vec<v1::Grant>,
) -> Result<ImageScope, Fault> {
    let scope = if is_forwarded() {
        let grants: Result<Vec<Grant>, _> =
            grant.iter().chain(&*more_grants).cloned().map(Grant::try_from).collect();
        let grants = grants.map_err(|error| Fault::Invalid(error.to_string()))?;
        ImageScope::new(tenant(name)?, &Rights::of_grants(grants), rights::Role::Deployer)
    } else {
        ImageScope::of_request(name)?
    };

    // Another server would take no grants for those of an administrator.
    if scope.apps().is_some_and(|apps| apps.is_empty()) {
        return Err(Fault::Denied(format!("you may deploy no app of tenant {}", scope.tenant)));
    }

    let mut grants = scope.to_grants().into_iter().map(|grant| v1::Grant::from(&grant));
    *name = scope.tenant.to_string();
    *grant = grants.next();
    *more_grants = grants.collect();
    Ok(scope)
}

fn is_forwarded() -> bool {
    CALLER.try_with(Caller::identity).ok().flatten().is_some_and(|caller| caller.role == Role::Server)
}

async fn open_log(path: std::path::PathBuf, id: &str) -> Result<tokio::fs::File, Fault> {
    let file = tokio::fs::File::open(path).await;
    file.map_err(|error| Fault::NotFound(format!("could not open the log of task {id}: {error}")))
}

fn read_log(
    file: tokio::fs::File,
    may_grow: impl Fn() -> bool,
) -> impl Stream<Item = Result<v1::TaskEvent, Fault>> {
    stream::try_unfold((file, may_grow), |(mut file, may_grow)| async move {
        let mut data = bytes::BytesMut::with_capacity(64 << 10);
        loop {
            // Checked before the read, so that the last output of the task is not missed.
            let is_final = !may_grow();
            match file.read_buf(&mut data).await.map_err(|error| Fault::Internal(error.to_string()))? {
                0 if is_final => return Ok(None),
                0 => tokio::time::sleep(LOG_POLL_INTERVAL).await,
                _ => {
                    return Ok(Some((
                        v1::TaskEvent { event: Some(Event::Stdout(data.freeze())) },
                        (file, may_grow),
                    )));
                }
            }
        }
    })
}

pub(super) fn node_name(state: &ClusterState, node: NodeId) -> String {
    state.nodes.get(&node).map_or_else(|| "(removed)".to_owned(), |node| node.name.to_string())
}

pub(super) fn view(state: &ClusterState, task: &Task) -> v1::Task {
    let task = task.clone();
    v1::Task {
        volumes: task.volumes.clone(),
        state: task.observed_state(state).name().into(),
        node: node_name(state, task.node()),
        id: task.id,
        kind: task.kind.name().into(),
        owner: task.owner,
        image: task.image,
        command: task.command,
        revision: task.revision,
        created_by: task.created_by,
        created_at_ms: task.created_at_ms,
        finished_at_ms: task.finished_at_ms,
        exit_status: task.exit_status,
        message: task.message,
        attempts: task.attempts,
        known_files: None,
    }
}
