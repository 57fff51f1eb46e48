//! The NodeDisks service: a server measures another node's disk or moves its volumes, and a worker asks
//! which images it must keep.

use super::agents::node_of;
use crate::host::Host;
use crate::{Api, Fault};
use nodectl_proto::v1;
use nodectl_proto::v1::node_disks_server::NodeDisksServer;
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub(crate) struct NodeDisks {
    host: Arc<dyn Host>,
    /// `None` on a worker.
    api: Option<Api>,
}

impl NodeDisks {
    pub(crate) fn server(host: Arc<dyn Host>, api: Option<Api>) -> NodeDisksServer<Self> {
        NodeDisksServer::new(Self { host, api })
    }
}

#[nodectl_macros::async_impl]
impl v1::node_disks_server::NodeDisks for NodeDisks {
    async fn measure(&self, _: Request<v1::DiskRequest>) -> Result<Response<v1::DiskReport>, Status> {
        Ok(Response::new(self.host.node(None).measure_disk().await.map_err(Fault::from)?))
    }

    async fn copy_volume(
        &self,
        request: Request<v1::VolumeCopyRequest>,
    ) -> Result<Response<v1::VolumeCopyReply>, Status> {
        Ok(Response::new(self.host.node(None).copy_volume(request.into_inner()).await.map_err(Fault::from)?))
    }

    async fn release_images(
        &self,
        request: Request<v1::ReleaseImagesRequest>,
    ) -> Result<Response<v1::ReleaseImagesReply>, Status> {
        let api = self.api.as_ref().ok_or_else(|| Status::unavailable("this node is not a server"))?;
        let node = node_of(&request)?;
        let state = api.view(false).await?.state;

        let mut images = state.evictable_images(api.store.now());
        images.retain(|image| state.holders_of(image).any(|holder| holder.id == node));
        for action in state.plan_image_eviction(node, &images) {
            api.store.propose("node", action).await.map_err(Fault::from)?;
        }

        let keep = api.view(false).await?.state.images_to_keep_under_pressure(node);
        Ok(Response::new(v1::ReleaseImagesReply {
            keep_images: keep.iter().map(ToString::to_string).collect(),
        }))
    }
}
