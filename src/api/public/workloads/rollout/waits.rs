//! The Waits service: unary calls that return when a deployment or a removal has ended.

use crate::public::workloads::target;
use crate::stream::stopped;
use crate::{Api, Fault, auth, tenant};
use futures_util::{StreamExt, stream};
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use nodectl_proto::v1::apps_server::Apps;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::waits_server::Waits for Api {
    async fn for_deployment(
        &self,
        request: Request<v1::WatchDeploymentRequest>,
    ) -> Result<Response<v1::DeploymentProgress>, Status> {
        let mut updates = Apps::watch_deployment(self, request).await?.into_inner();
        loop {
            let progress = updates.next().await.ok_or_else(stopped)??;
            if progress.over {
                return Ok(Response::new(progress));
            }
        }
    }

    async fn for_removal(
        &self,
        request: Request<v1::WaitForRemovalRequest>,
    ) -> Result<Response<v1::WaitForRemovalReply>, Status> {
        let request = request.into_inner();
        let key = AppKey { tenant: tenant(&request.tenant)?, app: target::app_name(&request.app)? };
        auth::check_app(&key)?;
        if self.view(false).await?.state.app(&key).is_some_and(|app| !app.removing) {
            return Err(
                Fault::Conflict(format!("app {key} is not being removed: call Apps/Remove first")).into()
            );
        }

        let mut watch = self.store.watch();
        let removal = async move {
            // A later app of the same name is not being removed.
            while watch.changed().await.ok_or_else(stopped)?.state.app(&key).is_some_and(|app| app.removing) {
            }
            Ok(v1::WaitForRemovalReply {})
        };
        self.until_stopped(stream::once(removal)).next().await.ok_or_else(stopped)?.map(Response::new)
    }
}
