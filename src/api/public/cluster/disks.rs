//! The Disks service, which reports what uses a node's disk.

use super::nodes;
use crate::{Api, Fault};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::disks_server::Disks for Api {
    async fn get(&self, request: Request<v1::DiskRequest>) -> Result<Response<v1::DiskReport>, Status> {
        // A full disk may have cost the quorum, so the local view must do.
        let state = self.store.view().state;
        let node = nodes::find(&state, &request.get_ref().node)?;
        if node.status == NodeStatus::Down {
            return Err(Fault::Conflict(format!("node {} is down", node.name)).into());
        }
        Ok(Response::new(self.host.node(Some(node.id)).measure_disk().await.map_err(Fault::from)?))
    }
}
