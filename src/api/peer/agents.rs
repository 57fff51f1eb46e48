//! Handles heartbeats, registration and status reports from nodes.

use super::identity::{check_session, may_lease, must_claim, session_of};
use super::projection;
use crate::stream::Reply;
use crate::{Api, Fault};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::trash::VolumeChange;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::Session;
use nodectl_model::cluster::condition::{Kind, Observer};
use nodectl_model::command::{Action, NodeFacts, Report};
use nodectl_model::ids::NodeId;
use nodectl_model::project;
use nodectl_pki::mesh::Caller;
use nodectl_proto::convert::cluster::maintenance::{endpoints_from_wire, findings_from_wire};
use nodectl_proto::convert::trial::sums_from_wire;
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Returns the calling node. The access table admits only nodes to these methods.
pub(super) fn node_of<T>(request: &Request<T>) -> Result<NodeId, Fault> {
    let caller = request.extensions().get::<Caller>().copied();
    caller
        .as_ref()
        .and_then(Caller::identity)
        .filter(|identity| identity.role.is_node())
        .map(|identity| NodeId(identity.id))
        .ok_or_else(|| Fault::Denied("only nodes may call this method".into()))
}

#[nodectl_macros::async_impl]
impl v1::agents_server::Agents for Api {
    type ProjectStream = Reply<v1::Projection>;

    async fn project(
        &self,
        request: Request<v1::ProjectRequest>,
    ) -> Result<Response<Self::ProjectStream>, Status> {
        let node = node_of(&request)?;
        // Use a linearizable read: the local view may be stale, and a node that is told it was removed stops
        // its instances.
        let state = self.view(false).await?.state;
        check_session(&state, node, session_of(&request))?;
        if !state.nodes.contains_key(&node) {
            return Err(Fault::Denied("this node is no longer a member of the cluster".into()).into());
        }

        // The certificate authenticates the caller, so its secrets can be sealed to the key it sent.
        let key = <[u8; 32]>::try_from(&request.get_ref().sealing_key[..]).ok();
        let edge = super::edge_feed::EdgeFeed::new(request.into_inner().certificates.unwrap_or_default());
        let boxes = self.vault.clone().zip(key).map(|(vault, key)| projection::Boxes { vault, key, edge });
        let parts = projection::stream(node, self.store.watch(), self.projections.clone(), boxes);
        Ok(Response::new(self.until_stopped(parts)))
    }

    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatReply>, Status> {
        let state = self.store.view().state;
        let node = super::heartbeat_relay::origin(&state, &request)?;
        let session = session_of(&request);
        self.relay_heartbeat(&state, &request);
        let beat = request.into_inner();

        // A clone's heartbeats must not keep a dead holder up.
        if check_session(&state, node, session).is_ok() {
            self.heartbeats.record(node, beat.wall_ms);
        }

        match sums_from_wire(beat.counts) {
            Ok(sums) if sums.is_empty() => {}
            Ok(sums) => self.heartbeats.record_counts(node, sums),
            // Still accept the heartbeat: liveness matters more than the counts.
            Err(error) => tracing::debug!(%error, %node, "invalid request counts from the node's proxy"),
        }

        let leader = self.store.leader();
        let leader_node = leader
            .raft_id
            .and_then(|id| state.nodes.values().find(|node| node.raft_id == Some(id)))
            .map(|node| node.id.to_string());
        let cut_off = if leader.is_this { self.store.cut_off_servers() } else { Some(Vec::new()) };

        Ok(Response::new(v1::HeartbeatReply {
            from_leader: leader.is_this,
            must_claim: must_claim(&state, node, session),
            leader_node_id: leader_node.unwrap_or_default(),
            now_ms: (leader.is_this && self.store.is_time_known()).then(|| self.store.now().unix_ms),
            applied_index: state.index,
            lacks_quorum: cut_off.is_none(),
            cut_off_servers: cut_off.iter().flatten().map(NodeId::to_string).collect(),
        }))
    }

    async fn register(
        &self,
        request: Request<v1::RegisterRequest>,
    ) -> Result<Response<v1::RegisterReply>, Status> {
        let node = node_of(&request)?;
        let session = session_of(&request);
        let message = request.into_inner();
        if message.new_incarnation {
            let action = Action::NewIncarnation { node };
            let reply = self.store.propose("node", action).await.map_err(Fault::from)?;
            let nodectl_model::command::Reply::Joined { raft_id, .. } = reply else {
                return Err(Fault::Internal("unexpected reply from the store".into()).into());
            };
            return Ok(Response::new(v1::RegisterReply { raft_id: raft_id.map(|id| id.0) }));
        }

        let facts = message.facts.ok_or_else(|| Fault::Invalid("node facts are missing".into()))?;
        let mut facts = NodeFacts::try_from(facts).map_err(|error| Fault::Invalid(error.to_string()))?;
        // A node may only register itself, and cannot change the attributes fixed when it joined.
        let view = self.view(false).await?;
        check_session(&view.state, node, session)?;

        let known = view.state.nodes.get(&node);
        let known =
            known.ok_or_else(|| Fault::Denied("this node is no longer a member of the cluster".into()))?;
        facts.id = node;
        facts.raft_id = known.raft_id;
        facts.witness = known.witness;
        facts.zone = known.zone.clone();
        facts.pool = known.pool.clone();
        self.store.propose("node", Action::RegisterNode(facts)).await.map_err(Fault::from)?;

        Ok(Response::new(v1::RegisterReply { raft_id: None }))
    }

    async fn report(&self, request: Request<v1::Observe>) -> Result<Response<v1::Nothing>, Status> {
        let node = node_of(&request)?;
        let session = session_of(&request);
        self.find(|view| check_session(&view.state, node, session)).await?;
        let reports: Result<Vec<Report>, _> =
            request.into_inner().reports.into_iter().map(Report::try_from).collect();
        let reports = reports.map_err(|error| Fault::Invalid(error.to_string()))?;
        self.store.propose("node", Action::Observe { node, reports }).await.map_err(Fault::from)?;
        Ok(Response::new(v1::Nothing {}))
    }

    async fn confirm(
        &self,
        request: Request<v1::ConfirmRequest>,
    ) -> Result<Response<v1::ConfirmReply>, Status> {
        let node = node_of(&request)?;
        // Linearizable, so that a partitioned leader that has not noticed yet confirms nothing.
        let view = self.view(false).await?;
        if !may_lease(&view.state, node, session_of(&request), self.store.now()) {
            return Ok(Response::new(v1::ConfirmReply::default()));
        }
        let instances =
            project::confirmed(&view.state, node, self.store.now()).into_iter().map(|id| id.0).collect();
        Ok(Response::new(v1::ConfirmReply { instances }))
    }

    async fn claim(&self, request: Request<v1::ClaimRequest>) -> Result<Response<v1::ClaimReply>, Status> {
        let node = node_of(&request)?;
        let session = session_of(&request).ok_or_else(|| Fault::Invalid("the session is missing".into()))?;
        let released = request.get_ref().released_session.map(Session);
        Ok(Response::new(self.claim_identity(node, session, released).await?))
    }

    async fn report_duplicate(&self, request: Request<v1::Nothing>) -> Result<Response<v1::Nothing>, Status> {
        self.record_duplicate(node_of(&request)?).await?;
        Ok(Response::new(v1::Nothing {}))
    }

    async fn confirm_volumes(
        &self,
        request: Request<v1::Nothing>,
    ) -> Result<Response<v1::ConfirmVolumesReply>, Status> {
        let node = node_of(&request)?;
        let state = self.view(false).await?.state;
        let volumes = state.volumes_kept_on(node).map(v1::VolumeRecord::from).collect();
        Ok(Response::new(v1::ConfirmVolumesReply { volumes }))
    }

    async fn report_eviction(
        &self,
        request: Request<v1::VolumeRecord>,
    ) -> Result<Response<v1::Nothing>, Status> {
        let node = node_of(&request)?;
        let record =
            VolumeRecord::try_from(request.into_inner()).map_err(|it| Fault::Invalid(it.to_string()))?;
        // A node speaks only for its own disk.
        let change = VolumeChange::Evict(VolumeRecord { node, ..record });
        self.store
            .propose("node", Action::Maintain(Maintenance::ChangeVolumes(change)))
            .await
            .map_err(Fault::from)?;
        Ok(Response::new(v1::Nothing {}))
    }

    async fn report_findings(
        &self,
        request: Request<v1::ReportFindingsRequest>,
    ) -> Result<Response<v1::ReportFindingsReply>, Status> {
        let node = node_of(&request)?;
        check_session(&self.store.view().state, node, session_of(&request))?;
        let report = request.into_inner();
        let invalid = |error: nodectl_proto::convert::Error| Fault::Invalid(error.to_string());
        let mut findings = findings_from_wire(report.findings).map_err(invalid)?;
        let endpoints = endpoints_from_wire(report.endpoints).map_err(invalid)?;

        let newer = [
            (Kind::ContainerNetwork, report.network_finding),
            (Kind::MemoryPressure, report.memory_finding),
            (Kind::DiskFull, report.disk_full_finding),
            (Kind::DiskFloor, report.disk_floor_finding),
            (Kind::PortUnavailable, report.port_finding),
            (Kind::AddressChanged, report.address_finding),
        ];
        findings.extend(newer.into_iter().filter(|(_, text)| !text.is_empty()));

        let will_collect = findings.contains_key(&Kind::DiskPressure);
        // The worker repeats a report that was not stored.
        let is_stored = !self.store.view().state.is_below_floor();
        if is_stored {
            self.record_findings(node, Observer::Node, findings).await?;
            self.record_endpoints(node, endpoints).await?;
            self.record_keys_wrapped(node, report.wraps_keys).await?;
            if let Some(action) = report
                .disk_capacity_bytes
                .and_then(|bytes| self.store.view().state.plan_disk_capacity(node, bytes))
            {
                self.store.propose("node", Action::Maintain(action)).await.map_err(Fault::from)?;
            }
        }

        let keep = will_collect.then(|| self.store.view().state.images_to_keep_under_pressure(node));
        Ok(Response::new(v1::ReportFindingsReply {
            keep_images: keep.iter().flatten().map(ToString::to_string).collect(),
            stored_network: is_stored,
            stored_disk: is_stored,
        }))
    }

    async fn report_usage(&self, request: Request<v1::UsageReport>) -> Result<Response<v1::Nothing>, Status> {
        self.record_usage(node_of(&request)?, request.into_inner());
        Ok(Response::new(v1::Nothing {}))
    }

    async fn wake(&self, request: Request<v1::WakeRequest>) -> Result<Response<v1::Nothing>, Status> {
        self.wake_process(request.into_inner()).await?;
        Ok(Response::new(v1::Nothing {}))
    }

    async fn membership(
        &self,
        request: Request<v1::Nothing>,
    ) -> Result<Response<v1::MembershipReply>, Status> {
        Ok(Response::new(self.membership_of(node_of(&request)?).await?))
    }

    async fn ages(&self, _request: Request<v1::AgesRequest>) -> Result<Response<v1::AgesReply>, Status> {
        if !self.store.leader().is_this {
            return Err(Fault::Unavailable("this server is not the leader".into()).into());
        }
        let age_ms = self.heartbeats.ages().into_iter().map(|(node, age)| (node.to_string(), age)).collect();
        Ok(Response::new(v1::AgesReply { age_ms }))
    }
}

/// The leader answers this from memory.
const AGES_WITHIN: Duration = Duration::from_secs(1);
/// Adds little to a failover.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(25);

impl Api {
    /// Milliseconds since the leader received each node's last heartbeat; `None` if it is unreachable.
    pub(crate) async fn ages(&self) -> Option<BTreeMap<NodeId, u64>> {
        let leader = self.store.leader();
        if leader.is_this {
            return Some(self.heartbeats.ages());
        }

        let state = self.store.view().state;
        let node =
            state.nodes.values().find(|node| node.raft_id.is_some() && node.raft_id == leader.raft_id)?;
        let mut client = v1::agents_client::AgentsClient::new(self.dialer.as_ref()?.channel(node.id));
        let replaced = async {
            while self.store.leader() == leader {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        let response = tokio::select! {
            response = tokio::time::timeout(AGES_WITHIN, client.ages(v1::AgesRequest {})) => response,
            () = replaced => return None,
        };
        let reply = response.ok()?.ok()?.into_inner();
        Some(reply.age_ms.into_iter().filter_map(|(id, age)| Some((id.parse().ok()?, age))).collect())
    }

    /// This node's name.
    pub(crate) fn own_name(&self, state: &nodectl_model::ClusterState) -> String {
        let node = self.node.and_then(|node| state.nodes.get(&node));
        node.map(|node| node.name.to_string()).unwrap_or_default()
    }
}
