//! The effects that operations request, and their replies. An effect replies [`Reply::Done`] unless its comment
//! names another variant. Secrets appear in neither: the performer reads them from the operation's encrypted input.

use crate::pacer::Pacer;
use crate::{Error, project_rollout};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::volume::standby::Standby;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::project::{ProjectBackup, Volume};
use nodectl_model::command::Action;
use nodectl_model::database::admin::LogicalDatabase;
use nodectl_model::database::{Database, Engine, Origin};
use nodectl_model::ids::{AppKey, AppName, Digest, NodeId, NodeName, RaftId, ReleaseNumber};
use nodectl_model::operation::{Operation, Rollout, SwapTarget};
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// An effect, with the context to perform it in.
pub struct Request {
    pub effect: Effect,
    /// The state that it was decided on.
    pub state: ClusterState,
    /// The record, including changes that are not stored yet. `None` for a standby.
    pub operation: Option<Operation>,
    /// After this time, the effect is dropped with [`Error::TimedOut`].
    pub timeout: Duration,
    /// Whether a request to cancel the operation drops the effect, with [`Error::Cancelled`].
    pub is_cancellable: bool,
}

/// The result of an effect, and the leader's view right after it.
pub struct Outcome {
    pub result: Result<Reply, Error>,
    pub state: ClusterState,
    pub now: Timestamp,
    /// The monotonic time since the driver was created.
    pub uptime: Duration,
}

pub enum Effect {
    /// Makes the outcome's state linearizable. Fails if the leader has changed.
    Read,
    /// Proposes a write of the record. Fails if the leader has changed.
    Store(Box<Action>),
    /// Proposes a command in the author's name.
    Propose(Box<Action>),
    Sleep(Duration),
    /// `Flag`: whether the author could still start the operation.
    Authorize,
    Log(Level, String),
    /// A point with this name, at which a test may kill the leader.
    Failpoint(String),
    Database(Arc<Database>, DatabaseEffect),
    /// `Rolled`: deploys an app again with its present config. `force` supersedes a running rollout.
    Roll {
        app: AppKey,
        force: bool,
    },
    /// Rolls a suspended app back, with the options in the operation's input. It stays stopped.
    RollBack {
        app: AppKey,
        release: ReleaseNumber,
    },
    Node(NodeEffect),
    Volume(Box<VolumeEffect>),
    Standby(Box<Standby>, StandbyEffect),
    /// With the project's key.
    Project(AppKey, ProjectEffect),
    Rollout(project_rollout::Effect),
}

#[derive(Clone, Copy)]
pub enum Level {
    Info,
    Warning,
}

pub enum DatabaseEffect {
    /// Creates the database that is to replace this one.
    CreateReplacement {
        new: Box<NewDatabase>,
        id: String,
        shares_passwords: bool,
    },
    /// Removes it with its volumes.
    Remove,
    /// Replaces all its settings.
    Configure(BTreeMap<String, String>),
    /// `DatabaseStatus`.
    Status,
    /// `Problem`: archives its latest commits.
    Flush,
    /// `Action`: builds the command that exchanges its data with that of the other database.
    PlanSwap(Arc<Database>),
    SwitchOver {
        slot: u32,
    },
    /// Stores the login that the next releases of its apps get.
    StoreLogin(Login),
    /// Runs on its primary. Unavailable if it has none.
    Sql(Sql),
}

pub struct NewDatabase {
    pub key: AppKey,
    pub engine: Engine,
    pub members: Option<u32>,
    pub image: Option<String>,
    pub memory_bytes: Option<u64>,
    pub cpu_milli: Option<u64>,
    pub origin: Origin,
    /// The release of another database, which supplies the default image and size.
    pub like: Option<Arc<Release>>,
}

/// One of the logins in the input of a password change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Login {
    Previous,
    Temporary,
    New,
}

pub enum Sql {
    Ping,
    /// `Flag`.
    HasRunningImport,
    /// `Databases`.
    ListDatabases,
    /// `Text`: their names, separated by commas.
    ListSubscriptions,
    Close(Vec<LogicalDatabase>),
    Open(Vec<LogicalDatabase>),
    CopyRoles {
        to: Arc<Database>,
    },
    /// Copies one database, and compares the row counts. `existing` lists the databases of the destination.
    CopyDatabase {
        to: Arc<Database>,
        database: LogicalDatabase,
        existing: Vec<LogicalDatabase>,
    },
    CopyRoleSettings {
        to: Arc<Database>,
    },
    /// Those of the apps' database, which an import does not copy.
    CopyAppSettings {
        to: Arc<Database>,
    },
    CreateTemporaryRole,
    /// `Text`: the time of the change, by the clock of Postgres.
    SetNewPassword,
    /// `Lines`: warnings. Ends the sessions of these roles, and those of the app's role from before that time.
    EndSessions {
        of: Option<TemporaryRoles>,
        opened_before: Option<String>,
    },
    DropRoles(TemporaryRoles),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TemporaryRoles {
    All,
    /// That of [`Login::Temporary`].
    Own,
}

/// A node that does not answer is [`Error::Unavailable`], and a refusal is [`Error::Conflict`].
pub enum NodeEffect {
    /// `BootStatus`.
    BootStatus(NodeName),
    Reboot {
        node: NodeName,
        boot_id: String,
    },
    /// `BinaryStatus`.
    BinaryStatus(NodeName),
    /// Restarts the node on its staged binary.
    Activate {
        node: NodeName,
        sha256: String,
    },
    /// `Lines`: a sentence for each instance, volume and database that a drain leaves on the node.
    DescribeStaying(NodeId),
    /// `Voters`.
    ListVoters,
    /// `Images`: those that the replication loop is about to copy.
    ListImageCopies,
    FetchImage(NodeId, Digest),
    /// `Problem`: copies the holder's part of the built-in store to the keeper.
    CopyBackups {
        holder: NodeId,
        keeper: NodeId,
    },
}

pub enum VolumeEffect {
    /// `Usage`; `None` if its node lacks the volume.
    Measure(VolumeRecord),
    /// `Problem`: the reason that the record's node has no space for this much.
    CheckSpace(VolumeRecord, Usage),
    /// `Number`: the size of the volumes in bytes. Fails if they do not fit on the node.
    CheckMove(Vec<VolumeRecord>, NodeId),
    /// `Round`: starts or continues a round of a copy, until it is complete or `duration` has passed.
    Copy {
        original: VolumeRecord,
        copy: VolumeRecord,
        is_final: bool,
        round: Option<Round>,
        duration: Duration,
    },
    /// Makes a copy durable after its final round.
    Seal {
        copy: VolumeRecord,
        round: u64,
    },
    /// Ends a move on the record's node, and keeps the data.
    Close(VolumeRecord),
    /// Deletes the copy of a move.
    Discard(VolumeRecord),
    /// Waits until no instance uses the volumes, at most for this long.
    AwaitUnused(Vec<VolumeKey>, Duration),
    /// `Lines`: warnings. Restores a backup into a staged copy, or renews that copy. The `earlier` copies are kept
    /// from expiring meanwhile.
    Stage {
        volume: Volume,
        target: SwapTarget,
        earlier: Vec<(Volume, SwapTarget)>,
    },
    DiscardStaged(VolumeRecord),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub bytes: u64,
    pub files: u64,
}

/// The progress of one round of a volume's copy.
#[derive(Clone, Default)]
pub struct Round {
    pub id: u64,
    pub is_complete: bool,
    pub sent_bytes: u64,
    /// The blocks that the destination has asked for.
    pub wanted_offsets: Vec<u64>,
    pub pacer: Pacer,
}

pub enum StandbyEffect {
    /// Sends and seals a round of all its volumes. [`Error::TooLarge`] if the standby's node has no space.
    Round {
        max_pause: Duration,
    },
    /// Has all nodes delete the copies of its volumes that no record names.
    SweepOrphans,
    /// Stages the copies as these volumes.
    Promote(Vec<VolumeRecord>),
    /// Moves one copy to the trash as this volume.
    Trash(Box<VolumeRecord>),
    CloseSource,
    DiscardCopy,
}

pub enum ProjectEffect {
    /// Stores a backup with the releases and secrets in the operation's input.
    RecordBackup(Box<ProjectBackup>),
    /// Stores a backup with the releases and secrets that a restore is about to replace.
    RecordUndo(Box<ProjectBackup>),
    /// Gives the apps their releases from the input, in one command, and leaves them stopped.
    Install { apps: Vec<AppName>, includes_record: bool },
    /// `Lines`: a warning for each host path that the releases in the input write to.
    DescribeHostPaths,
    /// `Flag`: whether the server has started far enough to deploy.
    CanDeploy,
    /// Deploys the project from its record, and waits for the end.
    DeployRecord,
}

#[derive(Clone, Debug, Default)]
pub struct DatabaseStatus {
    /// As in `db show`, such as `ready`.
    pub state: String,
    pub reason: String,
    pub last_failure: String,
    pub members: Vec<Member>,
}

#[derive(Clone, Debug)]
pub struct Member {
    pub slot: u32,
    pub node: String,
    pub is_primary: bool,
}

#[derive(Clone, Debug)]
pub enum Rolled {
    Started(Rollout),
    Refused(String),
    /// The app is stopped, or needs no new release.
    Skipped,
}

#[derive(Clone, Debug, Default)]
pub struct BootStatus {
    pub boot_id: String,
    /// The node is neither starting nor about to restart.
    pub is_settled: bool,
}

#[derive(Clone, Debug, Default)]
pub struct BinaryStatus {
    pub sha256: String,
    pub version: String,
    pub is_settled: bool,
    /// The reason that it returned to its previous binary.
    pub failure: String,
}

/// The content of one variant of [`Reply`].
pub(crate) trait FromReply: Sized {
    fn from_reply(reply: &Reply) -> Option<Self>;
}

impl FromReply for () {
    fn from_reply(_: &Reply) -> Option<()> {
        Some(())
    }
}

macro_rules! replies {
    ($($variant:ident($content:ty),)*) => {
        pub enum Reply {
            Done,
            $($variant($content),)*
        }

        $(impl FromReply for $content {
            fn from_reply(reply: &Reply) -> Option<Self> {
                let Reply::$variant(content) = reply else { return None };
                Some(Clone::clone(content))
            }
        })*
    };
}

replies! {
    Flag(bool),
    Number(u64),
    Text(String),
    Lines(Vec<String>),
    Problem(Option<String>),
    Action(Box<Action>),
    Databases(Vec<LogicalDatabase>),
    DatabaseStatus(DatabaseStatus),
    Rolled(Rolled),
    BootStatus(BootStatus),
    BinaryStatus(BinaryStatus),
    Voters(Vec<RaftId>),
    Images(Vec<Digest>),
    Usage(Option<Usage>),
    Round(Round),
}

impl From<NodeEffect> for Effect {
    fn from(effect: NodeEffect) -> Self {
        Effect::Node(effect)
    }
}

impl From<VolumeEffect> for Effect {
    fn from(effect: VolumeEffect) -> Self {
        Effect::Volume(Box::new(effect))
    }
}
