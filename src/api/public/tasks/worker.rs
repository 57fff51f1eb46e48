//! The Tasks service of a worker, which only executes tasks for servers.

use super::machine::NodeTasks;
use crate::api::stream::Reply;
use crate::proto::v1;
use tonic::{Request, Response, Status, Streaming};

#[tonic::async_trait]
impl v1::tasks_server::Tasks for NodeTasks {
    type StartStream = Reply<v1::TaskEvent>;
    type LogsStream = Reply<v1::TaskEvent>;
    type RunTaskStream = Reply<v1::TaskEvent>;
    type TaskLogStream = Reply<v1::TaskEvent>;

    async fn run_task(
        &self,
        request: Request<Streaming<v1::DelegatedInput>>,
    ) -> Result<Response<Self::RunTaskStream>, Status> {
        self.accept_task(request.into_inner()).await.map(Response::new)
    }

    async fn task_log(
        &self,
        request: Request<v1::TaskRequest>,
    ) -> Result<Response<Self::TaskLogStream>, Status> {
        Ok(Response::new(self.read_task_log(request.into_inner()).await?))
    }

    async fn sweep_tasks(
        &self,
        request: Request<v1::SweepTasksRequest>,
    ) -> Result<Response<v1::SweepTasksReply>, Status> {
        Ok(Response::new(self.sweep(request.into_inner()).await?))
    }

    async fn start(
        &self,
        _: Request<Streaming<v1::TaskInput>>,
    ) -> Result<Response<Self::StartStream>, Status> {
        Err(Status::unimplemented("this node is a worker"))
    }

    async fn list(&self, _: Request<v1::ListTasksRequest>) -> Result<Response<v1::ListTasksReply>, Status> {
        Err(Status::unimplemented("this node is a worker"))
    }

    async fn logs(&self, _: Request<v1::TaskRequest>) -> Result<Response<Self::LogsStream>, Status> {
        Err(Status::unimplemented("this node is a worker"))
    }

    async fn cancel(&self, _: Request<v1::TaskRequest>) -> Result<Response<v1::CancelTaskReply>, Status> {
        Err(Status::unimplemented("this node is a worker"))
    }

    async fn prune_cache(
        &self,
        _: Request<v1::PruneCacheRequest>,
    ) -> Result<Response<v1::PruneCacheReply>, Status> {
        Err(Status::unimplemented("this node is a worker"))
    }
}
