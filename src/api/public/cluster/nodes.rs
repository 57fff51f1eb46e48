//! The Nodes and Cluster services.

use crate::public::dry_runs::{forecast, listed, stored_work};
use crate::{Api, Fault, StoreError, View};
use nodectl_model::ClusterState;
use nodectl_model::app::placement::Attribute;
use nodectl_model::cluster::addresses::DETECTED_LABEL;
use nodectl_model::cluster::disposable;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::{Action, Reply};
use nodectl_model::finding::code;
use nodectl_model::ids::NodeId;
use nodectl_model::ingress::serving::{ADDRESS_LABEL, parse_addresses};
use nodectl_model::instance::Instance;
use nodectl_model::inventory::{self, Removal};
use nodectl_model::syntax::suggest::nearest;
use nodectl_proto::v1;
use nodectl_scheduler::explain;
use std::sync::Arc;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::nodes_server::Nodes for Api {
    async fn list(
        &self,
        request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesReply>, Status> {
        let mut view = self.view(request.get_ref().stale).await?;
        if request.get_ref().stale {
            self.check_quorum(&mut view.state).await;
        }
        Ok(Response::new(v1::ListNodesReply { nodes: self.node_views(&view.state).await }))
    }

    async fn set_mode(
        &self,
        request: Request<v1::SetNodeModeRequest>,
    ) -> Result<Response<v1::SetNodeModeReply>, Status> {
        let request = request.into_inner();
        if request.cordoned.is_none() && request.draining.is_none() {
            return Err(Fault::Invalid("specify cordoned or draining".into()).into());
        }

        let view = self.view(false).await?;
        let found = find(&view.state, &request.node)?;
        let node = found.id;
        let action = Action::SetNodeMode {
            node,
            cordoned: request.cordoned,
            draining: request.draining,
            drain_deadline: request
                .drain_deadline_s
                .map(|s| self.store.now().saturating_add(std::time::Duration::from_secs(s))),
            drain_parallel: request.drain_parallel,
        };

        let is_drain = request.draining == Some(true);
        if is_drain && self.is_dry_run {
            forecast::add_effects(stored_work::of_drain(&view.state, found));
        }
        let is_there = |instance: &Instance| instance.node == node;
        let unsaved =
            if is_drain { self.replacement_warnings(&view.state, &is_there).await } else { Vec::new() };
        let reply = self.store.propose(&self.by(), action).await.map_err(Fault::from)?;
        let mut reply = v1::SetNodeModeReply { changed: reply != Reply::Unchanged, ..Default::default() };
        if is_drain {
            reply.warnings = self.split_by_drain(node).await?;
            reply.warnings.extend(unsaved);
            reply.staying = self.staying(&view.state, node).await?;
        }
        Ok(Response::new(reply))
    }

    async fn label(
        &self,
        request: Request<v1::LabelNodeRequest>,
    ) -> Result<Response<v1::LabelNodeReply>, Status> {
        let request = request.into_inner();
        if request.set.is_empty() && request.remove.is_empty() {
            return Err(
                Fault::Invalid("specify a label: disk=ssd to set it, or disk- to remove it".into()).into()
            );
        }

        if request.set.keys().chain(&request.remove).any(|key| key == disposable::LABEL) {
            let problem = "is fixed when a node joins: let the node leave, and join it again with or without --disposable";
            return Err(Fault::Invalid(format!("the label {} {problem}", disposable::LABEL)).into());
        }
        for key in request.set.keys() {
            let problem = match Attribute::parse(key) {
                Ok(Attribute::Label(_)) => continue,
                Ok(_) => "is a built-in node attribute: choose another key".to_owned(),
                Err(problem) => problem,
            };
            return Err(Fault::Invalid(format!("{key:?} {problem}")).into());
        }

        for addresses in [ADDRESS_LABEL, DETECTED_LABEL].into_iter().filter_map(|key| request.set.get(key)) {
            parse_addresses(addresses).map_err(Fault::Invalid)?;
        }
        if request.set.len() > 64 {
            return Err(Fault::Invalid("a node can have at most 64 labels".into()).into());
        }

        let view = self.view(false).await?;
        let node = find(&view.state, &request.node)?.id;
        let action = Action::LabelNode { node, set: request.set, remove: request.remove };
        self.store.propose(&self.by(), action).await.map_err(Fault::from)?;

        let labels = self.store.view().state.nodes.get(&node).map(|node| node.labels.clone());
        Ok(Response::new(v1::LabelNodeReply { labels: labels.unwrap_or_default() }))
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeReply>, Status> {
        let is_confirmed = self.is_confirmed(&request);
        let request = request.into_inner();
        let view = self.view(false).await?;
        let found = find(&view.state, &request.node)?;
        let node = found.id;

        let losses = view.state.losses(&Removal::Node(node), view.state.now);
        forecast::add_findings(&losses);
        forecast::set_summary(format!("Removes node {} from the cluster for good.", found.name));
        let stranded = losses.iter().filter(|finding| finding.code == code::STRANDED_VOLUME);
        forecast::add_losses(listed(stranded.map(|finding| &finding.subject)).map(|names| {
            format!("Strands the data of {names} on its disk. Whatever needs that data stays down until you restore it.")
        }));
        // `apply` refuses to remove a node that is up, whatever the consent.
        let may_go = request.leaving || found.status != NodeStatus::Up;
        if may_go
            && !is_confirmed
            && !request.force
            && let Some(refusal) = inventory::refusal(&losses, &request.accepted_findings, "--yes")
        {
            return Err(
                Fault::Conflict(format!("{refusal} (nodectl 0.9 or later; `force` in the API)")).into()
            );
        }

        let action = Action::RemoveNode { node, leaving: request.leaving };
        let proposed = self.store.propose(&self.by(), action).await;
        // A new leader refuses a node that has removed itself, so the outcome must be learned another way.
        let is_gone =
            self.host.was_told_of_removal(node) || !self.store.view().state.nodes.contains_key(&node);
        if !(is_gone && matches!(proposed, Err(StoreError::NoLeader(_) | StoreError::ShuttingDown))) {
            proposed.map_err(Fault::from)?;
        }
        Ok(Response::new(v1::RemoveNodeReply {}))
    }
}

#[nodectl_macros::async_impl]
impl v1::cluster_server::Cluster for Api {
    /// Uses the local state, so that it also works without a leader. Members of tenants get only the
    /// cluster's id and version.
    async fn status(
        &self,
        _: Request<v1::ClusterStatusRequest>,
    ) -> Result<Response<v1::ClusterStatusReply>, Status> {
        if !crate::auth::is_administrator() {
            return Ok(Response::new(v1::ClusterStatusReply {
                cluster_id: format!("{:032x}", self.store.view().state.cluster_id),
                version: env!("CARGO_PKG_VERSION").into(),
                ..v1::ClusterStatusReply::default()
            }));
        }

        let unconfirmed = self.store.read().await.err().map(|error| error.to_string());
        let View { mut state, .. } = self.store.view();
        let lost_quorum = if unconfirmed.is_some() { self.check_quorum(&mut state).await } else { None };
        let conditions = lost_quorum
            .into_iter()
            .chain(state.conditions(self.store.now()))
            .map(|condition| super::conditions::with_down_apps(&state, condition, self.store.now()))
            .map(super::conditions::to_wire)
            .chain(super::conditions::unreadable_records(&state))
            .chain(super::conditions::stalled_key_rotation(&state))
            .chain(crate::public::operations::show::conditions(&state))
            .collect();
        let leader = self.store.leader();
        let named = leader.raft_id.and_then(|id| state.nodes.values().find(|node| node.raft_id == Some(id)));

        let survives = if unconfirmed.is_none() { self.survives(&state).await } else { None };
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let (instances, instances_ready) = explain::totals(&state);

        Ok(Response::new(v1::ClusterStatusReply {
            cluster_id: format!("{:032x}", state.cluster_id),
            term: leader.term,
            leader: named.map(|node| node.name.to_string()).unwrap_or_default(),
            index: state.index,
            nodes: self.node_views(&state).await,
            apps: count(state.apps.len()),
            instances,
            instances_ready,
            version: env!("CARGO_PKG_VERSION").into(),
            answered_by: self.own_name(&state),
            any_node: survives
                .as_ref()
                .map(|all| self.survival(&state, &all.any_node, |node| node.name.to_string())),
            any_zone: survives
                .as_ref()
                .map(|all| self.survival(&state, &all.any_zone, |node| node.zone.to_string())),
            unconfirmed: unconfirmed.unwrap_or_default(),
            awaits_vote: self.store.awaits_vote(),
            conditions,
            services: super::conditions::services(&state),
            backups: crate::public::backups::overview(&state, self.store.now().unix_ms),
        }))
    }

    async fn simulate(
        &self,
        request: Request<v1::SimulateRequest>,
    ) -> Result<Response<v1::SimulateReply>, Status> {
        Ok(Response::new(self.what_if(request.into_inner()).await?))
    }

    async fn metrics(
        &self,
        request: Request<v1::MetricsRequest>,
    ) -> Result<Response<v1::MetricsReply>, Status> {
        let text = self.metrics_of(&request.into_inner().node).await?;
        Ok(Response::new(v1::MetricsReply { text }))
    }

    type BackupStream = crate::stream::Reply<v1::BackupPiece>;

    async fn backup(
        &self,
        request: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        Ok(Response::new(self.make_backup(request.into_inner()).await?))
    }

    async fn set_recovery_key(
        &self,
        request: Request<v1::SetRecoveryKeyRequest>,
    ) -> Result<Response<v1::SetRecoveryKeyReply>, Status> {
        Ok(Response::new(self.change_recovery_key(request.into_inner()).await?))
    }
}

impl Api {
    /// Lists every node, with heartbeat ages if the leader is reachable.
    async fn node_views(&self, state: &ClusterState) -> Vec<v1::NodeView> {
        let voters = self.store.voters();
        let ages = self.ages().await;
        let mut nodes: Vec<_> = state.nodes.values().collect();
        nodes.sort_by(|one, other| one.name.cmp(&other.name));

        nodes
            .into_iter()
            .map(|node| v1::NodeView {
                node: Some(v1::Node::from(&**node)),
                used: Some(state.used_on(node.id).into()),
                instances: u32::try_from(state.instances_on(node.id).count()).unwrap_or(u32::MAX),
                role: match node.raft_id {
                    Some(id) if voters.contains(&id) && node.witness => "witness",
                    Some(id) if voters.contains(&id) => "voter",
                    Some(_) => "server",
                    None => "worker",
                }
                .into(),
                heartbeat_age_ms: ages.as_ref().and_then(|ages| ages.get(&node.id).copied()),
            })
            .collect()
    }
}

/// The node of that name or id.
pub(crate) fn find<'a>(state: &'a ClusterState, text: &str) -> Result<&'a Arc<Node>, Fault> {
    if let Some(node) = state.nodes.values().find(|node| node.name.as_str() == text) {
        return Ok(node);
    }

    let id = Some(text).filter(|text| text.len() == 32).and_then(|text| text.parse::<NodeId>().ok());
    if let Some(node) = id.and_then(|id| state.nodes.get(&id)) {
        return Ok(node);
    }

    let names = state.nodes.values().map(|node| node.name.as_str());
    let hint = match nearest(text, names) {
        Some(suggestion) => format!("did you mean {suggestion}?"),
        None => "see `nodectl node ls`".into(),
    };
    Err(Fault::NotFound(format!("there is no node {text:?}: {hint}")))
}
