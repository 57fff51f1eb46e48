//! The commands that change the state. A command is a value: its proposer has read the clock, authorized the
//! caller and resolved the names; `apply` only decides.

use super::app::canary::{Judgement, Weights};
use super::app::config::ConfigKey;
use super::app::secret::{DataKey, Sealed, SecretId};
use super::app::{AppSpec, DeploymentStatus, Stage};
use super::cluster::members::{RequestedRole, Timing, Token};
use super::cluster::node::NodeStatus;
use super::cluster::settings::SettingChange;
use super::idempotency::Call;
use super::ids::{
    AppKey, ConfigSetName, DeploymentId, Digest, InstanceId, NodeId, NodeName, ProcessName, RaftId,
    ReleaseNumber, TenantName, Zone,
};
use super::instance::Observed;
use super::reason::Message;
use super::resources::Resources;
use super::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// One log entry's worth of change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// Cluster time, stamped by the leader.
    pub at: Timestamp,
    /// The initiator, for events: `operator`, `node-1`, `controller`.
    pub by: String,
    /// The idempotency key. With `None`, a command proposed twice is applied twice.
    pub call: Option<Call>,
    pub action: Action,
    /// Added to the audit log unless the action is rejected.
    pub audit: Option<super::audit::AuditBatch>,
    /// The record of a client's request id; see `cluster/requests.rs`. The command is rejected if it exists.
    pub request_key: Option<String>,
    /// Makes `apply` check the holds of operations. `None` in logs below level 6, and in simulations.
    pub actor: Option<super::operation::Actor>,
}

impl Command {
    pub fn new(at: Timestamp, by: impl Into<String>, action: Action) -> Self {
        Self { at, by: by.into(), call: None, action, audit: None, request_key: None, actor: None }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Proposed once, by the first node.
    InitCluster {
        cluster_id: u128,
        timing: Timing,
    },
    /// Enables the commands and fields of `level`, which every node must support.
    RaiseFeatureLevel {
        level: u32,
    },
    Maintain(super::cluster::Maintenance),
    CreateToken(Token),
    RevokeToken {
        id: String,
    },
    /// Admits a node that presents a token. If it becomes a server, `apply` assigns its `RaftId`.
    Join {
        token: String,
        secret_hash: [u8; 32],
        wish: RequestedRole,
        facts: NodeFacts,
        /// The user did not choose the name, so it may be changed.
        may_rename: bool,
    },
    /// Admits an operator who presents a token.
    Login {
        token: String,
        secret_hash: [u8; 32],
        operator: u128,
        name: String,
    },
    /// A server that has lost its store, and kept its identity.
    NewIncarnation {
        node: NodeId,
    },
    RemoveNode {
        node: NodeId,
        /// The node requested its own removal.
        leaving: bool,
    },
    /// Sets the public recovery key that later backups are encrypted to.
    SetRecoveryKey {
        key: [u8; 32],
    },
    /// Starts a new incarnation of the cluster, dropping all former servers except the survivor. Never
    /// proposed: `restore` and `recover` build their initial state with it.
    Reincarnate {
        /// The server to keep; `None` on a machine that is not one of the nodes.
        survivor: Option<NodeId>,
    },
    /// Creates a node's record or updates its mutable fields.
    RegisterNode(NodeFacts),
    SetNodeMode {
        node: NodeId,
        cordoned: Option<bool>,
        draining: Option<bool>,
        /// When starting a drain: instances that remain at this time are stopped. `None` forces nothing.
        drain_deadline: Option<Timestamp>,
        /// When starting a drain: how many instances move at a time.
        drain_parallel: Option<u32>,
    },
    SetNodeStatus {
        node: NodeId,
        status: NodeStatus,
    },
    LabelNode {
        node: NodeId,
        set: BTreeMap<String, String>,
        remove: Vec<String>,
    },

    /// Makes a release (or finds the equal one) and starts its deployment.
    Deploy {
        app: AppKey,
        image: Digest,
        image_name: String,
        spec: Arc<AppSpec>,
        /// Content hash over image and spec; equal input reuses the release.
        hash: String,
        /// Supersede a running deployment.
        force: bool,
        /// Forget live `scale` overrides.
        reset_scale: bool,
        /// The configs merged into the environment, each with the log index of its last change. The command
        /// is rejected if one has changed since.
        reads: BTreeMap<ConfigKey, u64>,
    },
    /// Starts a deployment of an existing release.
    Rollback {
        app: AppKey,
        release: ReleaseNumber,
        /// Supersede a running deployment.
        force: bool,
    },
    Scale {
        app: AppKey,
        counts: BTreeMap<ProcessName, u32>,
    },
    /// Changes autoscaled counts. Each decision is applied or skipped independently.
    Autoscale(Vec<super::app::autoscale::ScalingDecision>),
    /// Removes the counts that `Scale` set on autoscaled processes.
    ResumeAutoscaling {
        app: AppKey,
        processes: Vec<ProcessName>,
    },
    /// All of the app, one process, or one slot.
    Restart {
        app: AppKey,
        process: Option<ProcessName>,
        slot: Option<u32>,
    },
    SetStopped {
        app: AppKey,
        stopped: bool,
    },
    /// Stops or starts an app for the operation with this id; see `operation/suspension.rs`.
    SetSuspended {
        app: AppKey,
        operation: String,
        suspended: bool,
    },
    RemoveApp {
        app: AppKey,
        /// Also delete its volumes; otherwise a later app with the same name reuses them.
        volumes: bool,
    },
    /// See `apply/rename`.
    RenameApp {
        app: AppKey,
        name: super::ids::AppName,
        /// Applied after the app's settings have moved.
        settings: Vec<SettingChange>,
    },
    CancelDeployment {
        app: AppKey,
    },
    /// Promotes the canary or blue-green release once all its instances are ready.
    Promote {
        app: AppKey,
    },
    /// Pauses or resumes the app's deployment.
    SetPaused {
        app: AppKey,
        paused: bool,
    },
    /// Splits traffic between releases; a weight of 0 gets no traffic.
    SetTraffic {
        app: AppKey,
        weights: Weights,
    },

    /// `None` unsets.
    SetConfig {
        key: ConfigKey,
        values: BTreeMap<String, Option<String>>,
    },
    /// Makes a stored secret the value of a variable in the app's config.
    GiveSecret {
        app: AppKey,
        variable: String,
        secret: super::app::secret::SecretRef,
    },
    /// As `GiveSecret`, for a config set.
    GiveSetSecret {
        tenant: TenantName,
        set: ConfigSetName,
        variable: String,
        secret: super::app::secret::SecretRef,
    },
    RemoveConfigSet {
        tenant: TenantName,
        set: ConfigSetName,
    },

    /// Adds a key for encrypting secret values.
    AddDataKey {
        key: DataKey,
        /// The id of the expected current key; 0 for none.
        replaces: u64,
    },
    SetSecret {
        id: SecretId,
        version: u64,
        sealed: Sealed,
    },
    RemoveSecret {
        id: SecretId,
    },
    /// Replaces secret values with copies re-encrypted under the current key.
    Reseal {
        items: Vec<(SecretId, u64, Sealed)>,
    },
    /// Changes several cluster settings atomically.
    ChangeSettings(Vec<SettingChange>),
    /// Changes a request for another tenant's app; see `dependencies/change.rs`.
    ChangeDependency {
        change: Box<super::dependencies::change::Change>,
        values: Vec<(SecretId, u64, Sealed)>,
    },
    ChangeTenant(super::tenant::change::TenantChange),
    Audit(super::audit::AuditBatch),
    /// Changes settings and emits events, or does neither.
    Record {
        changes: Vec<SettingChange>,
        notices: Vec<super::event::Notice>,
    },

    SetImage {
        tenant: TenantName,
        name: String,
        image: ImageRecord,
    },
    RemoveImage {
        tenant: TenantName,
        name: String,
    },
    /// Adds and removes nodes that hold an image.
    SetHolders {
        changes: Vec<HolderChange>,
    },
    /// Removes the records of unused volumes; their nodes then delete the data.
    RemoveVolume {
        app: AppKey,
        name: String,
        /// `None` means every slot.
        slot: Option<u32>,
    },
    /// Changes a database's record and then applies `steps`, atomically; see `database/change.rs`.
    ChangeDatabase {
        app: AppKey,
        change: Box<super::database::Change>,
        steps: Vec<Action>,
    },
    /// Applies all of `steps` or none. It is rejected if a config in `reads` has changed.
    Transaction {
        reads: BTreeMap<super::app::config::ConfigKey, u64>,
        steps: Vec<Action>,
    },

    /// Changes planned by the leader's controller. Each is applied or rejected independently.
    Apply {
        term: u64,
        changes: Vec<Change>,
    },
    /// Instance reports from a node's agent.
    Observe {
        node: NodeId,
        reports: Vec<Report>,
    },
}

impl Action {
    /// One action that applies both or neither. With a `next`, it needs level 5.
    pub fn followed_by(self, next: Option<Action>) -> Action {
        match (self, next) {
            (action, None) => action,
            // Transactions do not nest.
            (Action::Transaction { reads, mut steps }, Some(next)) => {
                steps.push(next);
                Action::Transaction { reads, steps }
            }
            (action, Some(next)) => Action::Transaction { reads: BTreeMap::new(), steps: vec![action, next] },
        }
    }
}

/// The facts that a node reports about itself at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFacts {
    pub id: NodeId,
    pub name: NodeName,
    pub zone: Zone,
    pub pool: String,
    pub labels: BTreeMap<String, String>,
    pub capacity: Resources,
    pub platform: String,
    pub version: String,
    pub addresses: Vec<String>,
    pub hops: Vec<String>,
    pub witness: bool,
    pub raft_id: Option<RaftId>,
}

impl NodeFacts {
    /// For tests: a worker in zone `a` with all other facts empty.
    pub fn plain(id: NodeId, name: &str) -> Self {
        Self {
            id,
            name: NodeName::new(name).expect("a node's name"),
            zone: Zone::new("a").expect("a zone's name"),
            pool: String::new(),
            labels: BTreeMap::new(),
            capacity: Resources::default(),
            platform: String::new(),
            version: String::new(),
            addresses: Vec::new(),
            hops: Vec::new(),
            witness: false,
            raft_id: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub instance: InstanceId,
    pub observed: Observed,
}

/// The image that a name refers to in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageRecord {
    pub digest: Digest,
    pub size_bytes: u64,
    pub platform: String,
    pub loaded_at: Timestamp,
    pub variants: super::app::variants::Variants,
    /// Set if it was built on a stack.
    pub provenance: Option<std::sync::Arc<crate::stack::Provenance>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HolderChange {
    pub image: Digest,
    pub add: BTreeSet<NodeId>,
    pub remove: BTreeSet<NodeId>,
}

/// A change that `plan` made from a snapshot. `expects` holds the versions (log index of the last change) of
/// the records it read; if one has changed since, only this change is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub expects: Vec<Expect>,
    pub kind: ChangeKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    App(AppKey, u64),
    Instance(InstanceId, u64),
    Node(NodeId, u64),
    Deployment(AppKey, DeploymentId, u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Place {
        app: AppKey,
        process: ProcessName,
        slot: u32,
        release: ReleaseNumber,
        generation: u64,
        node: NodeId,
        reason: Message,
    },
    Stop {
        instance: InstanceId,
        reason: Message,
    },
    /// Stop an instance that fails on its node only, and record that against the node.
    Evict {
        instance: InstanceId,
        reason: Message,
    },
    /// Stop an instance to make room for a process with a higher priority.
    Preempt {
        instance: InstanceId,
        by: super::app::priority::Preemptor,
    },
    /// Replaces the app's `open_periods`.
    OpenPeriods {
        app: AppKey,
        open: BTreeSet<String>,
    },
    /// Forget an instance whose node is lost, or that is stopped and reported so.
    Forget {
        instance: InstanceId,
        reason: String,
    },
    EndDeployment {
        app: AppKey,
        deployment: DeploymentId,
        status: DeploymentStatus,
        message: Message,
    },
    /// An app that is being removed and has no instance left.
    ForgetApp {
        app: AppKey,
    },
    /// Moves a deployment to its next stage.
    Advance {
        app: AppKey,
        deployment: DeploymentId,
        stage: Stage,
    },
    /// The result of canary analysis.
    Judged {
        app: AppKey,
        deployment: DeploymentId,
        /// Boxed, since it is much larger than any other change.
        judgement: Box<Judgement>,
    },
    /// Records a problem that does not fail a deployment.
    Warn {
        app: AppKey,
        deployment: DeploymentId,
        warning: Message,
        /// The process whose baseline no longer applies.
        waived: Option<ProcessName>,
    },
    /// Replaces the assumed port of a new app by the one on which it listens.
    AdoptPort {
        app: AppKey,
        process: ProcessName,
        port: u16,
        /// The hash of its release with that port.
        hash: String,
    },
    /// Restarts the app's watch, which must outlast the trial of the previous release.
    ExtendWatch {
        app: AppKey,
    },
    /// Makes the app's desired traffic split live.
    ShareRequests {
        app: AppKey,
    },
}

/// The result of applying a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    pub result: Option<Rejection>,
    pub reply: Reply,
    pub touched: Touched,
    /// For `Apply`: the number of changes rejected because their inputs had changed.
    pub refused: u32,
}

impl Outcome {
    /// The reply, or why nothing was changed.
    ///
    /// # Errors
    /// The command's rejection.
    pub fn into_result(self) -> Result<Reply, Rejection> {
        match self.result {
            None => Ok(self.reply),
            Some(rejection) => Err(rejection),
        }
    }
}

/// The response to a successful command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Reply {
    #[default]
    Done,
    Deployed {
        release: ReleaseNumber,
        deployment: DeploymentId,
        reused: bool,
    },
    /// A node was admitted.
    Joined {
        node: NodeId,
        /// Set if the node is a server.
        raft_id: Option<RaftId>,
    },
    /// Nothing was different: no deployment was needed.
    Unchanged,
    /// The call completed earlier or its caller abandoned it, and its outcome is no longer stored. Only
    /// returned for a duplicate.
    Forgotten,
}

/// The records that a command affected: the scheduler plans these apps, and projections recompute these
/// parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    pub apps: std::collections::BTreeSet<AppKey>,
    pub nodes: std::collections::BTreeSet<NodeId>,
    pub images: bool,
    /// Cluster membership changed.
    pub members: bool,
}

impl Touched {
    pub fn merge(&mut self, other: Touched) {
        self.apps.extend(other.apps);
        self.nodes.extend(other.nodes);
        self.images |= other.images;
        self.members |= other.members;
    }
    pub fn is_empty(&self) -> bool {
        self.apps.is_empty() && self.nodes.is_empty() && !self.images && !self.members
    }
}

/// Why a command changed nothing. The text is for users; the variant selects the status code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Conflict(String),
}
