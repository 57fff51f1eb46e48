//! The task calls of the Machine service, which every node serves with its executor.

use super::{open_log, read_log};
use crate::Fault;
use crate::stream::Reply;
use futures_util::{StreamExt, TryStreamExt};
use nodectl_agent::task::{Executor, Input, Runner};
use nodectl_proto::v1;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

#[derive(Clone)]
pub(crate) struct NodeTasks {
    executor: Option<Executor>,
}

impl NodeTasks {
    pub(crate) fn new(runner: Option<Arc<Runner>>, stopping: &CancellationToken) -> Self {
        Self { executor: runner.map(|runner| Executor::new(runner, stopping.clone())) }
    }

    pub(crate) async fn accept_task(
        &self,
        mut inputs: Streaming<v1::DelegatedInput>,
    ) -> Result<Reply<v1::TaskEvent>, Status> {
        let task = inputs.message().await?.and_then(|message| message.start);
        let task = task.ok_or_else(|| Fault::Invalid("the first message must describe the task".into()))?;
        let inputs = tokio_stream::StreamExt::map_while(inputs, Result::ok).fuse();
        let input =
            inputs.filter_map(|message| std::future::ready(message.input.and_then(|exec| exec.input)));
        Ok(self.execute_task(task, input.boxed())?)
    }

    pub(super) fn execute_task(
        &self,
        task: v1::DelegatedTask,
        input: Input,
    ) -> Result<Reply<v1::TaskEvent>, Fault> {
        Ok(self
            .executor()?
            .execute(task, input)
            .map(|event| Ok(v1::TaskEvent { event: Some(event) }))
            .boxed())
    }

    pub(crate) async fn read_task_log(
        &self,
        request: v1::TaskRequest,
    ) -> Result<Reply<v1::TaskEvent>, Fault> {
        let executor = self.executor()?.clone();
        let path = executor.log_path(&request.id).ok_or_else(|| Fault::Invalid("invalid task id".into()))?;
        let file = open_log(path, &request.id).await?;
        let may_grow = move || request.follow && executor.is_running(&request.id);
        Ok(read_log(file, may_grow).map_err(Status::from).boxed())
    }

    pub(crate) async fn try_release(
        &self,
        request: v1::TryReleaseRequest,
    ) -> Result<v1::TryReleaseReply, Fault> {
        self.executor()?.try_release(request).await.map_err(|failure| Fault::Invalid(failure.0))
    }

    pub(crate) async fn sweep(&self, request: v1::SweepTasksRequest) -> Result<v1::SweepTasksReply, Fault> {
        let executor = self.executor()?.clone();
        let reply = tokio::task::spawn_blocking(move || executor.sweep(request)).await;
        reply.map_err(|error| Fault::Internal(error.to_string()))
    }

    fn executor(&self) -> Result<&Executor, Fault> {
        self.executor.as_ref().ok_or_else(|| Fault::Conflict("this node cannot run tasks".into()))
    }
}
