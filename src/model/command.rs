//! The commands that change the state. A command is a value: whoever makes it has read the clock,
//! checked the caller and resolved the names; `apply` only decides.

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
use super::resources::Resources;
use super::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// One log entry's worth of change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// Cluster time, stamped by the leader.
    pub at: Timestamp,
    /// Who asked, for events: `operator`, `node-1`, `controller`.
    pub by: String,
    /// `None`: whoever proposes it twice means it twice.
    pub call: Option<Call>,
    pub action: Action,
    /// Added to the audit log unless the action is rejected.
    pub audit: Option<super::audit::AuditBatch>,
}

impl Command {
    pub fn new(at: Timestamp, by: impl Into<String>, action: Action) -> Self {
        Self { at, by: by.into(), call: None, action, audit: None }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Once, by the first node.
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
    /// A node that presents a token. Its RaftId, if it becomes a server, is given by `apply`.
    Join {
        token: String,
        secret_hash: [u8; 32],
        wish: RequestedRole,
        facts: NodeFacts,
        /// Its name was not chosen by a person: another will do.
        may_rename: bool,
    },
    /// A person who presents a token.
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
        /// It asks itself.
        leaving: bool,
    },
    /// Whom backups are sealed to from now on: the public half of a recovery key.
    SetRecoveryKey {
        key: [u8; 32],
    },
    /// The state goes on as another incarnation of the cluster, with none of its former servers but
    /// the survivor. Never proposed: `restore` and `recover` make their first state with it.
    Reincarnate {
        /// The server that goes on; `None`: a machine that is none of the nodes.
        survivor: Option<NodeId>,
    },
    /// A node as it is now; makes it or refreshes what may change.
    RegisterNode(NodeFacts),
    SetNodeMode {
        node: NodeId,
        cordoned: Option<bool>,
        draining: Option<bool>,
        /// Of a drain that starts: what is still there then is stopped. `None`: nothing is forced.
        drain_deadline: Option<Timestamp>,
        /// Of a drain that starts: how many leave at a time.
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
        /// What its environment was merged of, each by the log index of its last change: refused if
        /// one has moved.
        reads: BTreeMap<ConfigKey, u64>,
    },
    /// Starts a deployment of a release that there is.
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
    /// Changes autoscaled counts. Each decision stands or falls alone.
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
    RemoveApp {
        app: AppKey,
        /// Its volumes go with it; otherwise a later app of the name finds them.
        volumes: bool,
    },
    CancelDeployment {
        app: AppKey,
    },
    /// What is on trial takes the place of what served, as soon as all of it is ready.
    Promote {
        app: AppKey,
    },
    /// Holds the app's deployment as it is, or lets it go on.
    SetPaused {
        app: AppKey,
        paused: bool,
    },
    /// How requests are divided between releases; 0 is no part.
    SetTraffic {
        app: AppKey,
        weights: Weights,
    },

    /// `None` unsets.
    SetConfig {
        key: ConfigKey,
        values: BTreeMap<String, Option<String>>,
    },
    RemoveConfigSet {
        tenant: TenantName,
        set: ConfigSetName,
    },

    /// A new key for the values of secrets.
    AddDataKey {
        key: DataKey,
        /// The one that is to be the current one until then; 0 is none.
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
    /// The same values, under the current key.
    Reseal {
        items: Vec<(SecretId, u64, Sealed)>,
    },
    /// Changes several cluster settings atomically.
    ChangeSettings(Vec<SettingChange>),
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
    /// Which nodes hold an image now, and which do not any more.
    SetHolders {
        changes: Vec<HolderChange>,
    },
    /// Forgets volumes of which nothing is in use: their node deletes the data.
    RemoveVolume {
        app: AppKey,
        name: String,
        /// `None`: of every slot.
        slot: Option<u32>,
    },

    /// What the leader's controller decided. Each change stands or falls alone.
    Apply {
        term: u64,
        changes: Vec<Change>,
    },
    /// What a node's agent saw.
    Observe {
        node: NodeId,
        reports: Vec<Report>,
    },
}

/// What a node says of itself when it comes up.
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

#[cfg(test)]
impl NodeFacts {
    /// A worker in zone `a` of which nothing more is known.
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

/// A name's meaning in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageRecord {
    pub digest: Digest,
    pub size_bytes: u64,
    pub platform: String,
    pub loaded_at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HolderChange {
    pub image: Digest,
    pub add: BTreeSet<NodeId>,
    pub remove: BTreeSet<NodeId>,
}

/// A change that `plan` made from a snapshot. `expects` are the versions (log index of the
/// last change) of what it read; one that moved since refuses this change alone.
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
        reason: String,
    },
    Stop {
        instance: InstanceId,
        reason: String,
    },
    /// Stop an instance that fails on its node only, and record that against the node.
    Evict {
        instance: InstanceId,
        reason: String,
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
        message: String,
    },
    /// An app that is being removed and has no instance left.
    ForgetApp {
        app: AppKey,
    },
    /// A deployment's next stage.
    Advance {
        app: AppKey,
        deployment: DeploymentId,
        stage: Stage,
    },
    /// What the judge says of a release on trial.
    Judged {
        app: AppKey,
        deployment: DeploymentId,
        /// Boxed, since it is much larger than any other change.
        judgement: Box<Judgement>,
    },
    /// The app's split takes effect.
    ShareRequests {
        app: AppKey,
    },
}

/// What became of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    pub result: Option<Rejection>,
    pub reply: Reply,
    pub touched: Touched,
    /// For `Apply`: how many of the changes were refused because what they read had moved.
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

/// What the caller wants to know of a change that was made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Reply {
    #[default]
    Done,
    Deployed {
        release: ReleaseNumber,
        deployment: DeploymentId,
        reused: bool,
    },
    /// A node was let in.
    Joined {
        node: NodeId,
        /// Of a server.
        raft_id: Option<RaftId>,
    },
    /// Nothing was different: no deployment was needed.
    Unchanged,
    /// The call had ended before, or its caller had given it up: how is no longer known. Never an
    /// outcome of its own.
    Forgotten,
}

/// What a command touched: the scheduler plans these apps, projections redo these parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    pub apps: std::collections::BTreeSet<AppKey>,
    pub nodes: std::collections::BTreeSet<NodeId>,
    pub images: bool,
    /// Who may take part.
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

/// Why a command changed nothing. The text is for people; the variant is for status codes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Conflict(String),
}
