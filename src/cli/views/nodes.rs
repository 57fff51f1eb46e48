//! JSON output for nodes, tokens and cluster status.

use crate::output::{states, units};
use nodectl_proto::v1;
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Serialize)]
pub struct NodeList {
    pub nodes: Vec<Node>,
}

#[derive(Serialize)]
pub struct Node {
    pub name: String,
    pub id: String,
    pub zone: String,
    pub pool: String,
    pub labels: BTreeMap<String, String>,
    pub status: &'static str,
    /// `voter`, `witness` (it votes, and runs nothing), `server`, `worker`.
    pub role: String,
    pub heartbeat_age_ms: Option<u64>,
    pub cordoned: bool,
    pub draining: bool,
    pub platform: String,
    pub version: String,
    pub addresses: Vec<String>,
    pub capacity: Resources,
    pub used: Resources,
    pub instances: u32,
    pub joined_at: String,
    pub wraps_keys: bool,
}

#[derive(Serialize)]
pub struct Resources {
    pub cpu_milli: u64,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}

impl Resources {
    fn new(resources: Option<&v1::Resources>) -> Self {
        let resources = resources.copied().unwrap_or_default();
        Self {
            cpu_milli: resources.cpu_milli,
            memory_bytes: resources.memory_bytes,
            disk_bytes: resources.disk_bytes,
        }
    }
}

impl Node {
    pub fn new(view: &v1::NodeView) -> Self {
        let node = view.node.clone().unwrap_or_default();
        Self {
            wraps_keys: node.health.as_ref().is_some_and(|health| health.wraps_keys),
            name: node.name,
            id: node.id,
            zone: node.zone,
            pool: node.pool,
            labels: node.labels,
            status: states::node_status(node.status),
            role: view.role.clone(),
            heartbeat_age_ms: view.heartbeat_age_ms,
            cordoned: node.cordoned,
            draining: node.draining,
            platform: node.platform,
            version: node.version,
            addresses: node.addresses,
            capacity: Resources::new(node.capacity.as_ref()),
            used: Resources::new(view.used.as_ref()),
            instances: view.instances,
            joined_at: units::rfc3339(node.joined_at_ms),
        }
    }
}

#[derive(Serialize)]
pub struct NodeLabels {
    pub node: String,
    pub labels: BTreeMap<String, String>,
}

#[derive(Serialize)]
pub struct LoggedIn {
    pub cluster_id: String,
    pub addresses: Vec<String>,
}

#[derive(Serialize)]
pub struct CreatedToken {
    pub id: String,
    pub kind: &'static str,
    pub token: String,
    pub addresses: Vec<String>,
    /// Logs a browser in. Omitted unless the dashboard has a host.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub link: String,
    pub expires_at: Option<String>,
    pub uses_left: Option<u32>,
    /// Omitted for a cluster-wide token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grant: Option<super::Grant>,
    /// `grant`, and any further ones.
    pub grants: Vec<super::Grant>,
    /// Omitted if its logins do not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub login_lifetime_ms: Option<u64>,
}

#[derive(Serialize)]
pub struct RevokedToken {
    pub id: String,
}

#[derive(Serialize)]
pub struct TokenList {
    pub tokens: Vec<Token>,
}

#[derive(Serialize)]
pub struct Token {
    pub id: String,
    pub kind: &'static str,
    pub created_at: String,
    pub created_by: String,
    pub expires_at: Option<String>,
    pub uses_left: Option<u32>,
    pub used: u32,
    pub operators: Vec<String>,
    /// Omitted for a cluster-wide token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grant: Option<super::Grant>,
    /// `grant`, and any further ones.
    pub grants: Vec<super::Grant>,
    /// Omitted if its logins do not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub login_lifetime_ms: Option<u64>,
    pub is_invitation: bool,
    /// Omitted for a token with a secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,
}

#[derive(Serialize)]
pub struct Trust {
    pub issuer: String,
    pub audience: String,
    pub claims: std::collections::BTreeMap<String, String>,
    pub login_command: String,
}

impl Token {
    pub fn new(view: &v1::TokenView) -> Self {
        let token = view.token.clone().unwrap_or_default();
        Self {
            grants: token.grants().map(super::Grant::new).collect(),
            kind: token_kind(token.kind),
            is_invitation: token.is_invitation(),
            trust: token.trust.map(|trust| Trust {
                issuer: trust.issuer,
                audience: trust.audience,
                claims: trust.claims,
                login_command: view.login_command.clone(),
            }),
            id: token.id,
            created_at: units::rfc3339(token.created_at_ms),
            created_by: token.created_by,
            expires_at: token.expires_at_ms.map(units::rfc3339),
            uses_left: token.uses_left,
            used: token.used,
            operators: view.operators.iter().map(|operator| operator.name.clone()).collect(),
            grant: token.grant.as_ref().map(super::Grant::new),
            login_lifetime_ms: token.login_lifetime_s.map(|seconds| seconds.saturating_mul(1000)),
        }
    }
}

#[derive(Serialize)]
pub struct NodeMode {
    pub node: String,
    pub changed: bool,
    /// For a drain: the instances that cannot move to another node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub staying: Option<Vec<String>>,
}

#[derive(Serialize)]
pub struct Cluster {
    pub cluster_id: String,
    pub leader: Option<String>,
    pub term: u64,
    pub index: u64,
    pub version: String,
    pub apps: u32,
    pub instances: u32,
    pub instances_ready: u32,
    /// The node that answered.
    pub answered_by: String,
    /// Null if there are too many nodes to simulate the loss of each.
    pub any_node: Option<Survival>,
    pub any_zone: Option<Survival>,
    /// Why this status may be stale; omitted if a leader has confirmed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unconfirmed: Option<String>,
    /// Omitted if the cluster has neither a backup store nor volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backups: Option<crate::commands::backups::Overview>,
    pub conditions: Vec<Condition>,
    pub services: Vec<OutsideService>,
    pub nodes: Vec<Node>,
}

#[derive(Serialize)]
pub struct Condition {
    pub kind: String,
    pub severity: String,
    pub node: Option<String>,
    pub app: Option<String>,
    pub message: String,
    pub fix: String,
}

impl From<v1::ClusterCondition> for Condition {
    fn from(condition: v1::ClusterCondition) -> Self {
        let v1::ClusterCondition { kind, severity, node, app, message, fix } = condition;
        Self { kind, severity, node, app, message, fix }
    }
}

#[derive(Serialize)]
pub struct OutsideService {
    pub kind: String,
    pub name: String,
    pub status: String,
    pub last_success_at: Option<String>,
    pub error: Option<String>,
}

impl From<v1::OutsideService> for OutsideService {
    fn from(service: v1::OutsideService) -> Self {
        let v1::OutsideService { kind, name, status, error, last_success_at_ms } = service;
        let (last_success_at, error) =
            (last_success_at_ms.map(units::rfc3339), (!error.is_empty()).then_some(error));
        Self { kind, name, status, last_success_at, error }
    }
}

#[derive(Serialize)]
pub struct Interruption {
    pub process: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub without: String,
    pub recovers_after_ms: u64,
}

impl Interruption {
    fn new(one: &v1::Interruption) -> Self {
        Self {
            process: one.process.clone(),
            without: one.without.clone(),
            recovers_after_ms: one.recovers_after_ms,
        }
    }
}

#[derive(Serialize)]
pub struct Survival {
    pub survives: bool,
    pub short: Vec<Short>,
    pub quorum_needs: Vec<String>,
    pub interruptions: Vec<Interruption>,
}

#[derive(Serialize)]
pub struct Short {
    pub without: String,
    pub missing: Resources,
    /// Instances whose volumes are there.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pinned: Vec<String>,
}

impl Survival {
    pub fn new(survival: &v1::Survival) -> Self {
        let short = |short: &v1::Short| Short {
            without: short.without.clone(),
            missing: Resources::new(short.missing.as_ref()),
            pinned: short.pinned.clone(),
        };
        Self {
            survives: survival.is_given,
            interruptions: survival.interruptions.iter().map(Interruption::new).collect(),
            short: survival.short.iter().map(short).collect(),
            quorum_needs: survival.quorum_needs.clone(),
        }
    }
}

#[derive(Serialize)]
pub struct Simulation {
    pub moves: Vec<SimulatedMove>,
    pub unplaced: Vec<String>,
    pub unplaced_before: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub preempted: Vec<String>,
    pub short: Resources,
    pub within_ms: u64,
    pub settles: bool,
    /// The quorum would be lost, so nothing would move until enough servers return.
    pub without_quorum: bool,
    pub interruptions: Vec<Interruption>,
    pub volumes: Vec<VolumeLoss>,
    pub databases: Vec<DatabaseLoss>,
}

#[derive(Serialize)]
pub struct DatabaseLoss {
    pub database: String,
    /// `loses-standby`, `fails-over`, `pauses` or `stays-down`.
    pub outcome: String,
}

#[derive(Serialize)]
pub struct VolumeLoss {
    pub volume: String,
    pub node: String,
    /// `None` if it has no backup.
    pub backup_age_ms: Option<u64>,
    pub backup_size_bytes: u64,
    pub consistent: bool,
    /// `None` if no drill has passed.
    pub recovery_ms: Option<u64>,
    pub drilled_at: Option<String>,
    pub drill_failed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby_age_ms: Option<u64>,
}

impl VolumeLoss {
    fn new(loss: &v1::SimulatedVolumeLoss) -> Self {
        Self {
            volume: loss.volume.clone(),
            node: loss.node.clone(),
            backup_age_ms: loss.backup_age_ms,
            backup_size_bytes: loss.backup_size_bytes,
            consistent: loss.is_consistent,
            recovery_ms: loss.recovery_ms,
            drilled_at: loss.drilled_at_ms.map(crate::output::units::rfc3339),
            drill_failed: loss.has_failed_drill,
            standby_age_ms: loss.standby_age_ms,
        }
    }
}

#[derive(Serialize)]
pub struct SimulatedMove {
    pub instance: String,
    pub from: Option<String>,
    pub to: String,
}

impl Simulation {
    pub fn new(reply: &v1::SimulateReply) -> Self {
        let moved = |moved: &v1::SimulatedMove| SimulatedMove {
            instance: moved.name.clone(),
            from: Some(moved.from.clone()).filter(|from| !from.is_empty()),
            to: moved.to.clone(),
        };
        Self {
            moves: reply.moves.iter().map(moved).collect(),
            unplaced: reply.unplaced.clone(),
            unplaced_before: reply.unplaced_before.clone(),
            preempted: reply.preempted.clone(),
            short: Resources::new(reply.short.as_ref()),
            within_ms: reply.within_ms,
            settles: reply.settles,
            interruptions: reply.interruptions.iter().map(Interruption::new).collect(),
            without_quorum: reply.without_quorum,
            volumes: reply.volumes.iter().map(VolumeLoss::new).collect(),
            databases: (reply.databases.iter())
                .map(|loss| DatabaseLoss { database: loss.database.clone(), outcome: loss.outcome.clone() })
                .collect(),
        }
    }
}

#[derive(Serialize)]
pub struct Backup {
    pub file: String,
    pub size_bytes: u64,
    pub cluster_id: String,
    pub index: u64,
    pub incarnation: u64,
    pub nodes: u32,
    pub apps: u32,
    #[serde(flatten)]
    pub report: Option<BackupReport>,
}

#[derive(Serialize)]
pub struct BackupReport {
    pub volumes: Vec<BackedUpVolume>,
    pub missing: Vec<String>,
    pub warnings: Vec<String>,
}

#[derive(Serialize)]
pub struct BackedUpVolume {
    pub volume: String,
    pub size_bytes: u64,
    pub consistent: bool,
}

impl From<nodectl_proto::v1::BackupReport> for BackupReport {
    fn from(report: nodectl_proto::v1::BackupReport) -> Self {
        let volumes = report.volumes.into_iter().map(|volume| BackedUpVolume {
            volume: volume.name,
            size_bytes: volume.size_bytes,
            consistent: volume.is_consistent,
        });
        Self { volumes: volumes.collect(), missing: report.missing, warnings: report.warnings }
    }
}

#[derive(Serialize)]
pub struct RecoveryKey {
    pub recovery_key: String,
    pub replaced: bool,
}

#[derive(Serialize)]
pub struct Recovery {
    pub node: String,
    pub last_index: u64,
    pub last_term: u64,
    pub committed_index: u64,
    pub as_of: String,
    pub apps: usize,
    pub instances: usize,
    pub voters: Vec<Voter>,
    /// Volumes whose data is on a node that recovery removes.
    pub volumes_out: Vec<VolumeOut>,
    /// False for a dry run.
    pub recovered: bool,
}

#[derive(Serialize)]
pub struct VolumeOut {
    pub volume: String,
    pub node: String,
}

#[derive(Serialize)]
pub struct Voter {
    pub name: String,
    pub address: String,
    pub is_here: bool,
}

pub fn token_kind(kind: i32) -> &'static str {
    match v1::TokenKind::try_from(kind) {
        Ok(v1::TokenKind::Server) => "server",
        Ok(v1::TokenKind::Worker) => "worker",
        Ok(v1::TokenKind::Operator) => "operator",
        Ok(v1::TokenKind::Metrics) => "metrics",
        Ok(v1::TokenKind::Push) => "push",
        _ => "unknown",
    }
}
