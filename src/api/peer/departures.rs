//! The Departures service: a worker's calls when it stops or leaves. Each concerns only the caller's own node.

use super::agents::node_of;
use super::identity::{check_session, member, session_of};
use crate::{Api, Fault};
use nodectl_controller::nodes::handover::hand_over;
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::operation::{Author, NodeLeave, Plan};
use nodectl_model::tenant::credential::Credential;
use nodectl_model::tenant::rights::Rights;
use nodectl_operations::node_leave;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::departures_server::Departures for Api {
    async fn hand_over(
        &self,
        request: Request<v1::HandOverRequest>,
    ) -> Result<Response<v1::HandOverReply>, Status> {
        let node = self.departing_node(&request)?;
        let reply = hand_over(&*self.store, node, request.get_ref().may_leave).await.map_err(Fault::from)?;
        Ok(Response::new(reply))
    }

    async fn dispose(&self, request: Request<v1::Nothing>) -> Result<Response<v1::Nothing>, Status> {
        let node = self.departing_node(&request)?;
        self.store
            .propose("node", Action::Maintain(Maintenance::DisposeOf { node }))
            .await
            .map_err(Fault::from)?;
        Ok(Response::new(v1::Nothing {}))
    }

    async fn leave(&self, request: Request<v1::OwnLeaveRequest>) -> Result<Response<v1::Operation>, Status> {
        let id = self.departing_node(&request)?;
        let v1::OwnLeaveRequest { force, operation_id, accepted_findings } = request.into_inner();
        let state = self.view(false).await?.state;

        if !operation_id.is_empty() {
            let own = state
                .operation(&operation_id)
                .filter(|it| matches!(&it.plan, Plan::NodeLeave(leave) if leave.node == id));
            let own =
                own.ok_or_else(|| Fault::NotFound(format!("this node has no operation {operation_id:?}")))?;
            return Ok(Response::new(self.operation_to_wire(&state, &own)));
        }

        let node = member(&state, id)?;
        // The steps run with these rights, and the plan confines them to the caller's own leave.
        let author = Author {
            name: format!("node {}", node.name),
            credential: Credential::Local,
            rights: Rights::Administrator,
        };
        let plan = Plan::NodeLeave(NodeLeave {
            accepted: accepted_findings,
            ..node_leave::plan(&state, node, force)
        });
        Ok(Response::new(self.start_operation_as(&author, None, plan, &[]).await?))
    }
}

impl Api {
    /// The caller, unless it is a clone, whose stop must not affect the node that holds the identity.
    fn departing_node<T>(&self, request: &Request<T>) -> Result<NodeId, Fault> {
        let node = node_of(request)?;
        check_session(&self.store.shared_view().state, node, session_of(request))?;
        Ok(node)
    }
}
