//! Conditions in the API: reading them, taking nodes' own findings, and the reachability check at
//! join. The list itself is `model::cluster::condition`.

use crate::peer::identity::member;
use crate::{Api, Fault};
use nodectl_controller::alert::describe_down_apps;
use nodectl_model::ClusterState;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::condition::{Condition, Findings, Kind, Observer, disk_users_start};
use nodectl_model::cluster::endpoints::Endpoints;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::records::Unreadable;
use nodectl_model::command::Action;
use nodectl_model::finding::Finding;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::time::Timestamp;
use nodectl_pki::mesh::probe;
use nodectl_proto::v1;
use nodectl_scheduler::explain::Subject;
use std::sync::Arc;

/// Without a quorum, a status request dials at most this many workers itself.
const WORKERS_PROBED_MAX: usize = 200;
const FINDING_BYTES_MAX: usize = 1024;
/// One fault can affect thousands of records.
const UNREADABLE_SHOWN_MAX: usize = 20;

impl Api {
    /// Returns the condition if the quorum is lost. No leader can mark nodes as down then, so those
    /// that this server cannot reach are marked in the caller's copy of the state.
    pub(crate) async fn check_quorum(&self, state: &mut ClusterState) -> Option<Condition> {
        let missing = self.store.lost_quorum().await?;
        let dialer = self.dialer.as_ref()?;
        let voters = self.store.voters();
        let is_voter = |node: &Node| node.raft_id.is_some_and(|id| voters.contains(&id));
        let others = state.nodes.values().filter(|node| !is_voter(node)).map(|node| node.id);
        let others: Vec<NodeId> =
            others.filter(|id| Some(*id) != self.node).take(WORKERS_PROBED_MAX).collect();
        let probes = others.into_iter().map(|id| async move { (!dialer.answers(id).await).then_some(id) });
        let mut silent: Vec<NodeId> =
            futures_util::future::join_all(probes).await.into_iter().flatten().collect();
        silent.extend(
            state
                .servers()
                .filter(|node| node.raft_id.is_some_and(|id| missing.contains(&id)))
                .map(|node| node.id),
        );

        for id in silent {
            if let Some(node) = state.nodes.get_mut(&id) {
                Arc::make_mut(node).status = NodeStatus::Down;
            }
        }

        Some(Condition::quorum_lost(state, &missing, voters.len()))
    }

    pub(crate) async fn record_endpoints(&self, node: NodeId, endpoints: Endpoints) -> Result<(), Fault> {
        let state = self.view(false).await?.state;
        if !member(&state, node)?.health.endpoints.matches_report(&endpoints) {
            self.store
                .propose("node", Action::Maintain(Maintenance::SetEndpoints { node, endpoints }))
                .await?;
        }
        Ok(())
    }

    pub(crate) async fn record_keys_wrapped(&self, node: NodeId, is_wrapped: bool) -> Result<(), Fault> {
        if member(&self.view(false).await?.state, node)?.health.wraps_keys != is_wrapped {
            self.store
                .propose("node", Action::Maintain(Maintenance::SetKeysWrapped { node, is_wrapped }))
                .await?;
        }
        Ok(())
    }

    pub(crate) async fn record_findings(
        &self,
        node: NodeId,
        observer: Observer,
        findings: Findings,
    ) -> Result<(), Fault> {
        if findings.values().any(|text| text.len() > FINDING_BYTES_MAX || text.contains(char::is_control)) {
            return Err(Fault::Invalid(format!(
                "a finding is one line of at most {FINDING_BYTES_MAX} bytes"
            )));
        }

        if member(&self.view(false).await?.state, node)?.findings_by(observer) != findings {
            self.store
                .propose("node", Action::Maintain(Maintenance::SetFindings { node, observer, findings }))
                .await?;
        }

        Ok(())
    }

    /// Probes the ports of a node that has just joined, before it can be given instances. Returns a
    /// warning for its operator.
    pub(crate) async fn check_joiner(&self, state: &ClusterState, node: &Node) -> Option<String> {
        let timeout = probe::timeout_for(state.timing);
        let addresses = node.mesh_addresses();
        let hops = node.hop_addresses();
        let (mesh, hop) = tokio::join!(probe::is_open(&addresses, timeout), probe::is_open(&hops, timeout));
        let closed = match (mesh, hop) {
            (true, true) => return None,
            (true, false) => node.hops.clone(),
            (false, true) => node.addresses.clone(),
            (false, false) => [&node.addresses[..], &node.hops[..]].concat(),
        };
        let text = probe::unreachable_at(&closed);
        let warning = Condition::of_node(Kind::NodeUnreachable, node, &text).to_string();

        if let Err(error) =
            self.record_findings(node.id, Observer::Leader, [(Kind::NodeUnreachable, text)].into()).await
        {
            tracing::debug!(%error, "could not record that a new node is unreachable");
        }

        Some(warning)
    }
}

/// The conditions that `why` reports, as the caller may see them. Only administrators learn of other apps' volumes.
pub(crate) fn explain(state: &ClusterState, subject: &Subject, now: Timestamp) -> Vec<Finding> {
    let mut findings = Vec::new();
    for mut condition in state.conditions(now).into_iter().filter(|it| concerns(state, it, subject)) {
        if matches!(subject, Subject::Node(_)) {
            condition = with_down_apps(state, condition, now);
        }
        if !crate::auth::is_administrator()
            && let Some(end) = disk_users_start(&condition.message)
        {
            condition.message.truncate(end);
        }

        let finding = condition.to_finding();
        findings.push(Finding { text: format!("{}: {}", finding.code, finding.text), ..finding });
    }
    findings
}

/// Whether the condition is about the subject, or a node that runs it.
fn concerns(state: &ClusterState, condition: &Condition, subject: &Subject) -> bool {
    let of_app = |app: &AppKey| {
        let mut nodes = state.instances_of(app).filter_map(|instance| state.nodes.get(&instance.node));
        condition.app.as_ref() == Some(app) || nodes.any(|node| condition.node.as_ref() == Some(&node.name))
    };
    match subject {
        Subject::Node(name) => condition.node.as_ref() == Some(name),
        Subject::App(app) => of_app(app),
        Subject::Process(process) | Subject::Instance { process, .. } => of_app(&process.app),
    }
}

/// Adds the apps that stay down to the condition of a lost node. Only for administrators.
pub(crate) fn with_down_apps(state: &ClusterState, mut condition: Condition, now: Timestamp) -> Condition {
    if condition.kind == Kind::NodeDown
        && let Some(node) = state.nodes.values().find(|node| condition.node.as_ref() == Some(&node.name))
    {
        condition.message += &describe_down_apps(state, &[node.id], now);
    }
    condition
}

pub(crate) fn to_wire(condition: Condition) -> v1::ClusterCondition {
    v1::ClusterCondition {
        kind: condition.kind.as_str().into(),
        severity: condition.kind.severity().into(),
        fix: condition.fix(),
        node: condition.node.map(|name| name.to_string()),
        app: condition.app.map(|key| key.app.to_string()),
        message: condition.message,
    }
}

/// The unreadable records of all crates. Reading them all is too slow for the alert loop, so only
/// `cluster show` has this condition.
pub(crate) fn unreadable_records(state: &ClusterState) -> impl Iterator<Item = v1::ClusterCondition> {
    let unreadable = super::records::unreadable(state, "").into_iter().take(UNREADABLE_SHOWN_MAX);
    unreadable.map(|record| v1::ClusterCondition {
        kind: "record-unreadable".into(),
        severity: "critical".into(),
        message: record.to_string(),
        fix: Unreadable::FIX.into(),
        ..Default::default()
    })
}

/// A rotation may have been started without anybody to watch it, and it keeps nodes from joining.
pub(crate) fn stalled_key_rotation(state: &ClusterState) -> Option<v1::ClusterCondition> {
    let (node, reason) = state.key_rotation()?.waiting.pop_first()?;
    Some(v1::ClusterCondition {
        kind: "key-rotation-waiting".into(),
        severity: "warning".into(),
        message: format!(
            "the old keys are still accepted, because their rotation waits for {node}: {reason}"
        ),
        fix: format!("start or repair {node}, or remove it with `nodectl node rm {node}`"),
        ..Default::default()
    })
}

pub(crate) fn services(state: &ClusterState) -> Vec<v1::OutsideService> {
    let views = state.outside_services().into_iter().map(|(service, health)| {
        let status = match (&health.error, health.last_success_ms) {
            _ if state.is_service_paused(&service) => "paused",
            (Some(_), _) => "failing",
            (None, Some(_)) => "ok",
            (None, None) => "unused",
        };
        v1::OutsideService {
            kind: service.kind().into(),
            name: service.name(),
            status: status.into(),
            error: health.error.unwrap_or_default(),
            last_success_at_ms: health.last_success_ms,
        }
    });
    views.collect()
}
