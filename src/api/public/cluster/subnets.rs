//! Lists the nodes' container subnets, and sets their pools. See `model::cluster::subnets`.

use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::subnets::{Allocation, DEFAULT_POOLS};
use nodectl_model::command::Action;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::subnets_server::Subnets for Api {
    async fn list(
        &self,
        _request: Request<v1::ListSubnetsRequest>,
    ) -> Result<Response<v1::ListSubnetsReply>, Status> {
        Ok(Response::new(to_wire(&self.view(false).await?.state)))
    }

    async fn set_pools(
        &self,
        request: Request<v1::SetSubnetPoolsRequest>,
    ) -> Result<Response<v1::ListSubnetsReply>, Status> {
        let v1::SetSubnetPoolsRequest { pools, renumber } = request.into_inner();
        let action = Action::Maintain(Maintenance::SetSubnetPools { pools, may_renumber: renumber });
        self.store.propose(&self.by(), action).await.map_err(Fault::from)?;
        Ok(Response::new(to_wire(&self.view(false).await?.state)))
    }
}

fn to_wire(state: &ClusterState) -> v1::ListSubnetsReply {
    let pools = state.subnet_pools().unwrap_or_else(|| DEFAULT_POOLS.to_vec());
    // A standalone node has no address for peers.
    let members = state.nodes.values().filter(|node| !node.hops.is_empty());
    let listed = members.filter(|node| node.health.endpoints.subnet != Allocation::Unset);
    v1::ListSubnetsReply {
        pools: pools.iter().map(ToString::to_string).collect(),
        subnets: listed
            .map(|node| (node.name.to_string(), String::from(node.health.endpoints.subnet)))
            .collect(),
    }
}
