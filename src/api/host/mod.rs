//! The API's interface to the host's images and instances. `node` implements it, so this module
//! does not depend on `images` or `runtime`.
//!
//! Every [`HostError`] message is shown to users.

mod image_config;
pub(crate) mod node;
mod requests;

pub use node::{NodeCalls, NodeHandle};
pub use nodectl_controller::fault::HostError;
pub use nodectl_proto::v1::VolumeUsage;

use bytes::Bytes;
use nodectl_model::address::{NodeReply, NodeRequest};
use nodectl_model::ids::{AppKey, Digest, InstanceId, NodeId, ProcessName};
use nodectl_model::manifest::ImageFacts;
use nodectl_proto::backup::pipe::Chunks;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use tokio::sync::mpsc;
use tokio_stream::Stream;

pub type LogStream = std::pin::Pin<Box<dyn Stream<Item = Result<LogItem, HostError>> + Send>>;

#[tonic::async_trait]
pub trait Host: Send + Sync + 'static {
    /// The receiver of calls to a node; `None` is this one.
    fn node(&self, id: Option<NodeId>) -> NodeHandle<'_>;

    /// The node that has an instance, or its log; `None` if that is not known.
    fn node_of(&self, instance: InstanceId) -> Option<NodeId>;

    /// The normal form of an image's name: `shop` is `shop:latest`. Pure.
    ///
    /// # Errors
    /// The name is invalid; the message says why.
    fn image_name(&self, written: &str) -> Result<String, String>;

    /// The HTTP port of this node's proxy; `None` while it is not listening.
    fn http_port(&self) -> Option<u16>;

    /// The address of the HTTP listener of this node's proxy.
    fn proxy_address(&self) -> Option<std::net::SocketAddr>;

    /// Waits, for a few seconds at most, until this node's proxy serves the routes of the state at `index`.
    async fn wait_for_routes(&self, index: u64);

    /// The state of this node's HTTPS and public TCP listeners.
    fn ingress(&self) -> super::IngressStatus;

    /// The usage reports that this server has received.
    fn usage(&self) -> nodectl_controller::usage::History;

    /// The repositories that take a `git push`.
    fn git(&self) -> Option<std::sync::Arc<crate::git::Receiver>>;

    /// Answers a server's request about floating addresses; `None` if this host cannot hold any.
    async fn answer_addresses(&self, request: NodeRequest) -> Option<NodeReply>;

    /// This node's archive of application logs.
    fn log_archive(&self) -> Option<std::sync::Arc<nodectl_logs::Archive>>;

    /// Whether `node` is this host, and a server has told it that it is no longer in the cluster.
    fn was_told_of_removal(&self, node: NodeId) -> bool;

    /// Creates the executor of tasks and builds; `None` if this host runs no containers.
    fn create_task_runner(&self) -> Option<nodectl_agent::task::Runner>;

    /// Reads a stored image.
    async fn image(&self, digest: &Digest) -> Result<Image, HostError>;

    /// This node's image store; a host without one cannot pull.
    fn image_store(&self) -> Option<nodectl_images::Store>;

    /// Pins the image in this node's store, after fetching it from other nodes if necessary.
    async fn fetch_image(&self, digest: &Digest) -> Result<nodectl_images::Fetched, HostError>;

    /// Has `node` fetch and unpack an image that it will run soon.
    async fn prefetch_image(&self, image: &Digest, node: NodeId) -> Result<(), HostError>;

    /// Verifies, stores and unpacks an archive. The caller keeps ownership of the file. Dropping the future
    /// may leave content for [`Host::collect_garbage`], but never a partial image.
    async fn load_image(&self, archive: PathBuf, progress: Progress) -> Result<Vec<Loaded>, HostError>;

    /// Replicates the image to another node, if possible. A failure is only a note, because the image is
    /// stored locally.
    async fn secure(&self, image: &Digest, progress: &Progress) -> Secured;

    /// Builds an image that serves the directory in this tar archive, or in this list of the files of `mirror`.
    async fn build_static(
        &self,
        archive: PathBuf,
        mirror: Option<nodectl_build::mirror::Mirror>,
        downloads: Vec<String>,
        progress: Progress,
    ) -> Result<Loaded, HostError>;

    /// Frees, on every node, content that no image in `keep` and no running import needs there. With
    /// `dry_run`, only counts it.
    async fn collect_garbage(&self, keep: BTreeSet<Digest>, dry_run: bool) -> Result<Freed, HostError>;

    /// The app's instances whose logs are kept on a node that responds, including removed ones, oldest first.
    async fn kept_logs(&self, key: &AppKey) -> Result<Vec<LogSource>, HostError>;

    /// Has a node work on the backup store; `None` is this node. Dropping the future stops the job.
    async fn run_backup_job(
        &self,
        node: Option<NodeId>,
        job: nodectl_proto::v1::BackupJob,
    ) -> Result<nodectl_proto::v1::BackupJobReply, nodectl_proto::v1::BackupJobFailure>;

    /// Whether the cluster may keep backups on its nodes' own disks.
    fn has_built_in_store(&self) -> bool {
        false
    }

    /// Replaces a job's password with the keys of its repositories, so that it may be sent to another node.
    fn narrow_backup_job(&self, job: nodectl_proto::v1::BackupJob) -> nodectl_proto::v1::BackupJob;

    /// Every blob of an image, for a backup.
    async fn image_blobs(&self, image: &Digest) -> Result<Vec<(Digest, Chunks)>, HostError>;

    /// Sends a directive to a Postgres member on this node and returns its report, both as JSON.
    async fn exchange_with_member(
        &self,
        instance: InstanceId,
        directive: Vec<u8>,
    ) -> Result<Vec<u8>, HostError>;

    /// Runs a restore drill on this node. Dropping the future ends it.
    async fn run_drill(
        &self,
        request: nodectl_proto::v1::NodeDrillRequest,
    ) -> Result<nodectl_proto::v1::NodeDrillReply, HostError>;
}

/// An image as it is stored here.
#[derive(Clone, Debug, Default)]
pub struct Image {
    pub platform: String,
    pub layers: Vec<Layer>,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    pub user: String,
    pub working_dir: String,
    pub env: Vec<String>,
    /// In the image's notation: `8080/tcp`.
    pub exposed_ports: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub config_json: Vec<u8>,
}

impl Image {
    pub fn facts(&self) -> ImageFacts {
        let tcp = |text: &String| match text.split_once('/') {
            Some((port, "tcp")) => port.parse().ok(),
            None => text.parse().ok(),
            Some(_) => None,
        };
        let ports: BTreeSet<u16> =
            self.exposed_ports.iter().filter_map(tcp).filter(|port| *port != 0).collect();

        let document: serde_json::Value = serde_json::from_slice(&self.config_json).unwrap_or_default();
        ImageFacts {
            volumes: image_config::volumes(&document["config"]),
            health: image_config::health(&document["config"]),
            tcp_ports: ports.into_iter().collect(),
            is_static_site: self
                .entrypoint
                .windows(2)
                .any(|words| words[0] == "/nodectl" && words[1] == "static-server"),
            has_command: !self.entrypoint.is_empty() || !self.command.is_empty(),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Layer {
    pub digest: Digest,
    pub diff_id: String,
    pub size_bytes: u64,
    pub media_type: String,
}

/// An image loaded from an archive.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// Normalized names; empty if the archive has none.
    pub names: Vec<String>,
    pub digest: Digest,
    pub size_bytes: u64,
    pub platform: String,
}

/// The result of replicating a newly imported image.
#[derive(Clone, Debug, Default)]
pub struct Secured {
    /// The nodes to record as holders; empty on a standalone node.
    pub holders: Vec<NodeId>,
    /// Tells the user why there are no more replicas.
    pub note: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Freed {
    pub blobs: u64,
    pub layers: u64,
    pub bytes: u64,
    /// Nodes that could not be asked, with the reason.
    pub missed: Vec<String>,
}

/// Reports an import's progress. Latest wins: an import never waits for its watcher.
#[derive(Clone, Debug)]
pub struct Progress(tokio::sync::watch::Sender<Step>);

/// A stage of an import, for display: `verifying`, `unpacking`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    pub stage: &'static str,
    pub bytes: u64,
    /// 0 if unknown.
    pub total_bytes: u64,
}

impl Progress {
    pub fn new() -> (Self, tokio::sync::watch::Receiver<Step>) {
        let (sender, receiver) = tokio::sync::watch::channel(Step::default());
        (Self(sender), receiver)
    }

    pub fn set(&self, stage: &'static str, bytes: u64) {
        self.set_fraction(stage, bytes, 0);
    }

    pub(crate) fn set_fraction(&self, stage: &'static str, bytes: u64, total_bytes: u64) {
        self.0.send_replace(Step { stage, bytes, total_bytes });
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSource {
    pub instance: InstanceId,
    pub process: ProcessName,
    pub slot: u32,
}

#[derive(Clone, Debug, Default)]
pub struct LogQuery {
    /// Lines from the end; `None`: all that is kept.
    pub tail: Option<u64>,
    /// Only lines written at or after this time.
    pub since_unix_nanos: Option<u64>,
    pub follow: bool,
    /// Includes the instance's earlier attempts; otherwise only the last attempt.
    pub earlier_attempts: bool,
    /// Reads this sidecar's log instead of the process's.
    pub sidecar: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogItem {
    Line(LogLine),
    /// Sent once with `follow`: all stored lines have been sent, and further lines are live.
    CaughtUp,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogLine {
    pub at_unix_nanos: u64,
    /// 1 stdout, 2 stderr.
    pub stream: u32,
    /// Without the line terminator; not always UTF-8.
    pub line: Bytes,
    /// The line continues in the next entry of this stream.
    pub is_partial: bool,
    pub attempt: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecRequest {
    pub instance: InstanceId,
    /// `None` is the process's own container.
    pub sidecar: Option<String>,
    pub command: Vec<String>,
    pub terminal: bool,
    /// Rows and columns, with a terminal.
    pub size: Option<TerminalSize>,
    pub env: BTreeMap<String, String>,
    /// Empty selects the image's user.
    pub user: String,
    /// Empty selects the image's working directory.
    pub working_dir: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}

/// A running command. Dropping `input` without `Eof` means that the caller disconnected, and the host hangs
/// up the command.
#[derive(Debug)]
pub struct ExecSession {
    pub input: mpsc::Sender<ExecInput>,
    /// Ends after `Exit`.
    pub output: mpsc::Receiver<ExecOutput>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecInput {
    Stdin(Bytes),
    Eof,
    Resize(TerminalSize),
    Signal(i32),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecOutput {
    Stdout(Bytes),
    Stderr(Bytes),
    /// Exit status, 128 + n after signal n.
    Exit(i32),
    /// The session failed, with this message.
    Failed(String),
}
