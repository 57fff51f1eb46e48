//! The `Registry` gRPC service: pulling and saving images, and the settings of other registries.

mod logins;
mod pull;
mod resolve;
mod save;
mod tags;
pub(super) mod upstreams;

pub(crate) use nodectl_registry::blocking;
pub(crate) use pull::{PullLocks, PullPolicy, in_own_registry};

use crate::stream::Reply;
use crate::{Api, Fault, tenant};
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::registry_server::Registry for Api {
    type PullStream = Reply<v1::PullProgress>;
    type SaveStream = Reply<v1::SaveChunk>;

    async fn pull(&self, request: Request<v1::PullRequest>) -> Result<Response<Self::PullStream>, Status> {
        Ok(Response::new(self.pull_with_progress(request.into_inner())))
    }

    async fn save(&self, request: Request<v1::SaveRequest>) -> Result<Response<Self::SaveStream>, Status> {
        Ok(Response::new(self.save_images(request.into_inner()).await?))
    }

    async fn login(
        &self,
        request: Request<v1::RegistryLoginRequest>,
    ) -> Result<Response<v1::RegistryView>, Status> {
        Ok(Response::new(self.registry_login(request.into_inner()).await?))
    }

    async fn logout(
        &self,
        request: Request<v1::RegistryLogoutRequest>,
    ) -> Result<Response<v1::RegistryView>, Status> {
        Ok(Response::new(self.registry_logout(&request.get_ref().host).await?))
    }

    async fn configure(
        &self,
        request: Request<v1::ConfigureRegistryRequest>,
    ) -> Result<Response<v1::RegistryView>, Status> {
        Ok(Response::new(self.configure_registry(request.into_inner()).await?))
    }

    async fn list(
        &self,
        _: Request<v1::ListRegistriesRequest>,
    ) -> Result<Response<v1::ListRegistriesReply>, Status> {
        let tenant = tenant("")?;
        let registries = upstreams::list(&self.view(false).await?.state, &tenant);
        Ok(Response::new(v1::ListRegistriesReply { registries }))
    }
}

impl Api {
    pub(crate) fn image_store(&self) -> Result<nodectl_images::Store, Fault> {
        self.host.image_store().ok_or_else(|| Fault::Conflict("this node has no image store".into()))
    }
}
